//! How far the state must get after a start before it may be read, or may replace the log.

use super::applier::Applier;
use super::digests::OwnDigests;
use crate::node::Node;
use crate::replica::decoding::LogFindings;
use crate::replica::effects::Effects;
use crate::replica::request::Limits;
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::types::error::{Fault, StartError};
use crate::types::event::Event;
use crate::types::{LogIndex, Term};

/// The entries that a start has found in the state and in the log.
#[derive(Debug)]
pub(super) struct Startup {
    /// The last entry that the state had at the start, with its term. A database may be ahead of the snapshot. Index 0
    /// once a received snapshot has replaced that state.
    stored: (LogIndex, Term),
    /// The last entry whose digest the log had at the start, with its term.
    recorded: (LogIndex, Term),
    /// The entry of the last restore or forced recovery that the state lacked at the start, or 0.
    last_recovery: LogIndex,
    /// The state may be read once this entry is applied.
    readable_at: LogIndex,
}

impl Startup {
    /// `seen` is the last entry that an earlier run has applied.
    pub(super) const fn new(
        stored: (LogIndex, Term),
        recorded: (LogIndex, Term),
        last_recovery: LogIndex,
        seen: LogIndex,
    ) -> Self {
        Self { stored, recorded, last_recovery, readable_at: seen }
    }

    /// Keeps readers from the state until it has the committed entries, has been checked against the last digest in the
    /// log (fault A1), and includes the last restore or forced recovery (fault K2).
    pub(super) fn await_replay(&mut self, node: &Node<impl Storage>) {
        self.readable_at = self.readable_at.max(node.commit_index()).max(self.recorded.0).max(self.last_recovery);
    }

    /// Whether readers must still wait.
    pub(super) fn is_replaying(&self, node: &Node<impl Storage>) -> bool {
        node.last_applied() < self.readable_at
    }

    /// Records that a received snapshot has replaced the state from the start.
    pub(super) fn forget_stored(&mut self) {
        self.stored = Default::default();
    }

    /// Tells the node which entries were applied before the restart, so that it can commit them without a leader.
    ///
    /// These are the last entry of the database, and the last one with a recorded digest. A digest entry proves that
    /// the entry that it describes was applied, even if it is not committed itself. Each tick repeats the report until
    /// they are committed, because the log may receive the database's entry only later.
    pub(super) fn report_stored(&self, node: &Node<impl Storage>, effects: &mut Effects) {
        for (index, term) in [self.stored, self.recorded] {
            if index > node.commit_index() {
                effects.tell_node(Event::AppliedBeforeRestart(index, term));
            }
        }
    }

    /// Whether a database is ahead of the last applied entry, the replay is not checked yet, or a server that joins has
    /// not applied a configuration yet. None of these allows a snapshot.
    pub(super) fn is_starting(&self, node: &Node<impl Storage>) -> bool {
        let applied = node.last_applied();
        let lacks_members = applied > LogIndex(0) && node.applied_configuration().voters().is_empty();
        lacks_members || applied < self.stored.0.max(self.recorded.0)
    }

    /// Returns the first of the committed entries from `first` to `last` that the database lacks; `None` if it has all.
    /// Fails if the database has applied another entry than the committed one.
    pub(super) fn skip_stored(
        &self,
        node: &Node<impl Storage>,
        first: LogIndex,
        last: LogIndex,
    ) -> Result<Option<LogIndex>, Fault> {
        let (index, term) = self.stored;
        if first > index {
            return Ok(Some(first));
        }
        mark!(DatabaseHasEntries);
        // The start cannot check a position after the end of the log. So its term is compared now that the entry is
        // committed.
        if last >= index && node.log().term(node.storage(), index)? != term {
            return Err(Fault::CommittedEntryLost { index });
        }
        Ok(if last > index { Some(index.next()) } else { None })
    }
}

/// Makes the state machine check its replay against the last digests in the log. The state is that after the entry
/// `loaded`. Returns the index and the term of the last entry that will be checked, or zeros if there is none.
pub(super) fn prepare_replay_check<S: Storage, M: StateMachine>(
    node: &Node<S>,
    limits: &Limits,
    applier: &mut Applier<M>,
    loaded: LogIndex,
    findings: &LogFindings,
) -> Result<(LogIndex, Term), StartError> {
    let mut last_checked = (LogIndex(0), Term(0));
    if !limits.compares_states() {
        return Ok(last_checked);
    }
    let digests = applier.digests.insert(OwnDigests::new(loaded, node.log().last().index, findings.disputed));
    // During an upgrade, the last digest may cover only the commands. The last one that also covers the state is then
    // checked as well.
    for digest_entry in findings.last_whole_digest.into_iter().chain(findings.last_digest) {
        digests.expect(digest_entry);
        last_checked = (digest_entry.index, node.storage().term(digest_entry.index)?);
    }
    Ok(last_checked)
}
