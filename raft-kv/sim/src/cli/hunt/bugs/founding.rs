//! Deliberate bugs in the rules that let a cluster survive an empty disk or an old copy of one.

use super::SeededBug;

const ELECTION: &str = "raft-core/src/node/paper/election.rs";
const FOUNDING: &str = "raft-core/src/node/extensions/founding.rs";
const INCARNATION: &str = "raft-core/src/node/extensions/incarnation.rs";
const LINEAGE: &str = "raft-core/src/node/extensions/lineage.rs";
const PROPOSAL: &str = "raft-core/src/types/founding.rs";
const REJOIN: &str = "raft-core/src/replica/members/rejoin.rs";

/// Bugs in founding a cluster.
pub(super) fn first_start() -> Vec<SeededBug> {
    vec![
        SeededBug::new("UnnamedDiskVotes", "M10")
            .effect("An empty server votes for a candidate that doesn't name its disk, and may have voted before.")
            .in_file(ELECTION)
            .replace("may_be_new_disk || self", "(may_be_new_disk && !self.is_empty()) || self"),
        SeededBug::new("FoundedOnReports", "M12")
            .effect("Servers found a cluster without promises, so one disk can be a founder of two.")
            .in_file(FOUNDING)
            .replace("if proposal.next_disk().is_none() {", "if proposal.promised() > 0 {"),
        SeededBug::new("PromiseReportedEarly", "M12")
            .effect("A server reports a promise that a crash can still undo.")
            .in_file(FOUNDING)
            .replace("report.promise = None;", "report.promise = self.founding.promise;"),
        SeededBug::new("PromisedTwice", "M12")
            .effect("A disk promises a second proposal.")
            .in_file(FOUNDING)
            .replace("if self.founding.promise.is_some() {", "if self.founding.promise == promise.promise() {")
            .in_file(PROPOSAL)
            .replace("is_next && server.is_unused()", "is_next && !server.lineage.is_known()")
            .replace("server.promise.is_some_and(|promise| promise != id)", "false"),
        SeededBug::new("PromisedOutOfOrder", "M12")
            .effect("A disk promises before its turn, and thereby vouches for promises that nobody has made.")
            .in_file(PROPOSAL)
            .replace("self.next_disk() == Some((server.id, server.disk))", "true"),
        SeededBug::new("LineageStoredAsPromise", "M12")
            .effect("An empty server that adopts a lineage appears to have promised it.")
            .in_file(LINEAGE)
            .replace("if self.current_term < FOUNDING_TERM {", "if false {"),
        SeededBug::new("JoinerPromisesWithoutInit", "M12")
            .effect("A server that waits to join becomes a founder although nobody has called `init`.")
            .in_file(PROPOSAL)
            .replace("server.joins && self.source == ListSource::InitialMembers", "false"),
        SeededBug::new("OtherListPromised", "M12")
            .effect("Servers found a cluster without one of the servers on their own list.")
            .in_file(PROPOSAL)
            .replace("server.listed != self.members.voters() && !takes_any_list", "!takes_any_list && false"),
        SeededBug::new("FoundedWithoutAllServers", "M12")
            .effect("Empty servers found a cluster although a listed server, which may have data, hasn't responded.")
            .in_file(FOUNDING)
            .replace("with_data.chain(reports).collect()", "with_data.chain(reports.filter(Result::is_ok)).collect()")
            .in_file(PROPOSAL)
            .replace(
                "let members = servers.iter().fold(members,",
                "let members = servers.iter().fold(Configuration::new(servers.iter().map(|it| it.id)),",
            )
            .replace("server.listed != self.members.voters() && !takes_any_list", "!takes_any_list && false"),
        SeededBug::new("DeletionAdvisedEarly", "M12")
            .effect("A server advises deleting directories while a silent server may have committed writes.")
            .in_file(FOUNDING)
            .replace(
                "Err(_) => members.voters()",
                "Err(_) if self.founding.promise.is_some() => [InitRefusal::OtherPromise(self.config.id)].into(),\n\
                 Err(_) => members.voters()",
            ),
        SeededBug::new("FoundingPanics", "M12")
            .effect("A server panics when it writes the first entry.")
            .in_file(FOUNDING)
            .replace("self.enter_lineage(proposal.id());", "self.enter_lineage(None.unwrap());"),
        SeededBug::new("SoleFounderGrows", "M12")
            .effect("A server that lists only itself gives out a vote, and founds a second cluster after a wipe.")
            .in_file("raft-core/src/node/paper/membership.rs")
            .replace("self.identity.incarnation.is_known() && self.config.would_found_alone()", "false"),
        SeededBug::new("SoleFounderServesOn", "M12")
            .effect("A sole founder keeps serving its empty state after its real cluster has contacted it.")
            .in_file(LINEAGE)
            .replace("if is_for_other_disk && self.has_founded_alone()", "if false && self.has_founded_alone()"),
    ]
}

/// Bugs in giving a voter a new disk.
pub(super) fn vacancies() -> Vec<SeededBug> {
    vec![
        SeededBug::new("NewDiskKeepsProgress", "M10")
            .effect("The leader keeps the progress of the old disk for the new one.")
            .in_file(INCARNATION)
            .replace("*progress = Progress::new(next, self.now);", ""),
        SeededBug::new("SeatNotVacated", "M10")
            .effect("The leader replaces a voter's disk in one step, although the two quorums need not overlap.")
            .in_file(INCARNATION)
            .replace("current.is_voter(member) && !old.is_vacant()", "false"),
        SeededBug::new("SeatChangedBeforeCommit", "M10")
            .effect("A new leader changes a seat at once, although an earlier leader's change may still win.")
            .in_file(REJOIN)
            .replace("self.changes.check_settled(node)?;", "")
            .replace("node.check_no_change()?;", "")
            .replace("node.check_vacancy(id)?;", "")
            .in_file(INCARNATION)
            .replace(
                "if self.check_no_change().is_err() {",
                "if self.check_no_change().is_err_and(|it| it != crate::error::Refusal::NoCommitInTerm) {",
            ),
    ]
}

/// Bugs that let an old copy of a disk do harm.
pub(super) fn old_copies() -> Vec<SeededBug> {
    vec![
        SeededBug::new("VoterIgnoresCommittedEntry", "D10")
            .effect("A restored server votes for a candidate that lacks an entry which it knows to be committed.")
            .in_file(ELECTION)
            .replace(" || self.is_known_to_lag(last_log_term, last_log_index)", ""),
        SeededBug::new("CandidateIgnoresCommittedEntry", "D10")
            .effect("A restored server campaigns although it lacks an entry which it knows to be committed.")
            .in_file("raft-core/src/node/extensions/old_copy.rs")
            .replace("self.is_known_to_lag(self.log.last().term, self.log.last().index)", "false"),
        SeededBug::new("NoWaitForGreetings", "D10")
            .effect("A restored server votes before the others could tell it what is committed.")
            .in_file(ELECTION)
            .replace("self.awaits_greetings() || self.is_known", "self.is_known")
            // A candidate must ask within the first moments of the restored server, which few seeds have.
            .noticed_by("scenarios::disks::d10_a_restored_server_waits_for_the_others_before_it_votes"),
        SeededBug::new("FollowerAsksNobody", "D10")
            .effect("A restored server that has a leader doesn't ask what is committed, and then outvotes that leader.")
            .in_file("raft-core/src/node/extensions/greeting.rs")
            .replace("if self.is_updated_by_leader() ||", "if self.leader().is_some_and(|id| id != self.config.id) ||"),
        SeededBug::new("CopyWaitsBriefly", "D10")
            .effect("A server whose files are a copy votes although it hasn't reached the voter that has a write.")
            .in_file("raft-core/src/node/extensions/old_copy.rs")
            .replace("if !self.voters_awaited_by_copy().is_empty() {", "if false {"),
        SeededBug::new("OtherCommittedHashIgnored", "D10")
            .effect("A follower carries on although the leader has committed another entry in place of one of its own.")
            .in_file("raft-core/src/node/paper/replication.rs")
            .replace("if index <= self.log.commit_index() && index <= leader_commit {", "if false {"),
    ]
}
