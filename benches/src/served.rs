//! A cluster of one server on a real disk, without network: a `Replica` with a `BlockLog` on files.

use std::path::Path;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use anyhow::Result;
use raft_core::{
    Bytes, Config, Configuration, Entry, Incarnation, Limits, LogIndex, Message, NodeId, Outcome, Payload, Replica,
    RequestId, SnapshotRequest, SnapshotTask, Storage as _, StorageError, Term, Write, WriteOp,
};
use raft_kv::{BlockLog, ClusterId, FileDisk, KvCommand, KvMachine, KvReply, LogOptions};

/// Interval of the ticks.
pub const TICK: Duration = Duration::from_millis(20);

/// Creates a log in an empty directory, for a cluster of one server. It unparks this thread after each durable write.
pub fn create_log(dir: &Path) -> Result<BlockLog<FileDisk>> {
    let thread = std::thread::current();
    let disk = FileDisk::open(dir, move || thread.unpark())?;
    Ok(BlockLog::create(disk, CLUSTER, members(), Incarnation(1), LogOptions::default())?)
}

/// Opens a log that was created by [`create_log`].
pub fn open_log(dir: &Path) -> Result<BlockLog<FileDisk>> {
    Ok(BlockLog::open(FileDisk::open(dir, || ())?, CLUSTER, members(), LogOptions::default())?)
}

/// Appends blocks in one write. Returns the time from the call of the log until they are durable.
pub fn append(log: &mut BlockLog<FileDisk>, blocks: u64, payload: &Bytes) -> Result<Duration> {
    let (id, first) = (log.persisted()?.next(), log.last_index().next().0);
    let entry = |index| Entry { index: LogIndex(index), term: Term(1), payload: Payload::Command(payload.clone()) };
    let entries = (first..first + blocks).map(entry).collect();
    let began = Instant::now();
    log.write(Write { id, op: WriteOp::Append { entries, digests: None } })?;
    while log.persisted()? < id {
        std::thread::park_timeout(Duration::from_secs(1));
    }
    Ok(began.elapsed())
}

const CLUSTER: ClusterId = ClusterId([1; 16]);

fn members() -> Configuration {
    Configuration::new([NodeId(1)])
}

/// A cluster of one server.
#[derive(Debug)]
pub struct DiskServer {
    /// The server.
    pub replica: Replica<BlockLog<FileDisk>, Vec<Message>, KvMachine>,
    next_tick: Instant,
    snapshot: Option<SnapshotThread>,
}

/// Runs a snapshot task, as the runtime does.
#[derive(Debug)]
struct SnapshotThread {
    events: Receiver<TaskEvent>,
    responses: Sender<Result<Bytes, StorageError>>,
    /// An event for which the replica was not ready.
    waiting: Option<TaskEvent>,
}

#[derive(Debug)]
enum TaskEvent {
    Request(SnapshotRequest),
    Finished(SnapshotTask),
}

impl DiskServer {
    /// Creates a server in an empty directory. It is the leader once a session is open.
    pub fn new(dir: &Path, config: Config, limits: Limits) -> Result<Self> {
        let config = Config { boot_id: Some(1), ..config };
        let replica = Replica::new(config, limits, create_log(dir)?, Vec::new(), KvMachine::default())?;
        let mut replica = replica.with_tasks(KvMachine::default()).applying_itself();
        replica.campaign();
        Ok(Self { replica, next_tick: Instant::now() + TICK, snapshot: None })
    }

    /// Opens a session for this client.
    pub fn open_session(&mut self, client: u64) -> u64 {
        loop {
            assert!(!self.replica.is_halted(), "the disk has failed");
            self.replica.submit(RequestId(0), &KvCommand::OpenSession { client, nonce: 0 }.encode());
            // The server refuses the command until it is the leader.
            if let Outcome::Applied { reply, .. } = self.next_outcome() {
                let Ok(KvReply::SessionOpened { session }) = KvReply::decode(&reply) else { panic!("{reply:?}") };
                return session;
            }
        }
    }

    /// Runs until this many submitted commands are applied.
    pub fn apply(&mut self, commands: usize) {
        for _ in 0..commands {
            let outcome = self.replica.next_reply().map_or_else(|| self.next_outcome(), |reply| reply.outcome);
            assert!(matches!(outcome, Outcome::Applied { .. }), "a command was not applied: {outcome:?}");
        }
    }

    fn next_outcome(&mut self) -> Outcome {
        loop {
            self.run_once();
            match self.replica.next_reply() {
                Some(reply) => return reply.outcome,
                None => self.wait(),
            }
        }
    }

    /// Runs one iteration of the event loop.
    pub fn run_once(&mut self) {
        if Instant::now() >= self.next_tick {
            self.next_tick = Instant::now() + TICK;
            self.replica.tick();
        }
        self.continue_snapshot();
        self.replica.poll();
        if let Some(task) = self.replica.take_snapshot_task() {
            self.snapshot = Some(SnapshotThread::spawn(task));
        }
    }

    fn continue_snapshot(&mut self) {
        let Some(thread) = &mut self.snapshot else { return };
        match thread.waiting.take().or_else(|| thread.events.try_recv().ok()) {
            Some(TaskEvent::Request(request)) if self.replica.is_ready_for(&request) => {
                assert!(thread.responses.send(self.replica.serve(request)).is_ok(), "the snapshot task has panicked");
            }
            Some(TaskEvent::Finished(task)) => self.replica.finish_snapshot_task(task),
            event => thread.waiting = event,
        }
    }

    /// Waits until the disk has completed a write, until a snapshot task has an event, or until the next tick.
    pub fn wait(&self) {
        std::thread::park_timeout(self.next_tick.saturating_duration_since(Instant::now()));
    }
}

impl SnapshotThread {
    fn spawn(task: SnapshotTask) -> Self {
        let ((event_sender, events), (responses, response_receiver)) = (channel(), channel());
        let event_loop = std::thread::current();
        std::thread::spawn(move || {
            // Errors mean that the server was dropped.
            let send = |event| {
                drop(event_sender.send(event));
                event_loop.unpark();
            };
            let task = task.run(&mut |request| {
                send(TaskEvent::Request(request));
                response_receiver.recv().unwrap_or(Err(StorageError::NoSnapshot { index: LogIndex(0), offset: 0 }))
            });
            send(TaskEvent::Finished(task));
        });
        Self { events, responses, waiting: None }
    }
}
