//! Decides what a server does after a fault, before its next run.
//!
//! A *run* is the life of one replica, from opening the storage until a fault or a shutdown. The program around the
//! replica reports each start, fault and recovery to the policy. The policy chooses the cheapest remedy first, and
//! remembers it. A *reset*, which discards the server's files, comes last, and only if the files can be the cause.

use alloc::format;
use alloc::string::String;

use super::RecoveryOutcome;
use crate::node::status::Status;
use crate::replica::request::Limits;
use crate::types::LogIndex;
use crate::types::error::{Fault, StartError, StorageError};

/// Chooses the step after a fault. A step that did not help is not repeated, so keep one policy for all runs of a
/// server.
///
/// | fault | first | if that did not help |
/// |---|---|---|
/// | damaged storage | repair it | reset the server: discard its log and rejoin the cluster |
/// | the system lacks a resource, such as file descriptors | try again after a pause | the same |
/// | the state machine has panicked | rebuild the state, up to the step that panicked | the same |
/// | state differs from that of a majority | rebuild the state from the storage | reset the server |
/// | the same in a database, which cannot be rebuilt | reset the server | the same |
/// | the replay differs from the recorded past (fault A1) | nothing: the files stay for the previous release | |
///
/// A new release that computes other replies or digests also differs from the majority, but its files are intact
/// (fault V3). So the server is only reset if its snapshot or database can be the cause, and the program is unlikely to
/// be.
#[derive(Clone, Debug, Default)]
pub struct RecoveryPolicy {
    previous: PreviousStep,
    /// After this entry, the servers have compared their states at least once since the start of the run.
    first_comparison: LogIndex,
    /// The end of the log at the first run; `None` before that. Another release may have applied the entries up to it.
    inherited: Option<LogIndex>,
    /// Whether a reset could correct a wrong state of this run.
    may_reset: bool,
    /// Whether the state machine keeps its own files, so that a new run continues with the same state.
    has_database: bool,
}

/// The reaction of a server to a fault.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecoveryStep {
    /// Run a [`Recovery`](super::Recovery).
    Repair,
    /// Start again after a pause. The text is for the log.
    Retry(String),
    /// Start again with an empty state machine. The text is for the log.
    RebuildState(String),
    /// Run a [`Recovery`](super::Recovery) that [discards the log](super::Recovery::with_reset) for this reason.
    Reset(String),
}

/// The step after the previous fault, as far as it affects the next one.
#[derive(Clone, Debug, Default)]
enum PreviousStep {
    /// There was none, or it does not matter.
    #[default]
    Other,
    /// The state was wrong, and was rebuilt from the storage.
    StateRebuilt,
    /// A repair has begun, because damage was reported at this place.
    Repairing(String),
    /// The repair found no damage, although it was reported at this place.
    NoDamageFound(String),
}

impl RecoveryPolicy {
    /// Records the status with which a run has started. `has_database` is whether its state machine keeps its own
    /// files.
    pub fn run_started(&mut self, status: &Status, limits: &Limits, has_database: bool) {
        self.first_comparison = LogIndex(status.last_index.0.saturating_add(limits.state_digest_every.unwrap_or(0)));
        self.inherited.get_or_insert(status.last_index);
        self.has_database = has_database;

        // A state that comes from the log alone would be the same after a reset. And while an upgrade is pending, this
        // server runs a new release, which is the likelier cause.
        let has_stored_state = has_database || status.snapshot_index > LogIndex(0);
        self.may_reset = has_stored_state && status.upgrade.is_none();
    }

    /// Returns the step after a halt, or after a storage has reported an error. `None` if only an operator can help.
    pub fn after_fault(&mut self, fault: &Fault) -> Option<RecoveryStep> {
        let previous = core::mem::take(&mut self.previous);
        match (fault, previous) {
            // A second repair would find nothing either, and the server would alternate between halts and repairs.
            (Fault::Storage(StorageError::Damaged { place, .. }), PreviousStep::NoDamageFound(before))
                if *place == before =>
            {
                Some(RecoveryStep::Reset(format!("damage was reported twice ({place}), but the repair found none")))
            }
            (Fault::Storage(StorageError::Damaged { place, .. }), _) => {
                self.previous = PreviousStep::Repairing(place.clone());
                Some(RecoveryStep::Repair)
            }
            // The data is unharmed, and the lack may pass.
            (Fault::Storage(StorageError::Exhausted { what }), _) => {
                Some(RecoveryStep::Retry(format!("{what}; trying again")))
            }

            // The entry was in the log before this process started. Probably a new release applies it differently, and
            // the previous release needs the files.
            (Fault::StateDiverged { index }, _) if self.inherited.is_some_and(|last| *index <= last) => None,
            // A new run would open the same wrong database, so only a reset replaces it.
            (Fault::StateDiverged { index } | Fault::StateCorrupted { index }, _) if self.has_database => {
                if !self.may_reset {
                    return None;
                }
                Some(RecoveryStep::Reset(format!("the database was wrong after block {index}")))
            }
            // No comparison has shown that the rebuilt state was ever right, so the storage may be the cause.
            (
                Fault::StateDiverged { index } | Fault::StateCorrupted { index } | Fault::ReplayDiffers { index },
                PreviousStep::StateRebuilt,
            ) if *index <= self.first_comparison => {
                let reason = format!("the state rebuilt from its files was also wrong after block {index}");
                if self.may_reset { Some(RecoveryStep::Reset(reason)) } else { None }
            }
            // The state may have gone wrong only in memory.
            (Fault::StateDiverged { index } | Fault::StateCorrupted { index }, _) => {
                self.previous = PreviousStep::StateRebuilt;
                let line = format!("the state was wrong after block {index}; rebuilding it from the files");
                Some(RecoveryStep::RebuildState(line))
            }

            // The state has a part of a step that has panicked, or a step that an operator has decided to skip. The
            // files have neither.
            (Fault::Panicked(_) | Fault::SkipMissed { is_stored: false, .. }, _) => {
                Some(RecoveryStep::RebuildState("a panic has caused a rebuild of the state from the files".into()))
            }
            // The snapshot or the database has the effect of the skipped step, so a rebuilt state would have it too.
            (Fault::SkipMissed { step, .. }, _) => {
                Some(RecoveryStep::Reset(format!("its files include the skipped step {step}")))
            }

            // For example, the device has failed, or the log needs another release.
            _ => None,
        }
    }

    /// Returns the step after a failed start. `None` if only an operator can help.
    pub fn after_start_error(&mut self, error: &StartError) -> Option<RecoveryStep> {
        let StartError::Storage(error) = error else { return None };
        self.after_fault(&Fault::Storage(error.clone()))
    }

    /// Records the result of a repair or a reset.
    pub fn recovered(&mut self, outcome: &RecoveryOutcome) {
        let previous = core::mem::take(&mut self.previous);
        // If the repair has changed nothing, the same damage may be reported again. That then leads to a reset.
        let found_no_damage = matches!(outcome, RecoveryOutcome::Repaired { places: 0, .. });
        if found_no_damage && let PreviousStep::Repairing(place) = previous {
            self.previous = PreviousStep::NoDamageFound(place);
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::collections::BTreeMap;

    use super::*;
    use crate::node::Node;
    use crate::traits::storage::MemStorage;
    use crate::types::config::Config;
    use crate::types::quorum::Configuration;
    use crate::types::version::PendingUpgrade;
    use crate::types::{Incarnation, NodeId};

    fn damaged(place: &str) -> StorageError {
        StorageError::Damaged { place: place.into(), what: "wrong checksum".into() }
    }

    /// The repair, if there is one, finds this number of damaged places.
    fn after_damage(policy: &mut RecoveryPolicy, place: &str, places: usize) -> Option<RecoveryStep> {
        let step = policy.after_start_error(&damaged(place).into());
        if step == Some(RecoveryStep::Repair) {
            policy.recovered(&RecoveryOutcome::Repaired { places, fetched: BTreeMap::new() });
        }
        step
    }

    fn status(last_index: u64) -> Status {
        let node =
            Node::new(Config::new(NodeId(1)), MemStorage::new(Configuration::new([NodeId(1)]), Incarnation::UNKNOWN));
        Status { last_index: LogIndex(last_index), ..node.unwrap().status() }
    }

    fn is_reset(step: Option<RecoveryStep>) -> bool {
        matches!(step, Some(RecoveryStep::Reset(_)))
    }

    #[test]
    fn d2_damage_that_is_reported_twice_and_never_found_leads_to_a_reset() {
        let mut policy = RecoveryPolicy::default();
        let mut next = |place| after_damage(&mut policy, place, 0);
        assert_eq!(next("the snapshot of entry 9"), Some(RecoveryStep::Repair));
        assert_eq!(next("segment 3 at byte 7"), Some(RecoveryStep::Repair), "another place");
        assert!(is_reset(next("segment 3 at byte 7")));
        assert_eq!(next("segment 3 at byte 7"), Some(RecoveryStep::Repair), "the files are new");
    }

    #[test]
    fn d2_damage_that_was_repaired_can_be_repaired_again() {
        let mut policy = RecoveryPolicy::default();
        for _ in 0..3 {
            assert_eq!(after_damage(&mut policy, "segment 3 at byte 7", 1), Some(RecoveryStep::Repair));
        }
    }

    #[test]
    fn i12_a_wrong_state_is_rebuilt_and_leads_to_a_reset_if_it_is_wrong_again() {
        let mut policy = RecoveryPolicy::default();
        let diverges = |policy: &mut RecoveryPolicy, start, index| {
            let status = Status { snapshot_index: LogIndex(1), ..status(start) };
            policy.run_started(&status, &Limits { state_digest_every: Some(1024), ..Limits::default() }, false);
            policy.after_fault(&Fault::StateDiverged { index: LogIndex(index) })
        };
        let is_rebuild = |step| matches!(step, Some(RecoveryStep::RebuildState(_)));
        assert!(is_rebuild(diverges(&mut policy, 0, 1024)));
        assert!(is_reset(diverges(&mut policy, 1030, 2048)), "the files give a wrong state");
        assert!(is_rebuild(diverges(&mut policy, 4000, 4096)), "the files are new");
        assert!(is_rebuild(diverges(&mut policy, 4100, 9216)), "the rebuilt state was right for a while");
        assert_eq!(after_damage(&mut policy, "segment 3 at byte 7", 1), Some(RecoveryStep::Repair));
        assert!(is_rebuild(diverges(&mut policy, 9220, 9216)), "the files were repaired meanwhile");
    }

    #[test]
    fn a1_a_replay_that_differs_keeps_the_files() {
        for has_database in [false, true] {
            let mut policy = RecoveryPolicy::default();
            policy.run_started(&Status { snapshot_index: LogIndex(1), ..status(5) }, &Limits::default(), has_database);
            assert_eq!(policy.after_fault(&Fault::ReplayDiffers { index: LogIndex(9) }), None);
        }
    }

    #[test]
    fn s12_a_wrong_database_is_not_opened_again() {
        let mut policy = RecoveryPolicy::default();
        policy.run_started(&status(0), &Limits::default(), true);
        assert!(is_reset(policy.after_fault(&Fault::StateDiverged { index: LogIndex(1024) })));
    }

    #[test]
    fn v3_a_state_that_a_new_release_may_have_computed_leads_to_no_reset() {
        let steps = |status: Status, index| {
            let mut policy = RecoveryPolicy::default();
            [(); 2].map(|()| {
                policy.run_started(&status, &Limits::default(), false);
                policy.after_fault(&Fault::StateDiverged { index: LogIndex(index) }).is_some()
            })
        };
        let with_snapshot = Status { snapshot_index: LogIndex(500), ..status(2000) };
        let upgrade = Some(PendingUpgrade { version: 2, blocked_by: [].into() });
        assert_eq!(steps(with_snapshot.clone(), 2048), [true, true]);
        assert_eq!(steps(with_snapshot.clone(), 1024), [false, false], "an earlier process has applied this entry");
        assert_eq!(steps(Status { upgrade, ..with_snapshot }, 2048), [true, false]);
        assert_eq!(steps(status(2000), 2048), [true, false], "the state comes from the log alone");
    }

    #[test]
    fn d13_a_lack_of_resources_is_retried_and_a_failed_device_is_left_to_the_operator() {
        let next = |error| RecoveryPolicy::default().after_fault(&Fault::Storage(error));
        let what = || String::from("open a");
        assert_eq!(
            next(StorageError::Exhausted { what: what() }),
            Some(RecoveryStep::Retry("open a; trying again".into()))
        );
        assert_eq!(next(StorageError::Io { what: what() }), None);
    }
}
