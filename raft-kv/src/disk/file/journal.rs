//! The journal: one log for the small writes of all groups of a host, so that one sync serves all of them.
//!
//! ```text
//!   group 1 ─┐ records   ┌───────┐ one write and one sync   journal/segment-...
//!   group 2 ─┼─────────> │ batch │ ───────────────────────>
//!   group 3 ─┘           └───────┘
//!      └─> backlog in memory ─── checkpoint, much later ──> groups/3/segment-..., groups/3/seal
//! ```
//!
//! A group with a *marker* in its directory is a *member*. It appends its writes to the open *batch* as *records*, and
//! keeps them in its *backlog*. The journal's thread writes one batch at a time, and then tells each group which of its
//! tickets is durable. A *checkpoint* writes a backlog to the group's own files.
//!
//! A *position* counts the bytes of all records so far. A member with a backlog has a *hold* at the position of its
//! first record, and the journal keeps everything from the oldest hold on. When that reaches half of the limit, the
//! journal asks the oldest holders for checkpoints. At the limit, it refuses writes, which then go to the groups' files.
//!
//! A member *leaves* with a checkpoint and the removal of its marker, which needs nothing from the journal. It does so
//! when it's closed, after some time, and if the journal fails. A failure is final: the journal is never written again,
//! and the writes that were waiting for it only count as durable once the groups' own files have them.
//!
//! * `queue/journaling.rs` is the group's side: it chooses where a write goes, and makes the checkpoints.
//! * `journal/files.rs` stores the batches, `journal/record.rs` encodes them, and `journal/marker.rs` has the marker.
//! * `journal/writer.rs` is the thread, and `journal/replay.rs` completes the files of the groups after a crash.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use raft_core::GroupId;
use tracing::{Span, error};

use super::DiskError;
use super::directory::remove_tree;
use super::queue::{Request, WriteQueue};
use super::resources::Resources;

mod files;
mod marker;
mod record;
mod replay;
mod writer;

use files::{JournalFiles, disk_error};
pub(crate) use marker::MARKER;
pub(super) use marker::Marker;
pub use record::JournalContents;
pub(super) use record::LogFile;
use replay::Stranded;

/// The directory of the journal, below that of its host.
pub(crate) const JOURNAL: &str = "journal";

/// Begins the name of a directory with a damaged journal. A number follows.
pub(crate) const DAMAGED_JOURNAL: &str = "damaged-journal-";

/// The journal of one host. Its files and its thread only exist once a group has joined it.
///
/// A thread may take the lock of `state` while it has that of a queue, but never the other way round.
#[derive(Debug)]
pub(super) struct Journal {
    dir: PathBuf,
    pub(super) limits: JournalLimits,
    resources: Arc<Resources>,
    /// The id of the journal, once it has been created.
    id: OnceLock<u64>,
    /// The thread has this lock while it writes. `None` before the first group joins, and after the last use.
    files: Mutex<Option<JournalFiles>>,
    state: Mutex<JournalState>,
    /// Wakes the thread for the first record of a batch, after a member has left, and for `close`.
    has_work: Condvar,
    /// Signals that a batch is durable, or that the journal has failed.
    has_synced: Condvar,
    /// Names the server in the lines of the thread.
    span: Span,
}

/// The sizes and times that bound a journal.
#[derive(Clone, Copy, Debug)]
pub(super) struct JournalLimits {
    /// The most bytes from the oldest hold to the end. This also bounds the backlogs of all groups together.
    pub bytes: u64,
    /// The most bytes in the backlog of one group.
    pub backlog_bytes: usize,
    /// The time after which a member leaves. It joins again with its next append.
    pub membership: Duration,
    /// The time from a batch to the seal that covers it.
    pub seal_delay: Duration,
}

#[derive(Debug, Default)]
struct JournalState {
    /// The records of the open batch.
    batch: Vec<u8>,
    /// The writes in the open batch.
    waiters: Vec<Waiter>,
    /// The number of batches that the thread has taken. The open batch has the next number.
    taken_batches: u64,
    /// The number of batches that are durable.
    durable_batches: u64,
    /// The position of the next record.
    end: u64,
    /// The holds by their positions.
    holds: BTreeMap<u64, Hold>,
    /// The members by their numbers, each with the time at which it must leave.
    members: BTreeMap<u64, (Weak<WriteQueue>, Instant)>,
    /// The number of the last member that has joined.
    last_member: u64,
    /// Whether a member has left since the thread last looked at them.
    has_lost_member: bool,
    stranded: BTreeMap<GroupId, Stranded>,
    /// Whether the journal of an earlier process is still in place, and may have writes that a replay couldn't assign.
    has_lost_group: bool,
    /// After a failure, no batch is written.
    has_failed: bool,
    is_closed: bool,
}

/// A write that waits for its batch.
#[derive(Debug)]
struct Waiter {
    queue: Weak<WriteQueue>,
    /// The queue is durable up to this ticket once the batch is.
    ticket: u64,
}

/// The first record of a backlog.
#[derive(Debug)]
struct Hold {
    /// The batch that has the record.
    batch: u64,
    queue: Weak<WriteQueue>,
}

/// A group's place in the journal, which its queue keeps.
#[derive(Clone, Copy, Debug)]
pub(super) struct Member {
    pub marker: Marker,
    /// The position of its hold, if it has one.
    hold: Option<u64>,
    /// The batch with its last record, or 0.
    last_batch: u64,
}

/// A write to a segment or to the seal.
#[derive(Clone, Copy, Debug)]
pub(super) struct LogWrite<'a> {
    pub file: LogFile,
    pub offset: u64,
    pub bytes: &'a [u8],
}

impl Journal {
    /// Returns the journal of the host in `root`, without touching any file.
    pub(super) fn new(root: &Path, limits: JournalLimits, resources: Arc<Resources>) -> Arc<Self> {
        Arc::new(Self {
            dir: root.join(JOURNAL),
            limits,
            resources,
            id: OnceLock::new(),
            files: Mutex::default(),
            state: Mutex::default(),
            has_work: Condvar::new(),
            has_synced: Condvar::new(),
            span: Span::current(),
        })
    }

    /// Whether the journal would take the writes of a new member now.
    pub(super) fn is_open_to_members(&self) -> bool {
        // A single group has nobody to share a sync with.
        if self.resources.device.groups() == 1 {
            return false;
        }
        let state = self.state.lock();
        // The journal of an earlier process is in the way as long as a group needs it.
        let has_files = self.id.get().is_some() || state.stranded.is_empty();
        has_files && self.has_room(&state, 0)
    }

    /// Returns a new member, which must store its marker before it appends. The first call creates the journal, and
    /// blocks. Returns `None` if the journal can't be used.
    pub(super) fn join(self: &Arc<Self>, queue: &Arc<WriteQueue>) -> Option<Member> {
        let journal = self.id.get().copied().or_else(|| self.start())?;
        let mut state = self.state.lock();
        if state.has_failed {
            return None;
        }
        state.last_member += 1;
        let member = state.last_member;
        state.members.insert(member, (Arc::downgrade(queue), Instant::now() + self.limits.membership));
        Some(Member { marker: Marker { journal, member }, hold: None, last_batch: 0 })
    }

    /// Adds a write to the open batch, and returns `true` unless the journal refuses it. When the batch is durable, so
    /// is `ticket` of `queue`.
    pub(super) fn append(
        &self,
        member: &mut Member,
        write: LogWrite<'_>,
        queue: &Arc<WriteQueue>,
        ticket: u64,
    ) -> bool {
        let mut state = self.state.lock();
        if !self.has_room(&state, write.bytes.len()) {
            return false;
        }
        if member.hold.is_none() {
            let position = *member.hold.insert(state.end);
            let hold = Hold { batch: state.taken_batches + 1, queue: Arc::downgrade(queue) };
            state.holds.insert(position, hold);
        }
        let number = member.marker.member;
        member.last_batch =
            self.add_record(&mut state, |out| record::encode_write(number, write.file, write.offset, write.bytes, out));
        state.waiters.push(Waiter { queue: Arc::downgrade(queue), ticket });
        true
    }

    /// Records that a member's own files have all its writes, durably. Once this record is
    /// [durable](Self::wait_for) too, no replay applies those writes again.
    ///
    /// A full journal accepts this record, because each hold needs at most one.
    pub(super) fn record_checkpoint(&self, member: &mut Member) {
        let mut state = self.state.lock();
        if let Some(position) = member.hold.take() {
            state.holds.remove(&position);
        }
        let number = member.marker.member;
        member.last_batch = self.add_record(&mut state, |out| record::encode_checkpoint(number, out));
    }

    /// Forgets a member that has no marker.
    pub(super) fn leave(&self, member: Member) {
        let mut state = self.state.lock();
        if let Some(position) = member.hold {
            state.holds.remove(&position);
        }
        state.members.remove(&member.marker.member);
        state.has_lost_member = true;
        self.has_work.notify_one();
    }

    /// Blocks until all records of a member are durable, and returns `true`. Returns `false` if the journal has failed,
    /// or once `may_wait` does.
    pub(super) fn wait_for(&self, member: Member, may_wait: impl Fn() -> bool) -> bool {
        loop {
            let mut state = self.state.lock();
            let is_pending = |state: &mut JournalState| state.durable_batches < member.last_batch;
            self.has_synced.wait_while_for(&mut state, |state| is_pending(state) && !state.has_failed, WAIT_STEP);
            if !is_pending(&mut state) || state.has_failed {
                return !state.has_failed;
            }
            drop(state);
            if !may_wait() {
                return false;
            }
        }
    }

    /// Ends the thread, and removes the files unless a group is stranded. No group may be a member.
    pub(super) fn close(&self) {
        self.state.lock().is_closed = true;
        self.has_work.notify_one();
        // This waits for a write in progress. Joining the thread wouldn't do, because this may be that thread. The lock
        // also keeps the host from releasing its directory while the thread removes the files.
        let mut files = self.files.lock();
        if files.take().is_some() {
            // If this fails, the next start tries again.
            drop(self.retire());
        }
    }

    /// Creates the files and starts the thread, unless another member has. Returns the id of the journal.
    fn start(self: &Arc<Self>) -> Option<u64> {
        let mut files = self.files.lock();
        if self.id.get().is_none() && !self.state.lock().has_failed {
            match self.create() {
                Ok(created) => drop(self.id.set(files.insert(created).id())),
                // The next member tries again.
                Err(DiskError::Exhausted { .. }) => {}
                Err(error) => self.fail(&error),
            }
        }
        self.id.get().copied()
    }

    fn create(self: &Arc<Self>) -> Result<JournalFiles, DiskError> {
        // The journal of an earlier process is still there if one of its groups couldn't be replayed at the start.
        self.retire()?;
        // Unlike `retire`, this reports a failure.
        remove_tree(&self.dir)?;
        let files =
            JournalFiles::create(&self.dir, self.limits.segment_bytes(), &self.resources).map_err(disk_error)?;

        let journal = Arc::clone(self);
        let spawned = std::thread::Builder::new().name("block-log-journal".into()).spawn(move || journal.run());
        spawned.map_err(|error| DiskError::io("start a thread for", &self.dir, &error))?;
        Ok(files)
    }

    /// Stops the journal for good (fault D3), and lets its members leave.
    fn fail(&self, error: &DiskError) {
        self.span.in_scope(|| error!("the journal has failed, so each group syncs its own files in this run: {error}"));
        let mut state = self.state.lock();
        state.has_failed = true;
        let members: Vec<_> = state.members.values().filter_map(|(queue, _)| queue.upgrade()).collect();
        drop(state);
        self.has_synced.notify_all();
        members.iter().for_each(|queue| queue.request(Request::Leave));
    }

    /// Whether the journal can take this many bytes.
    fn has_room(&self, state: &JournalState, bytes: usize) -> bool {
        let held = state.holds.keys().next().map_or(0, |oldest| state.end - oldest);
        // The last free bytes are for the groups' own logs, and for the checkpoints.
        let has_space = self.resources.device.unclaimed_bytes() >= self.limits.bytes;
        !state.has_failed && held + bytes as u64 <= self.limits.bytes && has_space
    }

    /// Lets `encode` append a record to the open batch, and returns the number of that batch.
    fn add_record(&self, state: &mut JournalState, encode: impl FnOnce(&mut Vec<u8>)) -> u64 {
        let start = state.batch.len();
        encode(&mut state.batch);
        state.end += (state.batch.len() - start) as u64;
        if start == 0 {
            state.end += BATCH_HEADER_BYTES;
            self.has_work.notify_one();
        }
        state.taken_batches + 1
    }
}

impl JournalLimits {
    pub(super) const DEFAULT: Self = Self {
        // A checkpoint takes a group two syncs. With this size, 1,024 groups that write 20,000 small entries per second
        // need about a fifth of a disk that allows 3,000 syncs per second.
        bytes: 64 << 20,
        // A group pauses during its checkpoint, and a cloud disk writes this much in about 10 ms.
        backlog_bytes: 1 << 20,
        // The scrub doesn't check the journal, so an idle group must not depend on it for ever. Leaving and joining take
        // six syncs.
        membership: Duration::from_mins(30),
        // The same delay as for the seal of a group.
        seal_delay: Duration::from_millis(80),
    };

    /// The full length of a segment. Only whole segments are deleted, so the files may exceed `bytes` by a few.
    const fn segment_bytes(&self) -> u64 {
        self.bytes / 8
    }
}

/// The size of the frame and the block around a batch. It counts towards the limit, because a batch may be tiny.
const BATCH_HEADER_BYTES: u64 = 86;

/// How often a member that waits for the journal checks whether it's being closed. The journal may be waiting for a file
/// descriptor, which only that frees.
const WAIT_STEP: Duration = Duration::from_millis(100);
