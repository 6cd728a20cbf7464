//! The table of deliberate bugs, each a text substitution in the sources.

use std::sync::LazyLock;

mod founding;

/// A bug that the simulator must find.
#[derive(Debug, Default)]
pub(crate) struct SeededBug {
    pub(crate) name: &'static str,
    /// The fault that the bug causes: E1 to P3, or I and a number for an invariant that belongs to no fault.
    pub(crate) fault: &'static str,
    /// The wrong behaviour and its consequence.
    pub(crate) effect: &'static str,
    pub(crate) edits: Vec<Edit>,
    /// If the bug breaks no rule of the simulator: the test in this package's program `it` that notices it.
    pub(crate) test: Option<&'static str>,
    current_file: &'static str,
}

/// Replaces `find`, which occurs exactly once in `file`, in the body of a function that is not `const`.
#[derive(Debug)]
pub(crate) struct Edit {
    /// Relative to the root of the repository.
    pub(crate) file: &'static str,
    pub(crate) find: &'static str,
    pub(crate) replace: &'static str,
}

impl SeededBug {
    pub(crate) fn new(name: &'static str, fault: &'static str) -> Self {
        Self { name, fault, ..Self::default() }
    }

    pub(crate) fn effect(self, effect: &'static str) -> Self {
        Self { effect, ..self }
    }

    /// Selects the file for the following calls of [`replace`](Self::replace).
    pub(super) fn in_file(self, current_file: &'static str) -> Self {
        Self { current_file, ..self }
    }

    pub(super) fn replace(mut self, find: &'static str, replace: &'static str) -> Self {
        self.edits.push(Edit { file: self.current_file, find, replace });
        self
    }

    fn noticed_by(self, name: &'static str) -> Self {
        Self { test: Some(name), ..self }
    }
}

/// All bugs, in the order of the faults. Those of the event loop and those in `founding.rs` come last.
pub(crate) static SEEDED_BUGS: LazyLock<Vec<SeededBug>> = LazyLock::new(|| {
    let mut bugs = vec![
        SeededBug::new("Canary", "canary")
            .effect("A leader commits what it has appended, without a quorum.")
            .in_file("raft-core/src/node/log_changes.rs")
            .replace(
                "let mut shared = None;",
                "self.log.commit(self.log.last().index);\n        let mut shared = None;",
            ),
        SeededBug::new("VoteErasedByStepDown", "E1")
            .effect("A server that steps down within a term forgets its vote and can vote again: two leaders in a term.")
            .in_file("raft-core/src/node/roles.rs")
            .replace(
                "self.gate.discard_messages();",
                "self.gate.discard_messages();\n        } else {\n            self.voted_for = None;\n            self.hard_state_changed = true;",
            ),
        SeededBug::new("VoteGivenTwice", "E1")
            .effect("A server votes for every candidate: two leaders in a term.")
            .in_file("raft-core/src/node/paper/election.rs")
            .replace("self.voted_for.is_none_or(|candidate| candidate == from)", "true"),
        SeededBug::new("MessageBeforeHardState", "E2")
            .effect("Messages do not wait for the term and the vote: after a crash a server votes twice in a term.")
            .in_file("raft-core/src/node/state/write_gate.rs")
            .replace("self.hard_state.max(depends_on.unwrap_or_default())", "depends_on.unwrap_or_default()"),
        SeededBug::new("VoteNotWritten", "E2")
            .effect("The vote is not written with the term: after a crash a server votes twice in a term.")
            .in_file("raft-core/src/node/output.rs")
            .replace("HardState { current_term, voted_for,", "HardState { current_term, voted_for: None,"),
        SeededBug::new("OldVotesCount", "E3")
            .effect("A vote of an older term counts in the current one: a leader without a quorum.")
            .in_file("raft-core/src/node/paper/term.rs")
            .replace(
                "Ordering::Less => {",
                "Ordering::Less if matches!(body, Body::RequestVoteResponse(..)) => true,\n            Ordering::Less => {",
            ),
        SeededBug::new("RefusalTermIgnored", "E4")
            .effect("The term in a refused pre-vote is not adopted: a long log at a low term and a short log at a high term refuse each other forever.")
            .in_file("raft-core/src/node/paper/term.rs")
            .replace(
                "Body::PreVoteResponse(response) => response.vote_granted,",
                "Body::PreVoteResponse(..) => true,",
            )
            // The third server must stay down, right after its election. Fewer than one seed in a thousand has that.
            .noticed_by("scenarios::processes::e4_a_long_log_with_a_low_term_wins_against_a_short_log_with_a_high_term"),
        SeededBug::new("LongerLogWins", "E5")
            .effect("Servers vote for the longer log, whatever its last term: a leader without some committed entries.")
            .in_file("raft-core/src/node/paper/election.rs")
            .replace("(last_log_term, last_log_index) >= (last.term, last.index)", "last_log_index >= last.index"),
        SeededBug::new("AnyLogWins", "E5")
            .effect("Servers vote for any log: a leader without some committed entries.")
            .in_file("raft-core/src/node/paper/election.rs")
            .replace(
                "(last_log_term, last_log_index) >= (last.term, last.index)",
                "(last_log_term, last_log_index) >= (Term(0), LogIndex(0)) || last.index > LogIndex(0)",
            ),
        SeededBug::new("LeaderRemembered", "E6")
            .effect("A server that asks for pre-votes grants none, as if it had a leader: two servers refuse each other forever.")
            .in_file("raft-core/src/node/status.rs")
            .replace(
                "Role::PreCandidate { .. } | Role::Candidate { .. } => false,",
                "Role::PreCandidate { .. } | Role::Candidate { .. } => true,",
            ),
        SeededBug::new("PreVoteCountsAsVote", "E7")
            .effect("A late pre-vote counts as a vote: two leaders in a term.")
            .in_file("raft-core/src/node/paper/election.rs")
            .replace(
                "if is_pre_candidate && response.next_term == self.current_term.next() {",
                "if response.next_term == self.current_term\n            || (is_pre_candidate && response.next_term == self.current_term.next())\n        {",
            ),
        SeededBug::new("TimeoutsNotRandomized", "E8")
            .effect("All election timeouts are equal: votes are split again and again.")
            .in_file("raft-core/src/node/roles.rs")
            .replace("let spread = (shortest.saturating_mul(3) / 4).saturating_sub(1);", "let spread = 0;"),
        SeededBug::new("NoCheckQuorum", "E9")
            .effect("A leader without responses from a quorum continues to send heartbeats: nothing is committed, and no other leader is elected.")
            .in_file("raft-core/src/node/paper/heartbeat.rs")
            .replace("voter == self.config.id", "true || voter == self.config.id"),
        SeededBug::new("LeaderNotProtected", "E11")
            .effect("Servers vote against a leader that sends heartbeats: an isolated server deposes it when it returns.")
            .in_file("raft-core/src/node/status.rs")
            .replace(
                "leader.is_some() && self.election_elapsed < self.config.election_timeout_ticks",
                "leader.is_some() && self.election_elapsed == u32::MAX",
            )
            // The cluster soon elects another leader.
            .noticed_by("scenarios::processes::p3_a_follower_whose_clock_jumps_does_not_disturb_the_leader"),
        SeededBug::new("TransferNeverAborted", "E13")
            .effect("A leadership transfer has no timeout: if the target is down, writes are refused forever.")
            .in_file("raft-core/src/node/dissertation/transfer.rs")
            .replace("if elapsed < timeout.saturating_mul(", "if elapsed > 0 || elapsed < timeout.saturating_mul("),
        SeededBug::new("DiskStallIgnored", "E14")
            .effect("A leader with a stalled disk continues to send heartbeats: no request is answered.")
            .in_file("raft-core/src/node/state/disk_latency.rs")
            .replace(
                "self.stalled >= self.time_for_writes(3, election_timeout)",
                "self.stalled == u32::MAX && election_timeout > 0",
            ),
        SeededBug::new("ReportSkipsPreVote", "E16")
            .effect("A follower raises its term when its leader seems to have stopped: a false report deposes that leader.")
            .in_file("raft-core/src/node/extensions/succession.rs")
            .replace("None);\n        self.start_pre_vote()", "None);\n        self.on_timeout_now()"),
        SeededBug::new("OlderTermCommits", "L1")
            .effect("Entries of earlier terms are committed by counting replicas (Figure 8): a later leader overwrites them.")
            .in_file("raft-core/src/node/paper/replication.rs")
            .replace("if index < leader.first_index {", "if index <= self.log.commit_index() {"),
        SeededBug::new("ShortAppendTruncates", "L2")
            .effect("A follower removes all entries after those of an append, without a conflict: a delayed append removes acknowledged entries.")
            .in_file("raft-core/src/node/paper/replication.rs")
            .replace(
                "Ok(Comparison::Continues { verified: end, first_new: verified.next(), first_conflict })",
                "let first_conflict = first_conflict.or((end < last).then(|| end.next()));\n        Ok(Comparison::Continues { verified: end, first_new: verified.next(), first_conflict })",
            ),
        SeededBug::new("CommitPastVerified", "L3")
            .effect("A follower that rejects an append still adopts its commit index: it applies entries of a failed leader.")
            .in_file("raft-core/src/node/paper/replication.rs")
            .replace("mark!(GapRefused);", "self.log.commit(request.leader_commit.min(self.log.last().index));"),
        SeededBug::new("HeartbeatCommitsBlindly", "L3")
            .effect("A heartbeat commits entries that were not compared with the leader's: a follower applies entries of a failed leader.")
            .in_file("raft-core/src/node/paper/heartbeat.rs")
            .replace("if self.log.last().term == self.current_term {", "if true {")
            .in_file("raft-core/src/node/output.rs")
            .replace(
                "self.log.commit_index().min(progress.match_index())",
                "self.log.commit_index().max(progress.match_index().min(LogIndex(0)))",
            ),
        SeededBug::new("OwnTailAcknowledged", "L4")
            .effect("A follower acknowledges the last entry that it had before the append: removed entries count as replicated.")
            .in_file("raft-core/src/node/paper/replication.rs")
            .replace(
                "match self.compare(&request)? {",
                "let tail = self.log.last().index;\n        match self.compare(&request)? {",
            )
            .replace("self.acknowledge(from, verified);", "self.acknowledge(from, verified.max(tail));"),
        SeededBug::new("OldAcknowledgementsCount", "L5")
            .effect("An acknowledgement of an older term counts in the current one: a commit without a quorum.")
            .in_file("raft-core/src/node/paper/term.rs")
            .replace(
                "Ordering::Less => {",
                "Ordering::Less if matches!(body, Body::AppendEntriesResponse(..)) => true,\n            Ordering::Less => {",
            ),
        SeededBug::new("TruncatedWriteCounts", "L5")
            .effect("A write whose entries were truncated counts for the entries that replaced them: they are acknowledged before they are durable.")
            .in_file("raft-core/src/node/state/log.rs")
            .replace("*end = last.index;", "let _ = end;"),
        SeededBug::new("StaleRejectionRewinds", "L6")
            .effect("A delayed rejection moves the next index below the match index: small appends never reach the end of the log.")
            .in_file("raft-core/src/node/state/progress.rs")
            .replace(
                "_ if prev_log_index <= self.match_index => return false,",
                "_ if prev_log_index <= self.match_index => prev_log_index.min(hint.next()),",
            )
            .replace("self.next_index = next.max(self.match_index.next());", "self.next_index = next;"),
        SeededBug::new("PrevTermNotCompared", "L7")
            .effect("The entry at prev_log_index is not compared: different logs are continued, so one index and term has two hashes.")
            .in_file("raft-core/src/node/paper/replication.rs")
            .replace("match own.filter(|own| own.term == request.prev_log_term) {", "match own {")
            .replace(
                "if own.digest.zip(expected).is_some_and(|(own, expected)| own != *expected) {",
                "if own.digest.is_none() && expected.is_some() {",
            ),
        SeededBug::new("CompactedPrefixCompared", "L8")
            .effect("Entries of a delayed append are compared with compacted ones: a follower halts without a fault of its disk.")
            .in_file("raft-core/src/node/paper/replication.rs")
            .replace("entry.index > start", "entry.index > LogIndex(0)"),
        SeededBug::new("TwoOfFiveCommit", "L9")
            .effect("The first voter always counts as up-to-date, so 2 of 5 voters commit.")
            .in_file("raft-core/src/types/quorum.rs")
            .replace(
                "let value = value(*id);",
                "let value = value(*id);\n            if value <= reached && voters.first() == Some(id) {\n                count += 1;\n            }",
            ),
        SeededBug::new("HalfIsQuorum", "L9")
            .effect("Half of an even number of voters is a quorum: two leaders in a term, or two different logs.")
            .in_file("raft-core/src/types/quorum.rs")
            .replace("voters.len() / 2 + 1", "voters.len().div_ceil(2)"),
        SeededBug::new("CumulativeReportLost", "L10")
            .effect("A report covers only the write that it names, not the earlier ones: their entries never count as durable and are never applied.")
            .in_file("raft-core/src/node/state/log.rs")
            .replace("*id <= write", "*id == write"),
        SeededBug::new("SnapshotNeverSent", "L11")
            .effect("A follower that needs compacted entries receives nothing: its log never becomes complete.")
            .in_file("raft-core/src/node/log_changes.rs")
            .replace(
                "AppendOutcome::Compacted => return self.send_snapshot_chunks(follower),",
                "AppendOutcome::Compacted => return Ok(()),",
            ),
        SeededBug::new("UncommittedLeaks", "L12")
            .effect("Committed proposals still count as uncommitted: after some time the leader refuses all writes.")
            .in_file("raft-core/src/node/state/role.rs")
            .replace("self.bytes = self.bytes.saturating_sub(bytes);", "self.bytes = self.bytes.max(bytes);"),
        SeededBug::new("OwnUnflushedCounts", "L13")
            .effect("A leader counts its own entries before they are durable: a commit without a durable quorum.")
            .in_file("raft-core/src/node/paper/replication.rs")
            .replace("self.log.persisted_index()", "self.log.last().index"),
        SeededBug::new("JointSkipped", "M1")
            .effect("A membership change has no joint configuration: two quorums without a common voter.")
            .in_file("raft-core/src/node/paper/membership.rs")
            .replace(
                "if current.voters() == target.voters() {",
                "if current.voters() == target.voters() || !target.is_joint() {",
            ),
        SeededBug::new("ConfigurationNotRolledBack", "M2")
            .effect("A configuration stays in effect after its entry was removed.")
            .in_file("raft-core/src/node/log_changes.rs")
            .replace("if self.configurations.truncate(first_removed) {", "if false {"),
        SeededBug::new("LeaveLostWithLeader", "M3")
            .effect("Only the leader that started a joint configuration leaves it: if that leader fails, all later changes are refused.")
            .in_file("raft-core/src/node/paper/membership.rs")
            .replace(
                "mark!(JointLeft);",
                "if self.configurations.index() < leader.first_index {\n                return None;\n            }",
            ),
        SeededBug::new("ChangeDuringChange", "M4")
            .effect("A membership change starts while another is in progress: two configurations are uncommitted.")
            .in_file("raft-core/src/node/paper/membership.rs")
            .replace("if current.is_joint() || self.configurations.index() > self.log.commit_index() {", "if false {"),
        SeededBug::new("DoneWhenBegun", "M1")
            .effect("A membership request is reported as done when it has begun: the change may never be committed.")
            .in_file("raft-core/src/replica/members/origin.rs")
            .replace("if self.has_taken_effect(from, response.verdict) {", "if self.has_taken_effect(from, response.verdict) || response.verdict == Verdict::Begun {"),
        SeededBug::new("AnyRefusalRemoves", "M7")
            .effect("A server without a leader takes any refusal for its removal: a member stops.")
            .in_file("raft-core/src/replica/members/own.rs")
            .replace("Verdict::Refused(Refusal::NoMember { .. }) if !", "Verdict::Refused(_) if !"),
        SeededBug::new("AnyChangeRefusesWrites", "M7")
            .effect("A server refuses its sent writes at each change of the members, not only at its removal: a refused write is applied.")
            .in_file("raft-core/src/replica/writes/own.rs")
            .replace("if is_removed && self.supersede_other_start(origins) {", "if is_removed || !is_removed {"),
        SeededBug::new("NewVoterRefuses", "M5")
            .effect("A server that does not know yet that it is a voter refuses its vote: if most voters are new, no leader is elected.")
            .in_file("raft-core/src/node/paper/election.rs")
            .replace(
                "let vote_granted = has_vote_left",
                "let vote_granted = self.configurations.current().is_voter(self.config.id)\n            && has_vote_left",
            ),
        SeededBug::new("LearnersCount", "M6")
            .effect("Learners count towards the majority: a commit without a quorum.")
            .in_file("raft-core/src/types/quorum.rs")
            .replace(
                "voters.iter().filter(|id| condition(**id)).count()",
                "voters.iter().chain(&self.learners).filter(|id| condition(**id)).count()",
            )
            .replace(
                "majority_value(voters, floor, &value)",
                "{\n            let mut all: Vec<V> = voters.iter().chain(&self.learners).map(|id| value(*id)).collect();\n            all.sort_unstable();\n            let at = all.len().saturating_sub(majority(voters));\n            all.get(at).copied().unwrap_or(floor).max(floor)\n        }",
            ),
        SeededBug::new("SnapshotOldConfiguration", "M8")
            .effect("A snapshot has the configuration of the previous one: a server that restores it uses wrong quorums.")
            .in_file("raft-core/src/node/paper/snapshot.rs")
            .replace(
                "self.configurations.at(index).unwrap_or(self.configurations.current()).clone()",
                "self.storage.snapshot_meta()?.configuration",
            )
            .replace(
                "let has_configuration = self.configurations.at(index).is_none_or(|known| *known == meta.configuration);",
                "let has_configuration = true;",
            ),
        SeededBug::new("CachedConfigurationSurvives", "M9")
            .effect("A received snapshot does not replace the configuration: the server uses wrong quorums.")
            .in_file("raft-core/src/node/paper/install_snapshot.rs")
            .replace(
                "self.configurations = Configurations::new(index, meta.configuration);",
                "let _ = Configurations::new(index, meta.configuration);",
            ),
        SeededBug::new("WipedVoteCounts", "M10")
            .effect("The vote of a replaced disk counts: a leader without entries that the lost disk had acknowledged.")
            .in_file("raft-core/src/node/extensions/greeting.rs")
            .replace(
                "if !message.to_incarnation.matches(self.identity.incarnation) {\n            self.on_message",
                "if message.body.is_from_leader() && !message.to_incarnation.matches(self.identity.incarnation) { self.on_message",
            )
            .in_file("raft-core/src/node/extensions/incarnation.rs")
            .replace("if !expected.matches(disk) {", "if !is_vote && !expected.matches(disk) {"),
        SeededBug::new("WipedAcknowledgementCounts", "M10")
            .effect("Another disk takes the messages for a member, and its acknowledgements count.")
            .in_file("raft-core/src/node/extensions/greeting.rs")
            .replace(
                "if !message.to_incarnation.matches(self.identity.incarnation) {\n            self.on_message",
                "if !message.body.is_from_leader() && !message.to_incarnation.matches(self.identity.incarnation) { self.on_message",
            )
            .in_file("raft-core/src/node/extensions/incarnation.rs")
            .replace("if !expected.matches(disk) {", "if is_vote && !expected.matches(disk) {"),
        SeededBug::new("OldMachineCountsAsLostDisk", "I29")
            .effect("While a member is silent, the greeting of its old machine makes the leader report a lost disk.")
            .in_file("raft-core/src/node/extensions/greeting.rs")
            .replace("if is_other_disk && greeting.is_empty {", "if is_other_disk {"),
        SeededBug::new("OldMachineKeepsRunning", "I29")
            .effect("A leader never confirms a replacement: the old machine asks for votes for ever.")
            .in_file("raft-core/src/replica/members/leader.rs")
            .replace("if self.has_responded(node, id) &&", "if id == node.id() &&"),
        SeededBug::new("ReplacementConfirmedTooEarly", "I29")
            .effect("A leader confirms a replacement although the new server is silent: the last copy of the member stops.")
            .in_file("raft-core/src/replica/members/leader.rs")
            .replace("must not stop.\n        Err(Refusal::DiskLost", "must not stop.\n        Err(Refusal::Replaced"),
        SeededBug::new("ResetNamesAnyDisk", "I29")
            .effect("A server that was turned off during its reset displaces its silent replacement.")
            .in_file("raft-core/src/replica/members/rejoin.rs")
            .replace("OldDisk::Discarded(_) => return Err(RejoinDelay::OtherDisk),", "OldDisk::Discarded(_) => member.disk,"),
        SeededBug::new("AddressNotConfirmed", "I29")
            .effect("An empty machine at another address displaces a silent member.")
            .in_file("raft-core/src/replica/members/rejoin.rs")
            .replace("transport.confirm_address(id, new);", "true;"),
        SeededBug::new("OldMachineAnswersForLeader", "I29")
            .effect("A request to the leader names no disk: the leader's old machine refuses the reads of the followers.")
            .in_file("raft-core/src/node/extensions/incarnation.rs")
            .replace("self.leader_disk = (from, disk);", "self.leader_disk = (from, Incarnation::UNKNOWN);"),
        SeededBug::new("OldAddBeatsList", "I28")
            .effect("An address in the log always wins: an edited list has no effect.")
            .in_file("raft-core/src/types/address_book.rs")
            .replace("entry.is_none_or(|entry| *index > entry.since)", "entry.is_none() || index.0 > 0"),
        SeededBug::new("OldListBeatsAdd", "I28")
            .effect("An entry of the list is never dated: a later `add` has no effect.")
            .in_file("raft-core/src/types/address_book.rs")
            .replace("entry.since = entry.since.min(commit_index);", "entry.since = entry.since.max(commit_index);"),
        SeededBug::new("RestartCountsAsEdit", "I28")
            .effect("Each start counts as a change of the whole list: an address that has lost returns.")
            .in_file("raft-core/src/types/address_book.rs")
            .replace("if known.is_none_or(|entry| entry.listed != *listed) {", "if known.is_none() || known.is_some() {"),
        SeededBug::new("ForcedLineageKept", "M13")
            .effect("A forced recovery keeps the id of the lineage: the survivor follows the old servers.")
            .in_file("raft-core/src/recovery/new_cluster.rs")
            .replace("LineageId::from_random(random)", "LineageId::from_random(storage.hard_state()?.lineage.0 | (random & 0))"),
        SeededBug::new("LineageWithDataAdopted", "M13")
            .effect("A server with data adopts the lineage of a leader, and discards acknowledged writes.")
            .in_file("raft-core/src/node/extensions/lineage.rs")
            .replace("self.may_change_lineage() && self.incoming_snapshot.is_none()", "self.incoming_snapshot.is_none()"),
        SeededBug::new("OlderSnapshotInstalled", "S1")
            .effect("A snapshot is installed even if the log is ahead of it: the state goes back, or the server halts.")
            .in_file("raft-core/src/node/paper/install_snapshot.rs")
            .replace("if index <= commit || own == Some(snapshot_end) {", "if false {")
            .replace("if incoming.index() <= commit_index {", "if commit_index == LogIndex(u64::MAX) {"),
        SeededBug::new("ConflictKept", "S2")
            .effect("A snapshot leaves a log that differs at the snapshot's last entry: the server halts without a fault of its disk.")
            .in_file("raft-core/src/node/paper/install_snapshot.rs")
            .replace("if own == Some(snapshot_end) {", "if own.is_some() {"),
        SeededBug::new("MidTransferAccepted", "S3")
            .effect("A server without the beginning of a snapshot accepts later chunks: after a restart it halts without a fault of its disk.")
            .in_file("raft-core/src/node/paper/install_snapshot.rs")
            .replace("None => 0,", "None => chunk.offset,"),
        SeededBug::new("ChunksMixed", "S4")
            .effect("Chunks of different snapshots are combined: the receiver halts without a fault of its disk.")
            .in_file("raft-core/src/node/paper/install_snapshot.rs")
            .replace("incoming.meta == chunk.meta", "incoming.meta == chunk.meta || incoming.next_offset > 0"),
        SeededBug::new("SnapshotMislabelled", "S5")
            .effect("A snapshot is labelled with the commit index, but contains only applied entries: a server that restores it lacks the rest.")
            .in_file("raft-core/src/node/paper/snapshot.rs")
            .replace("let index = self.log.last_applied();", "let index = self.log.commit_index();")
            .replace("if index > self.log.last_applied() {", "if false {"),
        SeededBug::new("SnapshotReadTooSoon", "S5")
            .effect("A snapshot is sent before it is durable: a storage need not be able to read it yet.")
            .in_file("raft-core/src/node/paper/install_snapshot.rs")
            .replace("if !self.gate.is_persisted(self.last_install) {", "if false {")
            // The block log can read it, because its chunks were durable before.
            .noticed_by("scenarios::snapshots::s5_a_snapshot_is_not_sent_before_the_disk_has_it"),
        SeededBug::new("RestoreMerges", "S6")
            .effect("Restoring a snapshot keeps the keys that existed before: deleted keys return, and the digest differs from that of the snapshot.")
            .in_file("raft-kv/src/machine.rs")
            .replace(
                "self.store = store;",
                "let before = std::mem::replace(&mut self.store, store);
        for (key, stored) in before.pairs.iter() {
            if self.store.get(key).is_none() {
                self.store.set(key, Some(stored.clone()));
            }
        }",
            ),
        SeededBug::new("WaitersStranded", "S7")
            .effect("Clients whose commands a received snapshot covers never get a reply.")
            .in_file("raft-core/src/replica/writes.rs")
            .replace(
                "self.own.restored(origins, &mut effects.replies);",
                "self.own.restored(origins, &mut Default::default());",
            ),
        SeededBug::new("CompactedBeforeFlush", "S12")
            .effect("The log is compacted before the database has flushed: after a power failure, the server does not start.")
            .in_file("raft-core/src/replica/machine/schedule.rs")
            .replace("must_flush: task.placeholder.is_some()", "must_flush: false"),
        SeededBug::new("TransferRestarted", "S14")
            .effect("Log compaction does not wait for a transfer: on a narrow link, a follower never catches up.")
            .in_file("raft-core/src/node/paper/install_snapshot.rs")
            .replace("> 0 || !lacks_space(*id))", "> 0 && lacks_space(*id))"),
        SeededBug::new("CopyApplied", "C8")
            .effect("A copy of the last batch applies again: a write is executed twice.")
            .in_file("raft-core/src/types/entry/origins.rs")
            .replace("batch.number == next.max(batch.floor);", "batch.number + 1 >= next;"),
        SeededBug::new("FloorIgnored", "C9")
            .effect("The numbers of abandoned batches cannot be skipped: later writes of their origin never apply.")
            .in_file("raft-core/src/types/entry/origins.rs")
            .replace("batch.number == next.max(batch.floor);", "batch.number == next;"),
        SeededBug::new("GapApplied", "C9")
            .effect("A batch applies although the previous one is missing: writes overtake each other, or are lost.")
            .in_file("raft-core/src/types/entry/origins.rs")
            .replace("batch.number == next.max(batch.floor);", "batch.number >= next;")
            .in_file("raft-core/src/replica/writes/forwarded.rs")
            .replace("batch.number == progress.next.max(batch.floor) &&", "batch.number >= progress.next &&"),
        SeededBug::new("EarlierStartAccepted", "C10")
            .effect("A delayed batch of a crashed process applies after those of its successor, perhaps a second time.")
            .in_file("raft-core/src/types/entry/origins.rs")
            .replace("if batch.since < origin_state.opened =>", "if batch.since < origin_state.opened && index.0 == 0 =>"),
        SeededBug::new("SnapshotLacksOrigins", "C8")
            .effect("A snapshot lacks the last batch of each server: replicas skip different batches.")
            .in_file("raft-core/src/replica/chunks.rs")
            .replace(
                "apply_state: state.clone(),",
                "apply_state: { let mut state = state.clone(); state.origins = Default::default(); state },",
            ),
        SeededBug::new("ConfirmationOutlivesLeader", "C8")
            .effect("A batch that a former leader has confirmed is not sent again, although its entry is lost.")
            .in_file("raft-core/src/replica/writes.rs")
            .replace("self.own.send_all_again();", ""),
        SeededBug::new("WholeBacklogConfirmed", "C8")
            .effect("A new leader takes all its batches for appended, although a poll has appended only a portion: the others never apply.")
            .in_file("raft-core/src/replica/writes.rs")
            .replace(
                "self.own.window.confirm_sent();",
                "while self.own.due_sizes().count() > 0 && self.own.next_payload(commit_index, stamp).is_some() {}\n        self.own.window.confirm_sent();",
            ),
        SeededBug::new("ReadBeforeFirstCommit", "R1")
            .effect("A new leader serves reads before it has committed an entry of its term: a stale read.")
            .in_file("raft-core/src/node/paper/read_index.rs")
            .replace("< IN_FLIGHT_MAX && self.has_committed_in_term()", "< IN_FLIGHT_MAX"),
        SeededBug::new("ResponseBeforeFirstCommit", "R1")
            .effect("A new leader responds to a follower's request before it has committed an entry of its term: a stale read.")
            .in_file("raft-core/src/node/paper/read_index.rs")
            .replace("is_quorum && self.has_committed_in_term()", "is_quorum"),
        SeededBug::new("AnyAnswerConfirms", "R2")
            .effect("Every heartbeat response confirms the latest round: a deposed leader serves a stale read.")
            .in_file("raft-core/src/node/paper/read_index.rs")
            .replace("let round = round.min(leader.reads.round());", "let round = round.max(leader.reads.round());"),
        SeededBug::new("OtherAnswerServes", "R2")
            .effect("A follower accepts the response to an earlier request: a stale read.")
            .in_file("raft-core/src/node/dissertation/follower_read.rs")
            .replace(
                "request.token == token && request.leader == from && request.term == self.current_term",
                "request.term <= self.current_term",
            )
            // The first edit alone is harmless, because the token of an ended request covers none in flight.
            .replace("end_requests(token)", "end_requests(self.forwarded_reads.requests()[0].token)"),
        SeededBug::new("ResponseConfirmsLaterRead", "R2")
            .effect("A response also confirms the requests that a follower has sent after its own: a stale read.")
            .in_file("raft-core/src/node/state/forwarded_reads.rs")
            .replace("last.covers(request.token)", "last.boot_id == request.token.boot_id"),
        SeededBug::new("RequestConfirmsOtherReads", "R2")
            .effect("A follower's request counts as its response to the latest round: after a delay, a deposed leader serves a stale read.")
            .in_file("raft-core/src/node/paper/read_index.rs")
            .replace("let token = request.token;", "let token = request.token;\n        self.confirm_round(from, u64::MAX);"),
        SeededBug::new("AnyVoterConfirmsLeader", "R3")
            .effect("The request of one voter confirms the leader of a large cluster: a deposed leader and its stale follower serve a stale read.")
            .in_file("raft-core/src/node/paper/read_index.rs")
            .replace(
                "is_quorum && self.has_committed_in_term()",
                "(is_quorum || self.configurations.current().is_voter(follower)) && self.has_committed_in_term()",
            )
            // A client must read on that follower after the new leader has committed. None of 250 seeds has that.
            .noticed_by("scenarios::reads::r3_one_voter_of_five_does_not_confirm_a_deposed_leader"),
        SeededBug::new("LearnerConfirmsLeader", "R3")
            .effect("The request of a learner confirms the leader: a deposed leader and its learner serve a stale read.")
            .in_file("raft-core/src/node/paper/read_index.rs")
            .replace(
                "is_quorum && self.has_committed_in_term()",
                "(is_quorum || !self.configurations.current().is_voter(follower)) && self.has_committed_in_term()",
            )
            // A client must read on that learner after the new leader has committed. None of 250 seeds has that.
            .noticed_by("scenarios::reads::r3_a_learner_does_not_confirm_a_deposed_leader"),
        SeededBug::new("HalfOfJointConfirmsLeader", "R3")
            .effect("In a joint configuration, a request needs only a majority of the new voters: the old ones elect another leader, and a read is stale.")
            .in_file("raft-core/src/node/paper/read_index.rs")
            .replace(
                "self.configurations.current().is_quorum(|voter| [",
                "crate::Configuration::new(self.configurations.current().voters().iter().copied()).is_quorum(|voter| [",
            )
            // The partition must separate the two halves just before the change. Random plans hardly ever do that.
            .noticed_by("scenarios::reads::r3_the_new_voters_of_a_joint_configuration_do_not_confirm_a_deposed_leader"),
        SeededBug::new("ReadUnconfirmed", "R3")
            .effect("A leader serves reads without confirming its leadership: a deposed leader serves a stale read.")
            .in_file("raft-core/src/node/paper/read_index.rs")
            .replace("voter == id ||", "true || voter == id ||"),
        SeededBug::new("ReadUnapplied", "R3")
            .effect("A read does not wait until its index is applied: a stale read.")
            .in_file("raft-core/src/node/settle.rs")
            .replace("confirmed.index <= applied", "confirmed.index <= applied || applied >= LogIndex(0)"),
        SeededBug::new("LeaseFromAnswer", "R4")
            .effect("A lease starts when the response arrives, not when the heartbeat was sent: it outlasts the leadership. Needs leases.")
            .in_file("raft-core/src/node/paper/read_index.rs")
            .replace(
                "let sent_at = leader.reads.sent_at(round);",
                "let sent_at = leader.reads.sent_at(round).map(|_| self.now);",
            ),
        SeededBug::new("LeaseDuringTransfer", "R5")
            .effect("A lease remains valid during a leadership transfer: the old leader serves a stale read. Needs leases.")
            .in_file("raft-core/src/node/dissertation/lease.rs")
            .replace("leader.transfer.is_some() || leader.timeout_now_sent || ", ""),
        SeededBug::new("RetryAppliedAgain", "C1")
            .effect("A retried write is applied again, although the session has its reply.")
            .in_file("raft-core/typed/src/session.rs")
            .replace("Err(reply_index) => reply_index", "Ok(reply_index) | Err(reply_index) => reply_index"),
        SeededBug::new("AcknowledgedAppliedAgain", "C1")
            .effect("A late copy of an acknowledged write is applied again.")
            .in_file("raft-core/typed/src/session.rs")
            .replace("request.number <= session.acknowledged", "false"),
        SeededBug::new("SessionsExpireLocally", "C2")
            .effect("A session expires if it is used while this server writes a snapshot: the states of servers differ at the same index.")
            .in_file("raft-core/typed/src/session.rs")
            .replace("session.client == request.client", "session.client == request.client && Arc::strong_count(session) == 1"),
        SeededBug::new("SessionsNotInSnapshot", "C3")
            .effect("Snapshots contain no sessions: a server that starts from one refuses writes that the others apply, and the states differ.")
            .in_file("raft-core/typed/src/session/machine.rs")
            .replace("self.sessions = sessions;", "self.sessions = SessionTable { opened: sessions.opened, ..SessionTable::new(sessions.limits) };")
            .in_file("raft-core/typed/src/session.rs")
            .replace(".. }) in self.iter() {", ".. }) in self.iter().take(0) {"),
        SeededBug::new("RepliesNotInSnapshot", "C3")
            .effect("Snapshots contain the sessions without their replies: a server that starts from one applies a retried write again.")
            .in_file("raft-core/typed/src/session/stored.rs")
            .replace("let replies = session.replies.iter();", "let replies = session.replies.iter().take(0);")
            .in_file("raft-core/typed/src/session.rs")
            .replace("acknowledged, replies.len())", "acknowledged)"),
        SeededBug::new("SessionIdFromCounter", "C6")
            .effect("The id of a session is a counter: after a recovery, another client gets it, and its writes are taken for duplicates.")
            .in_file("raft-core/typed/src/session.rs")
            .replace("let session = session_id(self.opened, nonce);", "let session = session_id(self.opened, nonce & 0);"),
        SeededBug::new("TornTailRefused", "D1")
            .effect("Recovery takes a torn write for damage: a server that crashed during a write never starts again.")
            .in_file("raft-kv/src/block_log/recovery.rs")
            .replace(
                "if let Some(proof) = tail.damage {",
                "if let Some(proof) = tail.damage.or(tail.is_torn.then(|| String::from(\"torn write\"))) {",
            ),
        SeededBug::new("TornTailKept", "D1")
            .effect("Recovery does not remove a torn write: later writes look like damage at the next start.")
            .in_file("raft-kv/src/block_log/recovery.rs")
            .replace(
                "let mut contents = self.replay.contents;",
                "self.segments.extend(start.saturating_add(self.reader.len().saturating_sub(SEGMENT_HEADER_LEN as u64))); let mut contents = self.replay.contents;",
            ),
        SeededBug::new("TruncationForgotten", "D1")
            .effect("Recovery ignores truncations: an intact log does not open.")
            .in_file("raft-kv/src/block_log/frame_replay.rs")
            .replace("self.contents.truncate(before);", ""),
        SeededBug::new("DamageTakenForTornTail", "D2")
            .effect("Recovery removes damaged frames like a torn write: votes and acknowledged entries are silently lost.")
            .in_file("raft-kv/src/block_log/recovery.rs")
            .replace(
                "later.len() == 0)?",
                "later.len() == 0).or_else(|error| if matches!(error, StorageError::Damaged { .. }) { Ok(false) } else { Err(error) })?",
            )
            .replace("if let Some(proof) = tail.damage {", "if let Some(proof) = tail.damage.filter(|_| false) {")
            .replace("self.check_seal()?;", "let _ = self.check_seal();"),
        SeededBug::new("FailedSyncCounts", "D3")
            .effect("A failed sync counts as successful: lost data is reported as durable.")
            .in_file("raft-kv/src/block_log/write.rs")
            .replace(
                "self.disk.durable().map_err(|error| self.poison(&error))?",
                "self.disk.durable().unwrap_or(u64::MAX)",
            ),
        SeededBug::new("AcknowledgedBeforeDurable", "D5")
            .effect("A follower acknowledges entries before they are durable: a crash loses committed entries.")
            .in_file("raft-core/src/node/paper/replication.rs")
            .replace("let write = self.log.write_for(verified);", "let write = None;"),
        SeededBug::new("ReportedBeforeSync", "D5")
            .effect("A write is reported as durable when it is submitted: a crash loses acknowledged entries.")
            .in_file("raft-kv/src/block_log/write.rs")
            .replace(
                "self.disk.durable().map_err(|error| self.poison(&error))?",
                "self.disk.durable().map(|_| u64::MAX).map_err(|error| self.poison(&error))?",
            ),
        SeededBug::new("FullDiskTakesCommands", "D6")
            .effect("A server with a full disk still accepts commands, until a write fails and the server halts.")
            .in_file("raft-core/src/node/view.rs")
            .replace("self.storage.has_free_space()", "true"),
        SeededBug::new("FullDiskCounts", "D6")
            .effect("A write that fails because the disk is full counts as successful: missing data is reported as durable.")
            .in_file("raft-kv/src/block_log/write.rs")
            .replace(
                "self.disk.submit(operation).map_err(",
                "self.disk.submit(operation).or_else(|error| if matches!(error, DiskError::Full { .. }) { Ok(0) } else { Err(error) }).map_err(",
            )
            .replace(
                "self.disk.durable().map_err(",
                "self.disk.durable().or_else(|error| if matches!(error, DiskError::Full { .. }) { Ok(u64::MAX) } else { Err(error) }).map_err(",
            ),
        SeededBug::new("ResetWithoutLeader", "D8")
            .effect("A damaged server discards its log at once, although it may have the only copy of an entry.")
            .in_file("raft-core/src/recovery/reset.rs")
            .replace("self.await_leader(reason);", "self.reset(reason, FormerMembership { lineage: self.lineage, was_voter: true, disk: self.storage.incarnation(), was_reset: true })?;"),
        SeededBug::new("ReadErrorEndsLog", "D9")
            .effect("Recovery takes a read error for the end of the log: durable entries are removed, or the log does not open.")
            .in_file("raft-kv/src/block_log/segments/reader.rs")
            .replace(
                "self.disk.read_at(&self.file, offset, &mut self.buffer)?;",
                "if self.disk.read_at(&self.file, offset, &mut self.buffer).is_err() { return Ok(None); }",
            ),
        SeededBug::new("WitnessSharesSector", "D15")
            .effect("Only later frames prove that a frame was durable: one bad sector silently removes acknowledged entries.")
            .in_file("raft-kv/src/block_log/recovery.rs")
            .replace("self.check_seal()?;", "let _ = self.check_seal();"),
        SeededBug::new("ProbeNeverRetried", "N4")
            .effect("A lost append is never sent again: the follower receives nothing more.")
            .in_file("raft-core/src/node/state/progress.rs")
            .replace("self.paused &= is_sending_snapshot && is_recent;", "let _ = (is_sending_snapshot, is_recent);"),
        SeededBug::new("WindowUnbounded", "N5")
            .effect("The number of appends in flight is not limited: a follower that does not respond exceeds its memory budget.")
            .in_file("raft-core/src/node/state/progress.rs")
            .replace(
                "(self.in_flight.len() >= window || self.in_flight_bytes >= config.max_inflight_bytes)",
                "window == 0",
            ),
        SeededBug::new("UncommittedUnbounded", "N5")
            .effect("Uncommitted proposals are not limited: a leader without a quorum exceeds its memory budget.")
            .in_file("raft-core/src/node/state/role.rs")
            .replace(
                "self.bytes == 0 || self.bytes.saturating_add(bytes) <= max",
                "self.bytes == 0 || bytes <= usize::MAX || max > 0",
            ),
        SeededBug::new("SlowTakenForDead", "N12")
            .effect("The parts of a message are no sign of life: a large entry on a narrow link causes an election.")
            .in_file("raft-core/src/node.rs")
            .replace("Event::Receiving(peer) => self.on_receiving(peer),", "Event::Receiving(peer) if self.now == 0 => self.on_receiving(peer),\n            Event::Receiving(_) => {}"),
        SeededBug::new("ActivatedWithOldMembers", "V2")
            .effect("A leader activates a version that only it supports: the other members stop.")
            .in_file("raft-core/src/replica/upgrades/versions.rs")
            .replace(".try_for_each(|id| self.check_support(node, id, version))?;", ".for_each(drop);"),
        SeededBug::new("ActivatedWithOtherStates", "V4")
            .effect("A leader compares only commands and replies before an activation: the cluster stops after it.")
            .in_file("raft-core/src/replica/upgrades/upgrade_check.rs")
            .replace("if digest != expected {", "if digest.command_half() != expected.command_half() {"),
        SeededBug::new("StateDigestIgnored", "I12")
            .effect("A server whose state differs from the majority's continues: it answers from a wrong state.")
            .in_file("raft-core/src/node/extensions/state_digest.rs")
            .replace("Some(state) if state.agrees_with(own.digest.state) =>", "Some(state) if index > LogIndex(0) =>")
            .in_file("raft-core/src/replica/machine/digests.rs")
            .replace("self.compare(digest_entry, own, false)?;", "drop(self.compare(digest_entry, own, false));"),
        SeededBug::new("ReplayNotChecked", "A1")
            .effect("A server does not compare its replay with the recorded digests: a changed `apply` rewrites the past.")
            .in_file("raft-core/src/replica/machine/digests.rs")
            .replace("self.expected.push_back(digest_entry);", ""),
        SeededBug::new("DisputeIgnored", "A2")
            .effect("The servers answer although their states are known to differ, and none has a majority.")
            .in_file("raft-core/src/replica/machine/digests.rs")
            .replace("self.progress.disputed = digest_entry.dispute_after(self.progress.disputed);", "self.progress.disputed = None;"),
        SeededBug::new("AnswersCrossed", "I14")
            .effect("The commands of one log entry get each other's replies: the history is not linearizable.")
            .in_file("raft-core/src/replica/machine/applier.rs")
            .replace("requests.drain(..);", "requests.drain(..).rev();"),
        SeededBug::new("SwapIgnoresExpected", "I14")
            .effect("Compare-and-swap swaps whatever the current value is: the history of the clients is not linearizable.")
            .in_file("raft-kv/src/machine/operations.rs")
            .replace("stored.value() == expected", "true"),
        SeededBug::new("DeleteKeepsKey", "I14")
            .effect("A deleted key still exists: the history of the clients is not linearizable.")
            .in_file("raft-kv/src/machine/operations.rs")
            .replace("existed: self.store.remove(key.canonical.as_raw().into())", "existed: self.store.get(key.canonical.as_raw()).is_some()"),
        SeededBug::new("RollbackKeepsWrites", "I14")
            .effect("A transaction that fails keeps its earlier writes: it is not atomic.")
            .in_file("raft-kv/src/machine/operations.rs")
            .replace("self.store.roll_back();", "if false { self.store.roll_back(); }"),
        SeededBug::new("RevisionPerChange", "I14")
            .effect("Each deleted key has a revision of its own: the keys of a lease do not disappear together.")
            .in_file("raft-kv/src/machine/store.rs")
            .replace("for_each(|canonical| _ = self.remove(canonical));", "for_each(|canonical| { self.remove(canonical); self.commit(); });"),
        SeededBug::new("WatcherSkipsLostEvents", "I14")
            .effect("A watcher that is just behind the history gets no error: it misses the events of one revision.")
            .in_file("raft-kv/src/machine/ranges.rs")
            .replace("from.max(1) <= self.revisions.removed", "from.max(1) < self.revisions.removed"),
        SeededBug::new("ProofIgnoresDeletions", "I14")
            .effect("A watch that is older than the history continues although one of its keys was deleted meanwhile.")
            .in_file("raft-kv/src/machine/gap_proof.rs")
            .replace("tombstones.keys_from(slice.start.as_raw())", "tombstones.keys_from(slice.start.as_raw()).take(0)"),
        SeededBug::new("PageSkipsRevision", "I14")
            .effect("A full page of events continues one revision too late: the watcher has a gap.")
            .in_file("raft-kv/src/machine/ranges.rs")
            .replace("page.next = change.revision;", "page.next = change.revision + 1;"),
        SeededBug::new("CountOfCurrentRevision", "I14")
            .effect("A range at an earlier revision counts the keys that exist now.")
            .in_file("raft-kv/src/machine/ranges.rs")
            .replace("Some((earlier?, next_slice))", "Some((earlier.map(|_| count(current))?, next_slice))"),
        SeededBug::new("SlicesOfTwoRevisions", "I14")
            .effect("Each slice of a range reads the current revision: the result is no state that has ever existed.")
            .in_file("raft-kv/src/command/range.rs")
            .replace("self.revision.or(Some(revision))", "self.revision"),
        SeededBug::new("RestoreForgetsLinks", "I14")
            .effect("A restored key has no link to its last change: only that server reads earlier revisions wrongly.")
            .in_file("raft-kv/src/machine/snapshot.rs")
            .replace("let last_change = store.history.end();", "let last_change = 0;"),
        SeededBug::new("CommitNotAnnounced", "I17")
            .effect("A heartbeat carries no commit index: without further writes, followers never apply the last entries.")
            .in_file("raft-core/src/node/output.rs")
            .replace(
                "let leader_commit = self.log.commit_index().min(progress.match_index());",
                "let leader_commit = progress.match_index().min(LogIndex(0));",
            ),
        SeededBug::new("FenceIgnored", "I20")
            .effect("A fenced write of a deposed leader applies in the term of its successor.")
            .in_file("raft-core/src/types/entry/apply_state.rs")
            .replace("required != term", "required > term"),
        SeededBug::new("TimeFromWallClock", "I21")
            .effect("A leader measures log time on its wall clock: when that jumps, timers fire early.")
            .in_file("raft-core/src/replica/clocks.rs")
            .replace(
                "self.leader.set_time(node, monotonic, self.uptime);",
                "self.leader.set_time(node, unix, self.uptime);",
            ),
        SeededBug::new("DateFromOwnClock", "K4")
            .effect("A leader stamps its entries with its own wall clock: if that is wrong, keys expire early.")
            .in_file("raft-core/src/replica/clocks/voters.rs")
            .replace(
                "if let Some(median) = self.median {",
                "if !own.is_zero() { return own; }\n if let Some(median) = self.median {",
            ),
        SeededBug::new("LaterOfTwoClocks", "K4")
            .effect("A leader with two readings takes the later one: a clock that is ahead expires keys early.")
            .in_file("raft-core/src/replica/clocks/last_date.rs")
            .replace("if has_passed(earlier) && !has_passed(later) {", "if !has_passed(later) {"),
        SeededBug::new("LastDateIgnored", "K4")
            .effect("A leader with two readings follows a clock that has gone back: new keys expire early.")
            .in_file("raft-core/src/replica/clocks/last_date.rs")
            .replace("if has_passed(earlier) && !has_passed(later) {", "if has_passed(earlier) && false {"),
        SeededBug::new("ElectionCountsAsTime", "I21")
            .effect("Log time includes a part of the time without a leader: a failover shortens each lease.")
            .in_file("raft-core/src/replica/clocks/timers.rs")
            .replace("get_or_insert(monotonic);", "get_or_insert(monotonic.saturating_sub(Duration::from_millis(50)));"),
        SeededBug::new("LeaseExpiresEarly", "I21")
            .effect("A lease expires 100 ms before its deadline: two clients may hold the same lock.")
            .in_file("raft-kv/src/machine/store.rs")
            .replace("due_lease(time.now)", "due_lease(time.now + std::time::Duration::from_millis(100))"),
        SeededBug::new("RevisionsRepeat", "K2")
            .effect("The store continues with the revision of its backup: watches miss events, and fencing tokens fall.")
            .in_file("raft-core/src/recovery/new_cluster.rs")
            .replace("recovers: true", "recovers: false"),
        SeededBug::new("LeaseExtendedAgain", "K4")
            .effect("Each election extends a lease: that of a failed holder may never expire.")
            .in_file("raft-kv/src/machine/timers.rs")
            .replace("is_extended: true", "is_extended: false"),
        SeededBug::new("OldDeadlineStays", "I21")
            .effect("A key keeps its old timer when it is overwritten: a permanent value expires.")
            .in_file("raft-kv/src/machine/store.rs")
            .replace("self.account(&canonical, removed, added);", "self.account(&canonical, removed, added);\n        removed.iter().for_each(|old| self.timers.add_key(&canonical, old.lifetime));"),
        SeededBug::new("LeaseHasNoTimer", "I21")
            .effect("The store reports only the deadlines of keys: in an idle cluster a lease never expires.")
            .in_file("raft-kv/src/machine/timers.rs")
            .replace("self.next_lease_deadline().into_iter().chain(key).min()", "key"),
        SeededBug::new("TimerWaitsForCommand", "I21")
            .effect("A leader appends no entry for a timer: in an idle cluster it never fires.")
            .in_file("raft-core/src/replica/writes.rs")
            .replace("0 if leader.is_timer_due &&", "0 if false &&"),
        SeededBug::new("AbandonedWritesNotCounted", "P8")
            .effect("A write stops counting when its client hangs up: the state grows far beyond its quota.")
            .in_file("raft-core/src/replica/writes/cost.rs")
            .replace("let abandoned = self.abandoned.saturating_add(cost);", "self.remove(cost);\n        let abandoned = 0;"),
        SeededBug::new("WatchWokenLate", "P9")
            .effect("An idle watch continues after the change that wakes it: its client misses that event.")
            .in_file("raft-kv/src/watch.rs")
            .replace("self.activate(id, event.revision);", "self.activate(id, event.revision + 1);"),
        SeededBug::new("StalledLeaderStays", "A6")
            .effect("A leader whose state machine hangs keeps its leadership: no timer fires, and its clients wait.")
            .in_file("raft-core/src/replica/machine/stall.rs")
            .replace("effects.tell_node(Event::TransferLeadership(target));", ""),
        SeededBug::new("MessageForNextGroup", "I25")
            .effect("A host passes the messages of a closed group to the next open one.")
            .in_file("raft-core/src/host/groups.rs")
            .replace("Some(open) = self.open.get_mut(&group)", "Some((_, open)) = self.open.range_mut(group..).next()"),
        SeededBug::new("DeletedGroupCreatedAgain", "I26")
            .effect("A host forgets its deletes when it restarts: former members can create the group a second time.")
            .in_file("raft-core/src/host/groups.rs")
            .replace("or_default().was_deleted = true;", "or_default().is_removed = false;"),
        SeededBug::new("PromiseLeavesNoMark", "I26")
            .effect("The delete of a founder that has promised leaves no mark, although the others may have committed.")
            .in_file("raft-core/src/host/groups.rs")
            .replace("Term(0) && !state.lineage.is_known()", "Term(0)"),
        SeededBug::new("OpenedFounderIsAwaited", "I31")
            .effect("The founders wait for a proposal from a host that has only opened the group: it never starts.")
            .in_file("raft-core/src/node/extensions/founding.rs")
            .replace("servers.iter().find(|server| !server.joins)?.id", "servers.first()?.id"),
        SeededBug::new("PreferredLeaderGivesUp", "I27")
            .effect("After a failed transfer or a short leadership, the preferred leader never asks again.")
            .in_file("raft-core/src/replica/members/preferred.rs")
            .replace("if own.fit_ticks >= wait &&", "if own.requests == 0 && own.fit_ticks >= wait &&"),
        SeededBug::new("BacklogProposedDuringTransfer", "I30")
            .effect("A leader proposes a backlog that its node refuses. If the transfer fails, those writes get no reply.")
            .in_file("raft-core/src/replica/writes.rs")
            .replace(
                "node.proposal_refusal(false, bytes).is_none()",
                "node.proposal_refusal(false, bytes).is_none_or(|refusal| matches!(refusal, Refusal::TransferInProgress { .. }) && (forwarded.leaves_rest || own.leaves_rest))",
            ),
        SeededBug::new("ForwardWaitsForRetry", "I30")
            .effect("A follower resends a lost batch only once another write arrives, so a client's retry hides the hang.")
            .in_file("raft-core/src/replica/writes.rs")
            .replace(
                "self.own.window.tick(node.config().retry_ticks(self.own.unconfirmed_bytes()));",
                "if self.own.unsent_commands().next().is_some() { self.own.window.tick(1); }",
            ),
        SeededBug::new("RemovedServerKeepsWrites", "I30")
            .effect("A removed server doesn't refuse its unsent writes, which wait until their callers give up.")
            .in_file("raft-core/src/replica/writes.rs")
            .replace("self.own.refuse_unsent(|_| true, REMOVED, &mut effects.replies);", ""),
        SeededBug::new("DeposedLeaderDropsReads", "I30")
            .effect("A leader that steps down never answers its unconfirmed reads.")
            .in_file("raft-core/src/node/roles.rs")
            .replace("self.actions.extend(deposed.reads.into_reads().map(|read| Action::ReadFailed { read, reason }));", ""),
        SeededBug::new("FollowerDropsReads", "I30")
            .effect("A follower never answers the reads that its former leader has not confirmed.")
            .in_file("raft-core/src/node/dissertation/follower_read.rs")
            .replace("self.forwarded_reads.take_all().map(", "self.forwarded_reads.take_all().filter(|_| false).map("),
        SeededBug::new("ChangeNotRepeated", "I30")
            .effect("A follower doesn't repeat a membership request, which then waits until the operator gives up.")
            .in_file("raft-core/src/replica/members.rs")
            .replace(
                "self.requests.iter().filter_map(OpenRequest::attempt)",
                "self.requests.iter().filter(|open| !matches!(open.owner, Owner::Caller(_)) || node.role() == RoleName::Leader).filter_map(OpenRequest::attempt)",
            ),
        SeededBug::new("DryRunNotRepeated", "I30")
            .effect("A dry run whose read is refused waits until the operator gives up.")
            .in_file("raft-core/src/replica.rs")
            .replace("dry_runs.into_iter().for_each(|request| self.read(request));", ""),
        SeededBug::new("DeferredSnapshotForgotten", "I30")
            .effect("A snapshot that can't begin when it's requested never begins.")
            .in_file("raft-core/src/replica/snapshots/creation.rs")
            .replace("self.is_requested = true;", "")
            // A waiting caller would otherwise ask again at each tick.
            .in_file("raft-core/src/replica/inputs.rs")
            .replace("if needs_snapshot {", "if needs_snapshot && false {")
            .replace(
                "self.wait_for(caller, Condition::Snapshot(self.node.last_applied())),",
                "{ self.create_snapshot(); self.wait_for(caller, Condition::Snapshot(self.node.last_applied())) }",
            ),
        SeededBug::new("CancelDropsChange", "I30")
            .effect("A membership request gets no reply when its caller cancels it.")
            .in_file("raft-core/src/replica/members.rs")
            .replace(
                "Owner::Caller(id) if is_cancelled(id) =>",
                "Owner::Caller(id) if is_cancelled(id) && open.attempt().is_none() =>",
            ),
        SeededBug::new("HaltKeepsWrites", "I30")
            .effect("A server that halts doesn't answer its waiting writes.")
            .in_file("raft-core/src/replica/settle.rs")
            .replace("self.writes.on_halted(&mut self.effects);", ""),
        SeededBug::new("HaltKeepsLeaderReads", "I30")
            .effect("A leader that halts doesn't answer its unconfirmed reads.")
            .in_file("raft-core/src/node/settle.rs")
            .replace("self.actions.extend(leader.reads.into_reads().map(failed));", ""),
        SeededBug::new("HaltKeepsFollowerReads", "I30")
            .effect("A follower that halts doesn't answer its unconfirmed reads.")
            .in_file("raft-core/src/node/settle.rs")
            .replace("self.actions.extend(self.forwarded_reads.take_all().map(failed));", ""),
        SeededBug::new("HaltKeepsChanges", "I30")
            .effect("A server that halts doesn't answer its membership requests.")
            .in_file("raft-core/src/replica/members.rs")
            .replace(
                "self.end_requests(|open| Some(open.outcome_so_far(Some(Refusal::Halted), migration)), effects);",
                "",
            ),
        SeededBug::new("HaltKeepsStopChecks", "I30")
            .effect("A server that halts doesn't answer its stop checks.")
            .in_file("raft-core/src/replica/members.rs")
            .replace("self.stop_checks.abort(effects);", ""),
        SeededBug::new("HaltKeepsDryRuns", "I30")
            .effect("A server that halts doesn't answer its dry runs.")
            .in_file("raft-core/src/replica/settle.rs")
            .replace("self.end_dry_runs(|_| true);", ""),
        SeededBug::new("ReadJoinsEarlierConfirmation", "R2")
            .effect("A new read joins a confirmation that has already begun: a stale read.")
            .in_file("raft-core/src/replica/callers.rs")
            .replace(
                "Some(self.insert(Slot::Reads(reads)))",
                "for (_, it) in &mut self.slots { if let Slot::Reads(it) = it { it.extend(reads); return None; } }\n Some(self.insert(Slot::Reads(reads)))",
            ),
        SeededBug::new("AppliedWriteReportedAsNotApplied", "C9")
            .effect("A write that times out while it is being applied is reported as not applied.")
            .in_file("raft-core/src/replica/callers.rs")
            .replace("answers.push_back(caller.reply(Outcome::Unknown));\n                    *slot", "answers.push_back(cancelled(*caller));\n*slot"),
        SeededBug::new("RefusedReadForgotten", "A8")
            .effect("A read whose confirmation fails is never repeated.")
            .in_file("raft-core/src/replica/callers.rs")
            .replace("self.unconfirmed.append(&mut self.refused);\n        take(", "take(")
            .replace("effects);\n        self.unconfirmed.append(&mut self.refused);", "effects);"),
        SeededBug::new("LeaseTicksOnlyAtTicks", "R4")
            .effect("A leader that resumes after a pause handles other inputs before it counts the missed ticks.")
            .in_file("raft-core/src/replica/inputs.rs")
            .replace("self.set_uptime(now.uptime);", "if matches!(input, Input::Tick) { self.set_uptime(now.uptime); }"),
        SeededBug::new("ReadableBeforeReplay", "K2")
            .effect("After a start, callers may read a state that lacks acknowledged writes.")
            .in_file("raft-core/src/replica/machine.rs")
            .replace("if self.startup.is_replaying(node) =>", "if false =>"),
        SeededBug::new("StopKeepsRequests", "I30")
            .effect("A server stops without answering its requests.")
            .in_file("raft-core/src/replica/settle.rs")
            .replace("self.expire_requests(&|_| true);", ""),
        SeededBug::new("DeferredWriteOvertaken", "C9")
            .effect("A small write passes an earlier one that waits for room: writes apply out of order.")
            .in_file("raft-core/src/intake.rs")
            .replace("!self.has_deferred && has_room(write)", "has_room(write)"),
    ];
    bugs.extend([founding::first_start(), founding::vacancies(), founding::old_copies()].into_iter().flatten());
    bugs
});

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::cli::hunt::scratch::repository;
    use crate::cli::hunt::switches;

    #[test]
    fn every_substitution_applies_exactly_once() {
        let mut wrong = Vec::new();
        for bug in SEEDED_BUGS.iter() {
            for Edit { file, find, replace } in &bug.edits {
                assert_ne!(find, replace);
                let source = std::fs::read_to_string(repository().join(file)).unwrap_or_default();
                wrong.extend(switches::insert(std::slice::from_ref(bug), file, &source).err());
            }
        }
        assert!(wrong.is_empty(), "adapt these entries to the changed sources:\n{}", wrong.join("\n"));
    }

    #[test]
    fn names_are_unique() {
        let names: BTreeSet<_> = SEEDED_BUGS.iter().map(|bug| bug.name).collect();
        assert_eq!(names.len(), SEEDED_BUGS.len());
    }

    #[test]
    fn the_tests_that_notice_bugs_exist() {
        for test in SEEDED_BUGS.iter().filter_map(|bug| bug.test) {
            let (module, name) = test.rsplit_once("::").unwrap();
            let file = format!("raft-kv/sim/tests/it/{}.rs", module.replace("::", "/"));
            let text = std::fs::read_to_string(repository().join(&file)).unwrap_or_default();
            assert!(text.contains(&format!("fn {name}(")), "{file} has no test {name}");
        }
    }
}
