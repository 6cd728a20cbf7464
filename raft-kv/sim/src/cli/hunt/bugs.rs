//! The table of deliberate bugs, each a text substitution in the sources.

/// A bug that the simulator must find.
#[derive(Debug)]
pub(crate) struct SeededBug {
    pub(crate) name: &'static str,
    /// The fault that the bug causes: E1 to P3, or I and a number for an invariant that belongs to no fault.
    pub(crate) fault: &'static str,
    /// The wrong behaviour and its consequence.
    pub(crate) effect: &'static str,
    pub(crate) edits: &'static [Edit],
}

/// Replaces `find`, which occurs exactly once in `file`.
#[derive(Debug)]
pub(crate) struct Edit {
    /// Relative to the root of the repository.
    pub(crate) file: &'static str,
    pub(crate) find: &'static str,
    pub(crate) replace: &'static str,
}

/// Bugs that break no rule of the simulator, each with the package and the name of the test that notices it.
pub(crate) const NOTICED_BY_TESTS: &[(&str, &str, &str)] = &[
    // The cluster soon elects another leader.
    (
        "LeaderNotProtected",
        "raft-sim",
        "scenarios::processes::p3_a_follower_whose_clock_jumps_does_not_disturb_the_leader",
    ),
];

/// All bugs, in the order of the faults.
pub(crate) const SEEDED_BUGS: &[SeededBug] = &[
    SeededBug {
        name: "Canary",
        fault: "canary",
        effect: "A leader commits what it has appended, without a quorum.",
        edits: &[Edit {
            file: "raft-core/src/node/log_changes.rs",
            find: "let mut shared = None;",
            replace: "self.log.commit(self.log.last().index);\n        let mut shared = None;",
        }],
    },
    SeededBug {
        name: "VoteErasedByStepDown",
        fault: "E1",
        effect: "A server that steps down within a term forgets its vote and can vote again: two leaders in a term.",
        edits: &[Edit {
            file: "raft-core/src/node/roles.rs",
            find: "self.gate.discard_messages();",
            replace: "self.gate.discard_messages();\n        } else {\n            self.voted_for = None;\n            self.hard_state_changed = true;",
        }],
    },
    SeededBug {
        name: "VoteGivenTwice",
        fault: "E1",
        effect: "A server votes for every candidate: two leaders in a term.",
        edits: &[Edit {
            file: "raft-core/src/election.rs",
            find: "(self.voted_for.is_none() && !is_protected)",
            replace: "!is_protected",
        }],
    },
    SeededBug {
        name: "MessageBeforeHardState",
        fault: "E2",
        effect: "Messages do not wait for the term and the vote: after a crash a server votes twice in a term.",
        edits: &[Edit {
            file: "raft-core/src/state/write_gate.rs",
            find: "self.hard_state.max(depends_on.unwrap_or_default())",
            replace: "depends_on.unwrap_or_default()",
        }],
    },
    SeededBug {
        name: "VoteNotWritten",
        fault: "E2",
        effect: "The vote is not written with the term: after a crash a server votes twice in a term.",
        edits: &[Edit {
            file: "raft-core/src/node/output.rs",
            find: "voted_for: self.voted_for }",
            replace: "voted_for: None }",
        }],
    },
    SeededBug {
        name: "OldVotesCount",
        fault: "E3",
        effect: "A vote of an older term counts in the current one: a leader without a quorum.",
        edits: &[Edit {
            file: "raft-core/src/term.rs",
            find: "Ordering::Less => {",
            replace: "Ordering::Less if matches!(body, Body::RequestVoteResponse(..)) => true,\n            Ordering::Less => {",
        }],
    },
    SeededBug {
        name: "RefusalTermIgnored",
        fault: "E4",
        effect: "The term in a refused pre-vote is not adopted: a long log at a low term and a short log at a high term refuse each other forever.",
        edits: &[Edit {
            file: "raft-core/src/term.rs",
            find: "Body::PreVoteResponse(_, response) => response.vote_granted,",
            replace: "Body::PreVoteResponse(..) => true,",
        }],
    },
    SeededBug {
        name: "LongerLogWins",
        fault: "E5",
        effect: "Servers vote for the longer log, whatever its last term: a leader without some committed entries.",
        edits: &[Edit {
            file: "raft-core/src/election.rs",
            find: "(last_log_term, last_log_index) >= (last.term, last.index)",
            replace: "last_log_index >= last.index",
        }],
    },
    SeededBug {
        name: "AnyLogWins",
        fault: "E5",
        effect: "Servers vote for any log: a leader without some committed entries.",
        edits: &[Edit {
            file: "raft-core/src/election.rs",
            find: "(last_log_term, last_log_index) >= (last.term, last.index)",
            replace: "(last_log_term, last_log_index) >= (Term(0), LogIndex(0)) || last.index > LogIndex(0)",
        }],
    },
    SeededBug {
        name: "LeaderRemembered",
        fault: "E6",
        effect: "A server that asks for pre-votes grants none, as if it had a leader: two servers refuse each other forever.",
        edits: &[Edit {
            file: "raft-core/src/node/status.rs",
            find: "Role::PreCandidate { .. } | Role::Candidate { .. } => false,",
            replace: "Role::PreCandidate { .. } | Role::Candidate { .. } => true,",
        }],
    },
    SeededBug {
        name: "PreVoteCountsAsVote",
        fault: "E7",
        effect: "A late pre-vote counts as a vote: two leaders in a term.",
        edits: &[Edit {
            file: "raft-core/src/election.rs",
            find: "if is_pre_candidate && response.next_term == self.current_term.next() {",
            replace: "if response.next_term == self.current_term\n            || (is_pre_candidate && response.next_term == self.current_term.next())\n        {",
        }],
    },
    SeededBug {
        name: "TimeoutsNotRandomized",
        fault: "E8",
        effect: "All election timeouts are equal: votes are split again and again.",
        edits: &[Edit {
            file: "raft-core/src/node/roles.rs",
            find: "let spread = (shortest.saturating_mul(3) / 4).saturating_sub(1);",
            replace: "let spread = 0;",
        }],
    },
    SeededBug {
        name: "NoCheckQuorum",
        fault: "E9",
        effect: "A leader without responses from a quorum continues to send heartbeats: nothing is committed, and no other leader is elected.",
        edits: &[Edit {
            file: "raft-core/src/heartbeat.rs",
            find: "voter == self.config.id",
            replace: "true || voter == self.config.id",
        }],
    },
    SeededBug {
        name: "LeaderNotProtected",
        fault: "E11",
        effect: "Servers vote against a leader that sends heartbeats: an isolated server deposes it when it returns.",
        edits: &[Edit {
            file: "raft-core/src/node/status.rs",
            find: "leader.is_some() && self.election_elapsed < self.config.election_timeout_ticks",
            replace: "leader.is_some() && self.election_elapsed == u32::MAX",
        }],
    },
    SeededBug {
        name: "TransferNeverAborted",
        fault: "E13",
        effect: "A leadership transfer has no timeout: if the target is down, writes are refused forever.",
        edits: &[Edit {
            file: "raft-core/src/transfer.rs",
            find: "if transfer.elapsed < self.disk.timeout(self.config.election_timeout_ticks) {",
            replace: "if transfer.elapsed > 0 {",
        }],
    },
    SeededBug {
        name: "DiskStallIgnored",
        fault: "E14",
        effect: "A leader with a stalled disk continues to send heartbeats: no request is answered.",
        edits: &[Edit {
            file: "raft-core/src/state/disk_latency.rs",
            find: "self.waiting >= self.timeout(election_timeout)",
            replace: "self.waiting == u32::MAX && election_timeout > 0",
        }],
    },
    SeededBug {
        name: "OlderTermCommits",
        fault: "L1",
        effect: "Entries of earlier terms are committed by counting replicas (Figure 8): a later leader overwrites them.",
        edits: &[Edit {
            file: "raft-core/src/replication.rs",
            find: "if index < leader.first_index {",
            replace: "if index <= self.log.commit_index() {",
        }],
    },
    SeededBug {
        name: "ShortAppendTruncates",
        fault: "L2",
        effect: "A follower removes all entries after those of an append, without a conflict: a delayed append removes acknowledged entries.",
        edits: &[Edit {
            file: "raft-core/src/replication.rs",
            find: "Ok(Comparison::Continues { verified: end, first_new: verified.next(), first_conflict })",
            replace: "let first_conflict = first_conflict.or((end < last).then(|| end.next()));\n        Ok(Comparison::Continues { verified: end, first_new: verified.next(), first_conflict })",
        }],
    },
    SeededBug {
        name: "CommitPastVerified",
        fault: "L3",
        effect: "A follower that rejects an append still adopts its commit index: it applies entries of a failed leader.",
        edits: &[Edit {
            file: "raft-core/src/replication.rs",
            find: "mark!(GapRefused);",
            replace: "self.log.commit(request.leader_commit.min(self.log.last().index));",
        }],
    },
    SeededBug {
        name: "HeartbeatCommitsBlindly",
        fault: "L3",
        effect: "A heartbeat commits entries that were not compared with the leader's: a follower applies entries of a failed leader.",
        edits: &[
            Edit {
                file: "raft-core/src/heartbeat.rs",
                find: "if self.log.last().term == self.current_term {",
                replace: "if self.current_term > Term(0) {",
            },
            Edit {
                file: "raft-core/src/heartbeat.rs",
                find: "use crate::types::NodeId;",
                replace: "use crate::types::{NodeId, Term};",
            },
            Edit {
                file: "raft-core/src/node/output.rs",
                find: "self.log.commit_index().min(progress.match_index())",
                replace: "self.log.commit_index().max(progress.match_index().min(LogIndex(0)))",
            },
        ],
    },
    SeededBug {
        name: "OwnTailAcknowledged",
        fault: "L4",
        effect: "A follower acknowledges the last entry that it had before the append: removed entries count as replicated.",
        edits: &[
            Edit {
                file: "raft-core/src/replication.rs",
                find: "match self.compare(&request)? {",
                replace: "let tail = self.log.last().index;\n        match self.compare(&request)? {",
            },
            Edit {
                file: "raft-core/src/replication.rs",
                find: "AppendEntriesResponse::Accepted { match_index: verified }",
                replace: "AppendEntriesResponse::Accepted { match_index: verified.max(tail) }",
            },
        ],
    },
    SeededBug {
        name: "OldAcknowledgementsCount",
        fault: "L5",
        effect: "An acknowledgement of an older term counts in the current one: a commit without a quorum.",
        edits: &[Edit {
            file: "raft-core/src/term.rs",
            find: "Ordering::Less => {",
            replace: "Ordering::Less if matches!(body, Body::AppendEntriesResponse(..)) => true,\n            Ordering::Less => {",
        }],
    },
    SeededBug {
        name: "TruncatedWriteCounts",
        fault: "L5",
        effect: "A write whose entries were truncated counts for the entries that replaced them: they are acknowledged before they are durable.",
        edits: &[Edit { file: "raft-core/src/log.rs", find: "*end = last.index;", replace: "let _ = end;" }],
    },
    SeededBug {
        name: "StaleRejectionRewinds",
        fault: "L6",
        effect: "A delayed rejection moves the next index below the match index: small appends never reach the end of the log.",
        edits: &[
            Edit {
                file: "raft-core/src/progress.rs",
                find: "_ if prev_log_index <= self.match_index => return false,",
                replace: "_ if prev_log_index <= self.match_index => prev_log_index.min(hint.next()),",
            },
            Edit {
                file: "raft-core/src/progress.rs",
                find: "self.next_index = next.max(self.match_index.next());",
                replace: "self.next_index = next;",
            },
        ],
    },
    SeededBug {
        name: "PrevTermNotCompared",
        fault: "L7",
        effect: "The entry at prev_log_index is not compared: different logs are continued, so one index and term has two hashes.",
        edits: &[
            Edit {
                file: "raft-core/src/replication.rs",
                find: "match own.filter(|own| own.term == request.prev_log_term) {",
                replace: "match own {",
            },
            Edit {
                file: "raft-core/src/replication.rs",
                find: "if own.digest.zip(expected).is_some_and(|(own, expected)| own != *expected) {",
                replace: "if own.digest.is_none() && expected.is_some() {",
            },
        ],
    },
    SeededBug {
        name: "CompactedPrefixCompared",
        fault: "L8",
        effect: "Entries of a delayed append are compared with compacted ones: a follower halts without a fault of its disk.",
        edits: &[Edit {
            file: "raft-core/src/replication.rs",
            find: "entry.index > start",
            replace: "entry.index > LogIndex(0)",
        }],
    },
    SeededBug {
        name: "TwoOfFiveCommit",
        fault: "L9",
        effect: "The first voter always counts as up-to-date, so 2 of 5 voters commit.",
        edits: &[Edit {
            file: "raft-core/src/quorum.rs",
            find: "let value = value(*id);",
            replace: "let value = value(*id);\n            if value <= reached && voters.first() == Some(id) {\n                count += 1;\n            }",
        }],
    },
    SeededBug {
        name: "HalfIsQuorum",
        fault: "L9",
        effect: "Half of an even number of voters is a quorum: two leaders in a term, or two histories.",
        edits: &[Edit {
            file: "raft-core/src/quorum.rs",
            find: "voters.len() / 2 + 1",
            replace: "voters.len().div_ceil(2)",
        }],
    },
    SeededBug {
        name: "CumulativeReportLost",
        fault: "L10",
        effect: "A report covers only the write that it names, not the earlier ones: their entries never count as durable and are never applied.",
        edits: &[Edit { file: "raft-core/src/log.rs", find: "*id <= write", replace: "*id == write" }],
    },
    SeededBug {
        name: "SnapshotNeverSent",
        fault: "L11",
        effect: "A follower that needs compacted entries receives nothing: its log never becomes complete.",
        edits: &[Edit {
            file: "raft-core/src/node/log_changes.rs",
            find: "AppendOutcome::Compacted => return self.send_snapshot_chunk(follower),",
            replace: "AppendOutcome::Compacted => return Ok(()),",
        }],
    },
    SeededBug {
        name: "UncommittedLeaks",
        fault: "L12",
        effect: "Committed proposals still count as uncommitted: after some time the leader refuses all writes.",
        edits: &[Edit {
            file: "raft-core/src/role.rs",
            find: "self.bytes = self.bytes.saturating_sub(bytes);",
            replace: "self.bytes = self.bytes.max(bytes);",
        }],
    },
    SeededBug {
        name: "OwnUnflushedCounts",
        fault: "L13",
        effect: "A leader counts its own entries before they are durable: a commit without a durable quorum.",
        edits: &[Edit {
            file: "raft-core/src/replication.rs",
            find: "self.log.persisted_index()",
            replace: "self.log.last().index",
        }],
    },
    SeededBug {
        name: "JointSkipped",
        fault: "M1",
        effect: "A membership change has no joint configuration: two quorums without a common voter.",
        edits: &[Edit {
            file: "raft-core/src/membership.rs",
            find: "if current.voters() == target.voters() {",
            replace: "if current.voters() == target.voters() || !target.is_joint() {",
        }],
    },
    SeededBug {
        name: "ConfigurationNotRolledBack",
        fault: "M2",
        effect: "A configuration stays in effect after its entry was removed.",
        edits: &[Edit {
            file: "raft-core/src/node/log_changes.rs",
            find: "if self.configurations.truncate(first_removed) {",
            replace: "if false {",
        }],
    },
    SeededBug {
        name: "LeaveLostWithLeader",
        fault: "M3",
        effect: "Only the leader that started a joint configuration leaves it: if that leader fails, all later changes are refused.",
        edits: &[Edit {
            file: "raft-core/src/membership.rs",
            find: "mark!(JointLeft);",
            replace: "if self.configurations.index() < leader.first_index {\n                return None;\n            }",
        }],
    },
    SeededBug {
        name: "ChangeDuringChange",
        fault: "M4",
        effect: "A membership change starts while another is in progress: two configurations are uncommitted.",
        edits: &[Edit {
            file: "raft-core/src/membership.rs",
            find: "if current.is_joint() || self.configurations.index() > self.log.commit_index() {",
            replace: "if false {",
        }],
    },
    SeededBug {
        name: "NewVoterRefuses",
        fault: "M5",
        effect: "A server that does not know yet that it is a voter refuses its vote: if most voters are new, no leader is elected.",
        edits: &[Edit {
            file: "raft-core/src/election.rs",
            find: "let vote_granted = has_vote_left",
            replace: "let vote_granted = self.configurations.current().is_voter(self.config.id)\n            && has_vote_left",
        }],
    },
    SeededBug {
        name: "LearnersCount",
        fault: "M6",
        effect: "Learners count towards the majority: a commit without a quorum.",
        edits: &[
            Edit {
                file: "raft-core/src/quorum.rs",
                find: "voters.iter().filter(|id| condition(**id)).count()",
                replace: "voters.iter().chain(&self.learners).filter(|id| condition(**id)).count()",
            },
            Edit {
                file: "raft-core/src/quorum.rs",
                find: "majority_value(voters, floor, &value)",
                replace: "{\n            let mut all: Vec<V> = voters.iter().chain(&self.learners).map(|id| value(*id)).collect();\n            all.sort_unstable();\n            let at = all.len().saturating_sub(majority(voters));\n            all.get(at).copied().unwrap_or(floor).max(floor)\n        }",
            },
        ],
    },
    SeededBug {
        name: "SnapshotOldConfiguration",
        fault: "M8",
        effect: "A snapshot has the configuration of the previous one: a server that restores it uses wrong quorums.",
        edits: &[
            Edit {
                file: "raft-core/src/snapshot.rs",
                find: "self.configurations.at(index).unwrap_or(self.configurations.current()).clone()",
                replace: "self.storage.snapshot_meta()?.configuration",
            },
            Edit {
                file: "raft-core/src/snapshot.rs",
                find: "let has_configuration = self.configurations.at(index).is_none_or(|known| *known == meta.configuration);",
                replace: "let has_configuration = true;",
            },
        ],
    },
    SeededBug {
        name: "CachedConfigurationSurvives",
        fault: "M9",
        effect: "A received snapshot does not replace the configuration: the server uses wrong quorums.",
        edits: &[Edit {
            file: "raft-core/src/install_snapshot.rs",
            find: "self.configurations = Configurations::new(index, meta.configuration);",
            replace: "let _ = Configurations::new(index, meta.configuration);",
        }],
    },
    SeededBug {
        name: "WipedVoteCounts",
        fault: "M10",
        effect: "The vote of a replaced disk counts: a leader without entries that the lost disk had acknowledged.",
        edits: &[
            Edit {
                file: "raft-core/src/state/disk_identity.rs",
                find: "if recorded.is_known() {",
                replace: "if recorded.is_known() || !recorded.is_known() {\n            true\n        } else if recorded.is_known() {",
            },
            Edit {
                file: "raft-core/src/state/disk_identity.rs",
                find: "requested.matches(self.incarnation)",
                replace: "true",
            },
            Edit {
                file: "raft-core/src/incarnation.rs",
                find: "if self.configurations.current().incarnation(from).matches(*incarnation) {",
                replace: "if incarnation.is_known() || !incarnation.is_known() {",
            },
        ],
    },
    SeededBug {
        name: "WipedAcknowledgementCounts",
        fault: "M10",
        effect: "Acknowledgements of a lost disk count for its replacement: its log never becomes complete.",
        edits: &[Edit {
            file: "raft-core/src/progress.rs",
            find: "if expected.matches(incarnation) { None } else { Some(incarnation) }",
            replace: "Some(incarnation).filter(|_| false)",
        }],
    },
    SeededBug {
        name: "OlderSnapshotInstalled",
        fault: "S1",
        effect: "A snapshot is installed even if the log is ahead of it: the state goes back, or the server halts.",
        edits: &[
            Edit {
                file: "raft-core/src/install_snapshot.rs",
                find: "if index <= commit || own == Some(snapshot_end) {",
                replace: "if false {",
            },
            Edit {
                file: "raft-core/src/install_snapshot.rs",
                find: "if incoming.index() <= commit_index {",
                replace: "if commit_index == LogIndex(u64::MAX) {",
            },
        ],
    },
    SeededBug {
        name: "ConflictKept",
        fault: "S2",
        effect: "A snapshot leaves a log that differs at the snapshot's last entry: the server halts without a fault of its disk.",
        edits: &[Edit {
            file: "raft-core/src/install_snapshot.rs",
            find: "if own == Some(snapshot_end) {",
            replace: "if own.is_some() {",
        }],
    },
    SeededBug {
        name: "MidTransferAccepted",
        fault: "S3",
        effect: "A server without the beginning of a snapshot accepts later chunks: after a restart it halts without a fault of its disk.",
        edits: &[Edit {
            file: "raft-core/src/install_snapshot.rs",
            find: "None => 0,",
            replace: "None => chunk.offset,",
        }],
    },
    SeededBug {
        name: "ChunksMixed",
        fault: "S4",
        effect: "Chunks of different snapshots are combined: the receiver halts without a fault of its disk.",
        edits: &[Edit {
            file: "raft-core/src/install_snapshot.rs",
            find: "incoming.meta == chunk.meta",
            replace: "incoming.meta == chunk.meta || incoming.next_offset > 0",
        }],
    },
    SeededBug {
        name: "SnapshotMislabelled",
        fault: "S5",
        effect: "A snapshot is labelled with the commit index, but contains only applied entries: a server that restores it lacks the rest.",
        edits: &[
            Edit {
                file: "raft-core/src/snapshot.rs",
                find: "let index = self.log.last_applied();",
                replace: "let index = self.log.commit_index();",
            },
            Edit {
                file: "raft-core/src/snapshot.rs",
                find: "if index > self.log.last_applied() {",
                replace: "if false {",
            },
        ],
    },
    SeededBug {
        name: "SnapshotReadTooSoon",
        fault: "S5",
        effect: "A snapshot is sent before it is durable: the leader cannot read it, and halts.",
        edits: &[Edit {
            file: "raft-core/src/install_snapshot.rs",
            find: "if !self.gate.is_persisted(self.last_install) {",
            replace: "if false {",
        }],
    },
    SeededBug {
        name: "RestoreMerges",
        fault: "S6",
        effect: "Restoring a snapshot keeps the keys that existed before: deleted keys return, and the digest differs from that of the snapshot.",
        edits: &[Edit {
            file: "raft-kv/src/machine.rs",
            find: "self.store = store;",
            replace: "let before = std::mem::replace(&mut self.store, store);
        for (key, stored) in before.pairs {
            if !self.store.pairs.contains_key(&key) {
                self.store.insert(key, stored);
            }
        }",
        }],
    },
    SeededBug {
        name: "WaitersStranded",
        fault: "S7",
        effect: "Clients whose commands are in the log when the leader steps down never get a reply.",
        edits: &[Edit {
            file: "raft-core/src/replica/event_loop.rs",
            find: "self.reply(request, Outcome::Unknown);",
            replace: "let _ = request;",
        }],
    },
    SeededBug {
        name: "ReadBeforeFirstCommit",
        fault: "R1",
        effect: "A new leader serves reads before it has committed an entry of its term: a stale read.",
        edits: &[Edit {
            file: "raft-core/src/read_index.rs",
            find: "if !is_needed || commit_index < leader.first_index {",
            replace: "if !is_needed {",
        }],
    },
    SeededBug {
        name: "AnyAnswerConfirms",
        fault: "R2",
        effect: "Every heartbeat response confirms the latest round: a deposed leader serves a stale read.",
        edits: &[Edit {
            file: "raft-core/src/read_index.rs",
            find: "let round = round.min(leader.reads.round());",
            replace: "let round = round.max(leader.reads.round());",
        }],
    },
    SeededBug {
        name: "OtherAnswerServes",
        fault: "R2",
        effect: "A follower accepts the response to an earlier request: a stale read.",
        edits: &[Edit {
            file: "raft-core/src/follower_read.rs",
            find: "request.token == token && request.leader == from && request.term == self.current_term",
            replace: "request.term <= self.current_term",
        }],
    },
    SeededBug {
        name: "ReadUnconfirmed",
        fault: "R3",
        effect: "A leader serves reads without confirming its leadership: a deposed leader serves a stale read.",
        edits: &[Edit {
            file: "raft-core/src/read_index.rs",
            find: "voter == id ||",
            replace: "true || voter == id ||",
        }],
    },
    SeededBug {
        name: "ReadUnapplied",
        fault: "R3",
        effect: "A read does not wait until its index is applied: a stale read.",
        edits: &[Edit {
            file: "raft-core/src/node/settle.rs",
            find: "confirmed.index <= applied",
            replace: "confirmed.index <= applied || applied >= LogIndex(0)",
        }],
    },
    SeededBug {
        name: "LeaseFromAnswer",
        fault: "R4",
        effect: "A lease starts when the response arrives, not when the heartbeat was sent: it outlasts the leadership. Needs leases.",
        edits: &[Edit {
            file: "raft-core/src/read_index.rs",
            find: "let sent_at = leader.reads.sent_at(round);",
            replace: "let sent_at = leader.reads.sent_at(round).map(|_| self.now);",
        }],
    },
    SeededBug {
        name: "LeaseDuringTransfer",
        fault: "R5",
        effect: "A lease remains valid during a leadership transfer: the old leader serves a stale read. Needs leases.",
        edits: &[Edit {
            file: "raft-core/src/lease.rs",
            find: "leader.transfer.is_some() || leader.timeout_now_sent || ",
            replace: "",
        }],
    },
    SeededBug {
        name: "RetryAppliedAgain",
        fault: "C1",
        effect: "A retried write is applied again, although the session has its reply.",
        edits: &[Edit {
            file: "raft-kv/src/session.rs",
            find: "Err(reply_index) => reply_index",
            replace: "Ok(reply_index) | Err(reply_index) => reply_index",
        }],
    },
    SeededBug {
        name: "AcknowledgedAppliedAgain",
        fault: "C1",
        effect: "A late copy of an acknowledged write is applied again.",
        edits: &[Edit {
            file: "raft-kv/src/session.rs",
            find: "request.number <= session.acknowledged",
            replace: "false",
        }],
    },
    SeededBug {
        name: "SessionsExpireLocally",
        fault: "C2",
        effect: "Sessions expire by a counter that starts at 0 when a server starts: the states of servers differ at the same index.",
        edits: &[Edit {
            file: "raft-kv/src/session.rs",
            find: "let session = self.open.get_mut(&request.session)",
            replace: "if self.changes % 50 == 49
            && let Some(first) = self.open.keys().next().copied()
        {
            self.remove(first);
        }
        let session = self.open.get_mut(&request.session)",
        }],
    },
    SeededBug {
        name: "SessionsNotInSnapshot",
        fault: "C3",
        effect: "Snapshots contain no sessions: a server that starts from one refuses writes that the others apply, and the states differ.",
        edits: &[
            Edit {
                file: "raft-kv/src/machine.rs",
                find: "sessions: count(self.sessions.len())",
                replace: "sessions: 0",
            },
            Edit {
                file: "raft-kv/src/machine.rs",
                find: "self.sessions.shared()",
                replace: "self.sessions.shared().take(0)",
            },
            Edit {
                file: "raft-kv/src/machine/snapshot.rs",
                find: "chain_update(sessions.to_bytes())",
                replace: "chain_update(SessionSum::default().to_bytes())",
            },
        ],
    },
    SeededBug {
        name: "RepliesNotInSnapshot",
        fault: "C3",
        effect: "Snapshots contain the sessions without their replies: a server that starts from one applies a retried write again.",
        edits: &[
            Edit {
                file: "raft-kv/src/session/record.rs",
                find: "let replies = session.replies.iter();",
                replace: "let replies = session.replies.iter().take(0);",
            },
            Edit {
                file: "raft-kv/src/session/sum.rs",
                find: "self.0.hash(|out| write_reply(id, number, reply, out))",
                replace: "0",
            },
        ],
    },
    SeededBug {
        name: "TornTailRefused",
        fault: "D1",
        effect: "Recovery takes a torn write for damage: a server that crashed during a write never starts again.",
        edits: &[Edit {
            file: "raft-kv/src/block_log/recovery.rs",
            find: "if let Some(proof) = tail.damage {",
            replace: "if let Some(proof) = tail.damage.or(tail.is_torn.then(|| String::from(\"torn write\"))) {",
        }],
    },
    SeededBug {
        name: "TornTailKept",
        fault: "D1",
        effect: "Recovery does not remove a torn write: later writes look like damage at the next start.",
        edits: &[Edit {
            file: "raft-kv/src/block_log/recovery.rs",
            find: "let mut contents = self.replay.contents;",
            replace: "self.segments.extend(start.saturating_add(self.reader.len().saturating_sub(SEGMENT_HEADER_LEN as u64))); let mut contents = self.replay.contents;",
        }],
    },
    SeededBug {
        name: "TruncationForgotten",
        fault: "D1",
        effect: "Recovery ignores truncations: an intact log does not open.",
        edits: &[Edit {
            file: "raft-kv/src/block_log/frame_replay.rs",
            find: "self.contents.truncate(before);",
            replace: "",
        }],
    },
    SeededBug {
        name: "DamageTakenForTornTail",
        fault: "D2",
        effect: "Recovery removes damaged frames like a torn write: votes and acknowledged entries are silently lost.",
        edits: &[
            Edit {
                file: "raft-kv/src/block_log/recovery.rs",
                find: "later.len() == 0)?",
                replace: "later.len() == 0).or_else(|error| if matches!(error, StorageError::Damaged { .. }) { Ok(false) } else { Err(error) })?",
            },
            Edit {
                file: "raft-kv/src/block_log/recovery.rs",
                find: "if let Some(proof) = tail.damage {",
                replace: "if let Some(proof) = tail.damage.filter(|_| false) {",
            },
        ],
    },
    SeededBug {
        name: "FailedSyncCounts",
        fault: "D3",
        effect: "A failed sync counts as successful: lost data is reported as durable.",
        edits: &[Edit {
            file: "raft-kv/src/block_log/write.rs",
            find: "self.disk.durable().map_err(|error| self.poison(&error))?",
            replace: "self.disk.durable().unwrap_or(u64::MAX)",
        }],
    },
    SeededBug {
        name: "AcknowledgedBeforeDurable",
        fault: "D5",
        effect: "A follower acknowledges entries before they are durable: a crash loses committed entries.",
        edits: &[Edit {
            file: "raft-core/src/replication.rs",
            find: "let write = self.log.write_for(verified);",
            replace: "let write = None;",
        }],
    },
    SeededBug {
        name: "ReportedBeforeSync",
        fault: "D5",
        effect: "A write is reported as durable when it is submitted: a crash loses acknowledged entries.",
        edits: &[Edit {
            file: "raft-kv/src/block_log/write.rs",
            find: "self.disk.durable().map_err(|error| self.poison(&error))?",
            replace: "self.disk.durable().map(|_| u64::MAX).map_err(|error| self.poison(&error))?",
        }],
    },
    SeededBug {
        name: "FullDiskTakesCommands",
        fault: "D6",
        effect: "A server with a full disk still accepts commands, until a write fails and the server halts.",
        edits: &[Edit {
            file: "raft-core/src/replica/free_space.rs",
            find: "self.node.storage().has_free_space()",
            replace: "true",
        }],
    },
    SeededBug {
        name: "FullDiskCounts",
        fault: "D6",
        effect: "A write that fails because the disk is full counts as successful: missing data is reported as durable.",
        edits: &[
            Edit {
                file: "raft-kv/src/block_log/write.rs",
                find: "self.disk.submit(operation).map_err(",
                replace: "self.disk.submit(operation).or_else(|error| if matches!(error, DiskError::Full { .. }) { Ok(0) } else { Err(error) }).map_err(",
            },
            Edit {
                file: "raft-kv/src/block_log/write.rs",
                find: "self.disk.durable().map_err(",
                replace: "self.disk.durable().or_else(|error| if matches!(error, DiskError::Full { .. }) { Ok(u64::MAX) } else { Err(error) }).map_err(",
            },
        ],
    },
    SeededBug {
        name: "ReadErrorEndsLog",
        fault: "D9",
        effect: "Recovery takes a read error for the end of the log: durable entries are removed, or the log does not open.",
        edits: &[Edit {
            file: "raft-kv/src/block_log/segment_reader.rs",
            find: "self.disk.read_at(&self.file, at, &mut self.bytes)?;",
            replace: "if self.disk.read_at(&self.file, at, &mut self.bytes).is_err() { return Ok(None); }",
        }],
    },
    SeededBug {
        name: "ProbeNeverRetried",
        fault: "N4",
        effect: "A lost append is never sent again: the follower receives nothing more.",
        edits: &[Edit {
            file: "raft-core/src/progress.rs",
            find: "self.paused &= is_sending_snapshot && now.saturating_sub(self.chunk_sent) < u64::from(ticks);",
            replace: "self.paused &= is_sending_snapshot || now >= u64::from(ticks) || now < u64::from(ticks);",
        }],
    },
    SeededBug {
        name: "WindowUnbounded",
        fault: "N5",
        effect: "The number of appends in flight is not limited: a follower that does not respond exceeds its memory budget.",
        edits: &[Edit {
            file: "raft-core/src/progress.rs",
            find: "(self.in_flight.len() >= config.max_inflight || self.in_flight_bytes >= config.max_inflight_bytes)",
            replace: "config.max_inflight == usize::MAX",
        }],
    },
    SeededBug {
        name: "UncommittedUnbounded",
        fault: "N5",
        effect: "Uncommitted proposals are not limited: a leader without a quorum exceeds its memory budget.",
        edits: &[Edit {
            file: "raft-core/src/role.rs",
            find: "self.bytes == 0 || self.bytes.saturating_add(bytes) <= max",
            replace: "self.bytes == 0 || bytes <= usize::MAX || max > 0",
        }],
    },
    SeededBug {
        name: "StateDigestIgnored",
        fault: "I12",
        effect: "A server whose state differs from the majority's continues: it answers from a wrong state.",
        edits: &[
            Edit {
                file: "raft-core/src/state_digest.rs",
                find: "if other_states.any(has_majority) {",
                replace: "if other_states.any(has_majority) && index == LogIndex(0) {",
            },
            Edit {
                file: "raft-core/src/replica/digests.rs",
                find: "own.state == agreed.state",
                replace: "own.index == agreed.index",
            },
        ],
    },
    SeededBug {
        name: "AnswersCrossed",
        fault: "I14",
        effect: "The commands of one log entry get each other's replies: the history is not linearizable.",
        edits: &[Edit {
            file: "raft-core/src/replica/applier.rs",
            find: "requests.into_iter();",
            replace: "requests.into_iter().rev();",
        }],
    },
    SeededBug {
        name: "SwapIgnoresExpected",
        fault: "I14",
        effect: "Compare-and-swap swaps whatever the current value is: the history of the clients is not linearizable.",
        edits: &[Edit {
            file: "raft-kv/src/machine/store.rs",
            find: "(context.values_equal)(stored.value(), expected.0)",
            replace: "true",
        }],
    },
    SeededBug {
        name: "DeleteKeepsKey",
        fault: "I14",
        effect: "A deleted key still exists: the history of the clients is not linearizable.",
        edits: &[Edit {
            file: "raft-kv/src/machine/store.rs",
            find: "existed: self.remove(key.canonical)",
            replace: "existed: self.pairs.contains_key(key.canonical)",
        }],
    },
    SeededBug {
        name: "CommitNotAnnounced",
        fault: "I17",
        effect: "A heartbeat carries no commit index: without further writes, followers never apply the last entries.",
        edits: &[Edit {
            file: "raft-core/src/node/output.rs",
            find: "let leader_commit = self.log.commit_index().min(progress.match_index());",
            replace: "let leader_commit = progress.match_index().min(LogIndex(0));",
        }],
    },
];

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::cli::hunt::scratch::repository;

    #[test]
    fn every_substitution_applies_exactly_once() {
        let mut wrong = Vec::new();
        for SeededBug { name, edits, .. } in SEEDED_BUGS {
            for Edit { file, find, replace } in *edits {
                let text = std::fs::read_to_string(repository().join(file)).unwrap_or_default();
                let count = text.matches(find).count();
                if count != 1 || find == replace {
                    wrong.push(format!("{name}: {file} contains {count} times: {find}"));
                }
            }
        }
        assert!(wrong.is_empty(), "adapt these entries to the changed sources:\n{}", wrong.join("\n"));
    }

    #[test]
    fn names_are_unique() {
        let names: BTreeSet<_> = SEEDED_BUGS.iter().map(|bug| bug.name).collect();
        assert_eq!(names.len(), SEEDED_BUGS.len());
        assert!(NOTICED_BY_TESTS.iter().all(|(name, ..)| names.contains(name)));
    }

    #[test]
    fn the_tests_that_notice_bugs_exist() {
        for (_, _, test) in NOTICED_BY_TESTS {
            let (module, name) = test.rsplit_once("::").unwrap();
            let file = format!("raft-kv/sim/tests/it/{}.rs", module.replace("::", "/"));
            let text = std::fs::read_to_string(repository().join(&file)).unwrap_or_default();
            assert!(text.contains(&format!("fn {name}(")), "{file} has no test {name}");
        }
    }
}
