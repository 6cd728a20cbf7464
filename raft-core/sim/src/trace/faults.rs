//! The text that describes each injected fault in a trace.

use std::fmt;

use crate::plan::{FaultTarget, InjectedFault};

impl fmt::Display for FaultTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Server(id) => write!(f, "server {id}"),
            Self::Leader => f.write_str("the leader"),
        }
    }
}

impl fmt::Display for InjectedFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Crash { target, .. } => write!(f, "{target} crashes"),
            Self::CrashAtWrite { target, writes, durable, .. } => {
                let when = if *durable { "when it is durable" } else { "when it begins" };
                write!(f, "{target} crashes at write {writes} from now, {when}")
            }
            Self::Pause { target, .. } => write!(f, "{target} is paused"),
            Self::HungMachine { target, .. } => write!(f, "the state machine of {target} hangs"),
            Self::Drift { target, permille, .. } => {
                write!(f, "the clock of {target} runs at {permille} ‰ of its speed")
            }
            Self::Jump { target, ticks } => write!(f, "the clock of {target} jumps by {ticks} ticks"),
            Self::ChangedApply { target, .. } => write!(f, "{target} gets a changed `apply`, and is down"),
            Self::AlteredState { target } => write!(f, "a bit flips in the state of {target}"),
            Self::Upgrade { target, .. } => write!(f, "{target} is upgraded"),
            Self::FaultyUpgrade { target, .. } => write!(f, "{target} is upgraded, and fills a new field early"),
            Self::FailedDryRun { target } => write!(f, "the next dry run of {target} fails"),
            Self::Rollback { target, .. } => write!(f, "{target} is rolled back"),
            Self::FailedDatabase { target, calls } => write!(f, "the database of {target} fails after {calls} calls"),
            Self::Partition { sides, .. } => {
                write!(f, "partition {}", sides.iter().map(|side| ids(side)).collect::<Vec<_>>().join(" | "))
            }
            Self::Isolate { target, .. } => write!(f, "{target} is isolated"),
            Self::OneWay { target, outgoing: true, .. } => write!(f, "messages from {target} are lost"),
            Self::OneWay { target, outgoing: false, .. } => write!(f, "messages to {target} are lost"),
            Self::Chain { .. } => f.write_str("each server reaches only its neighbours"),
            Self::Clog { from, to, .. } => write!(f, "the link from {from} to {to} is clogged"),
            Self::Detour { from, to, longer, .. } => {
                write!(f, "messages from {from} to {to} arrive {longer} s later")
            }
            Self::SlowDisk { target, factor, .. } => {
                write!(f, "the disk of {target} is slower by a factor of {factor}")
            }
            Self::StuckDisk { target, .. } => write!(f, "the disk of {target} is stuck"),
            Self::FailedWrite { target, .. } => write!(f, "the next write of {target} fails"),
            Self::FailedReads { target, .. } => write!(f, "reads of {target} fail"),
            Self::LackingResources { target, .. } => write!(f, "{target} lacks resources for reads and writes"),
            Self::FullDisk { target, .. } => write!(f, "the disk of {target} is full"),
            Self::BitRot { target, .. } => write!(f, "a file of {target} is damaged"),
            Self::LostEntries { target, .. } => write!(f, "the log of {target} loses entries"),
            Self::LostFiles { target, torn: false, .. } => write!(f, "{target} loses its files"),
            Self::LostFiles { target, torn: true, .. } => {
                write!(f, "{target} loses its files, and crashes while it creates new ones")
            }
            Self::OldCopy { target, .. } => write!(f, "the disk of {target} is copied"),
            Self::ForeignLeader { target, .. } => write!(f, "a leader with another history contacts {target}"),
            Self::RollingReplacement { .. } => write!(f, "one disk after another is replaced; then old ones return"),
            Self::WipedMajority { target, .. } => write!(f, "all servers but {target} restart with empty disks"),
            Self::ForcedRecovery { target, .. } => write!(f, "all servers crash, and {target} continues alone"),
            Self::Restore { target, .. } => write!(f, "all servers crash, and {target} is restored from a backup"),
            Self::Membership { voters, learners, catch_up } => {
                let learners =
                    if learners.is_empty() { String::new() } else { format!(", learners {}", ids(learners)) };
                let catch_up = if *catch_up { ", after they have caught up" } else { "" };
                write!(f, "the operator requests voters {}{learners}{catch_up}", ids(voters))
            }
            Self::Transfer { to } => write!(f, "the operator requests server {to} as leader"),
            Self::Request { target, change } => write!(f, "the operator asks {target}: {change}"),
            Self::Disconnect { target, .. } => write!(f, "the connections of {target} break"),
            Self::FalseReport { target } => write!(f, "{target} gets a false report that its leader has stopped"),
            Self::PlannedRestart { target, .. } => write!(f, "the operator restarts {target} if it may be stopped"),
            Self::Backup { target } => write!(f, "the operator begins a backup of {target}"),
            Self::Campaign { target } => write!(f, "{target} starts an election on request"),
            Self::HandOver => f.write_str("the leader is asked to transfer leadership"),
            Self::Snapshot { target } => write!(f, "the operator requests a snapshot of {target}"),
            Self::NextSnapshot { target } => {
                write!(f, "the operator requests a snapshot of {target} after its next entry")
            }
        }
    }
}

fn ids(ids: &[u32]) -> String {
    ids.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::Time;

    #[test]
    fn a_fault_has_a_description_and_its_duration_can_be_changed() {
        let lasts = Time::secs(2);
        let membership = |learners, catch_up| InjectedFault::Membership { voters: vec![1, 4], learners, catch_up };
        for (mut fault, words, how_long) in [
            (InjectedFault::Crash { target: FaultTarget::Leader, down: lasts }, "the leader crashes", Some(lasts)),
            (
                InjectedFault::CrashAtWrite { target: FaultTarget::Server(2), writes: 3, durable: true, down: lasts },
                "server 2 crashes at write 3 from now, when it is durable",
                Some(lasts),
            ),
            (
                InjectedFault::Partition { sides: vec![vec![1, 2], vec![2, 3]], lasts },
                "partition 1,2 | 2,3",
                Some(lasts),
            ),
            (
                InjectedFault::OneWay { target: FaultTarget::Server(1), outgoing: false, lasts },
                "messages to server 1 are lost",
                Some(lasts),
            ),
            (membership(vec![], false), "the operator requests voters 1,4", None),
            (
                membership(vec![5], true),
                "the operator requests voters 1,4, learners 5, after they have caught up",
                None,
            ),
            (InjectedFault::HandOver, "the leader is asked to transfer leadership", None),
        ] {
            assert_eq!((fault.to_string().as_str(), fault.duration()), (words, how_long));
            assert_eq!(fault.duration_mut().map(std::mem::take), how_long);
            assert_eq!(fault.duration(), how_long.map(|_| Time::ZERO));
        }
    }
}
