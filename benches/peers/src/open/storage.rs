//! The log and the state machine for openraft, in memory.

use std::collections::VecDeque;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::{Arc, Mutex, MutexGuard};

use futures_util::{Stream, TryStreamExt as _};
use openraft::storage::{EntryResponder, IOFlushed, LogState, RaftLogStorage, RaftStateMachine, Snapshot};
use openraft::type_config::alias::{EntryOf, LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf, VoteOf};
use openraft::{EntryPayload, RaftLogReader, RaftSnapshotBuilder, StoredMembership};

use super::Types;
use crate::cluster::Applied;
use crate::codec::SharedPayload;

#[derive(Clone, Default)]
pub(super) struct OpenraftLog(Arc<Mutex<OpenraftLogData>>);

#[derive(Default)]
struct OpenraftLogData {
    first: u64,
    entries: VecDeque<EntryOf<Types>>,
    purged: Option<LogIdOf<Types>>,
    vote: Option<VoteOf<Types>>,
}

impl OpenraftLog {
    pub(super) fn first_index(&self) -> u64 {
        self.kept().first
    }

    fn kept(&self) -> MutexGuard<'_, OpenraftLogData> {
        self.0.lock().unwrap()
    }
}

impl RaftLogReader<Types> for OpenraftLog {
    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<Types>>> {
        Ok(self.kept().vote)
    }

    async fn try_get_log_entries<R: RangeBounds<u64>>(&mut self, range: R) -> io::Result<Vec<EntryOf<Types>>> {
        let kept = self.kept();
        let offset = |index: u64| (index.saturating_sub(kept.first) as usize).min(kept.entries.len());
        let start = match range.start_bound() {
            Bound::Included(index) => offset(*index),
            Bound::Excluded(index) => offset(*index + 1),
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(index) => offset(*index + 1),
            Bound::Excluded(index) => offset(*index),
            Bound::Unbounded => kept.entries.len(),
        };
        Ok(kept.entries.range(start..end.max(start)).cloned().collect())
    }
}

impl RaftLogStorage<Types> for OpenraftLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let kept = self.kept();
        let last_log_id = kept.entries.back().map(|entry| entry.log_id).or(kept.purged);
        Ok(LogState { last_purged_log_id: kept.purged, last_log_id })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<Types>) -> io::Result<()> {
        self.kept().vote = Some(*vote);
        Ok(())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = EntryOf<Types>>,
    {
        self.kept().entries.extend(entries);
        callback.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogIdOf<Types>>) -> io::Result<()> {
        let mut kept = self.kept();
        let keep = last.map_or(0, |last| last.index + 1).saturating_sub(kept.first) as usize;
        kept.entries.truncate(keep);
        Ok(())
    }

    async fn purge(&mut self, upto: LogIdOf<Types>) -> io::Result<()> {
        let mut kept = self.kept();
        let gone = ((upto.index + 1).saturating_sub(kept.first) as usize).min(kept.entries.len());
        kept.entries.drain(..gone);
        kept.first = upto.index + 1;
        kept.purged = Some(upto);
        Ok(())
    }
}

/// The snapshots are empty, because the state is only a number.
#[derive(Clone)]
pub(super) struct OpenraftMachine {
    applied: Arc<Mutex<Applied>>,
    meta: SnapshotMetaOf<Types>,
    snapshot: Arc<Mutex<Option<SnapshotOf<Types, ()>>>>,
}

impl OpenraftMachine {
    pub(super) fn new(applied: Arc<Mutex<Applied>>) -> Self {
        Self { applied, meta: Default::default(), snapshot: Arc::default() }
    }
}

impl RaftSnapshotBuilder<Types> for OpenraftMachine {
    type SnapshotData = ();

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<Types, ()>> {
        Ok(self.snapshot.lock().unwrap().insert(Snapshot { meta: self.meta.clone(), snapshot: () }).clone())
    }
}

impl RaftStateMachine<Types> for OpenraftMachine {
    type SnapshotData = ();
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogIdOf<Types>>, StoredMembershipOf<Types>)> {
        Ok((self.meta.last_log_id, self.meta.last_membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin,
    {
        // No proposal waits for a response.
        while let Some((entry, _)) = entries.try_next().await? {
            match entry.payload {
                EntryPayload::Normal(SharedPayload(payload)) => self.applied.lock().unwrap().apply(&payload),
                EntryPayload::Membership(members) => {
                    self.meta.last_membership = StoredMembership::new(Some(entry.log_id), members);
                }
                EntryPayload::Blank => {}
            }
            self.meta.last_log_id = Some(entry.log_id);
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMetaOf<Types>, (): ()) -> io::Result<()> {
        panic!("no replica needs a snapshot: {meta:?}")
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<Types, ()>>> {
        Ok(self.snapshot.lock().unwrap().clone())
    }
}
