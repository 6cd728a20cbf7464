//! One run of a server: it opens its files and serves until it is stopped or has a fault.

use std::sync::atomic::Ordering;

use raft_core::{
    Fault, LogIndex, Notice as RaftNotice, SharedSettings, StartError, StateMachine, Storage, StorageError,
};
use raft_kv::{BlockLog, DiskError, FileDisk, Genesis, OpenError, repair};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;
use tracing::{Span, error, info, warn};

use super::notice_log::NoticeLog;
use super::recovery::RunEnd;
use super::removal::removed;
use super::scrub::Scrubber;
use super::{Engine, EngineError, EngineLog, EngineState, run_unless_stopped, stopped};
use crate::config::{ServerConfig, draw_incarnation};
use crate::control::ServerHandle;
use crate::notice::Notice;
use crate::repair::RecoveryContext;
use crate::server::{BindError, Server};
use crate::waker::Waker;

type EndSender = watch::Sender<Option<RunEnd>>;

impl<M: StateMachine + 'static> Engine<M> {
    pub(super) fn run_once(&self, context: &RecoveryContext, remarks: Vec<String>) -> Result<RunEnd, EngineError> {
        let waker = Waker::new();
        let log = match open_log(context, &waker) {
            Ok(Some(log)) => log,
            Ok(None) => return Ok(RunEnd::FilesDamaged(context.dir.display().to_string())),
            Err(error) => return end_of_start(error.into()),
        };
        let (last, contents, is_rejoining) = (log.last_index(), contents(&log), repair::is_rejoining(log.disk()));
        if last == LogIndex(0) && !self.options.join && log.hard_state().is_ok_and(|state| state.history.is_known()) {
            info!(
                "has reached a cluster with data before, and creates no other. If that cluster is gone for good, delete {}",
                context.dir.display()
            );
        }
        if let bytes @ 1.. = log.removed_tail_bytes() {
            let advice = "this is normal after a crash during a write; otherwise check the disk";
            warn!("removed {bytes} invalid bytes after block {last} from the end of the log: {advice}");
        }
        let config = self.server_config(remarks, !self.options.join && !is_rejoining);
        let (trial_machine, machine) = ((self.new_machine)(), (self.new_machine)());
        let (end, ended) = watch::channel(None);
        // After this index, the servers have compared their states at least once since the start.
        let first_comparison = last.0.saturating_add(config.requests.state_digest_every.unwrap_or(0));
        let RecoveryContext { id, address, .. } = context;
        let waiting = format!("waiting to be added to a cluster; run this command in a client: add {id} {address}");
        let notices = log_notices(end.clone(), LogIndex(first_comparison), waiting.clone());
        let mut server = match Server::bind(config, log, machine, waker, notices) {
            Ok(server) => (self.set_up)(server.with_status(self.status.clone()).with_trial_machine(trial_machine))?,
            Err(error) => return end_of_start(error.into()),
        };
        // After an error, the disk accepts no more writes.
        server.finish_storage = |log| log.poll_sealed().unwrap_or(true);
        let address = server.address();
        info!("listens on {address}, files in {} ({contents})", context.dir.display());
        if last == LogIndex(0) && self.options.join {
            info!("{waiting}");
        }
        self.state.send_replace(EngineState::Running(server.handle()));
        if is_rejoining {
            self.rejoin(context.clone());
        }
        let _scrubber = self.start_scrubber(server.handle(), end);
        self.serve(server, context, ended)
    }

    fn server_config(&self, remarks: Vec<String>, is_initial_member: bool) -> ServerConfig {
        let mut config = ServerConfig { remarks, ..self.options.server.clone() };
        config.raft.is_initial_member = is_initial_member;
        config.raft.shared_settings.set(SharedSettings::INITIAL_MEMBERS, &self.options.initial_members);
        config
    }

    fn start_scrubber(&self, server: ServerHandle<EngineLog, M>, end: EndSender) -> Scrubber {
        let (checked, span) = (server.clone(), Span::current());
        let check_files = move || {
            let checked = checked.with_blocking(|control| control.storage().check_files());
            // The server has stopped: there is nothing to check.
            checked.unwrap_or(Ok(()))
        };
        let (dir, rate) = (self.options.data_dir.clone(), self.options.scrub_mib_per_second);
        Scrubber::start(dir, rate, check_files, move |message, is_damage| {
            if is_damage {
                span.in_scope(|| error!("scrub: {message}"));
                end.send_replace(Some(RunEnd::FilesDamaged(message.clone())));
            }
            // Fails only if the server has stopped meanwhile.
            let _ = server.with_blocking(move |control| control.set_remark("scrub", &message));
        })
    }

    fn serve(
        &self,
        server: Server<EngineLog, M>,
        context: &RecoveryContext,
        mut ended: watch::Receiver<Option<RunEnd>>,
    ) -> Result<RunEnd, EngineError> {
        let (mut end, stop) = (Ok(RunEnd::Stopped), self.stop.clone());
        let moved = &self.options.server.moved;
        server.run_blocking(async {
            tokio::select! {
                () = stopped(stop) => {}
                () = removed(context, moved, &self.is_rejoining, self.status.subscribe()) => {
                    end = Err(EngineError::Removed);
                }
                Ok(reason) = ended.wait_for(Option::is_some) => end = Ok(reason.clone().unwrap_or(RunEnd::Stopped)),
            }
        })?;
        end
    }

    /// After a reset: asks the cluster, in the background, to remove this server and to add it again with its new log.
    fn rejoin(&self, context: RecoveryContext) {
        // The thread continues across runs, and there is only one.
        let (is_rejoining, span) = (self.is_rejoining.clone(), Span::current());
        if is_rejoining.swap(true, Ordering::Relaxed) {
            return;
        }
        let stop = self.stop.clone();
        std::thread::spawn(move || {
            let _span = span.entered();
            let Ok(Some(())) = run_unless_stopped(&stop, context.rejoin(|line| info!("{line}"))) else { return };
            match repair::rejoined(&context.dir) {
                Ok(()) => info!("member of the cluster again"),
                Err(error) => warn!(
                    "member of the cluster again, but this could not be stored and it will rejoin at the next start: {error}"
                ),
            }
            is_rejoining.store(false, Ordering::Relaxed);
        });
    }
}

/// Returns `None` if a reset was interrupted.
fn open_log(context: &RecoveryContext, waker: &Waker) -> Result<Option<BlockLog<FileDisk>>, OpenError> {
    let notify = waker.clone();
    let disk = FileDisk::open(&context.dir, move || notify.wake()).map_err(OpenError::Disk)?;
    // Checked while the directory is locked: another process may have been resetting it until now.
    if repair::is_reset_pending(&disk) {
        return Ok(None);
    }
    let Genesis { cluster, configuration } = context.genesis.clone();
    BlockLog::open_or_create(disk, cluster, configuration, draw_incarnation(), context.options).map(Some)
}

/// Logs damage. An error that the server cannot overcome is returned unchanged.
fn end_of_start(error: EngineError) -> Result<RunEnd, EngineError> {
    let cause = match &error {
        EngineError::Open(OpenError::Disk(DiskError::Exhausted { what })) => {
            return Ok(RunEnd::Exhausted(what.clone()));
        }
        EngineError::Open(OpenError::Storage(cause))
        | EngineError::Bind(BindError::Start(StartError::Storage(cause))) => cause,
        _ => return Err(error),
    };
    match cause {
        // The repair logs the details.
        StorageError::Damaged { place, .. } => {
            warn!("the files are damaged ({place}); repairing them");
            Ok(RunEnd::FilesDamaged(place.clone()))
        }
        StorageError::Exhausted { what } => Ok(RunEnd::Exhausted(what.clone())),
        _ => Err(error),
    }
}

/// Also ends the run if the server halts because of damaged files, a wrong state, or a lack of resources.
fn log_notices(end: EndSender, first_comparison: LogIndex, waiting: String) -> impl FnMut(Notice) + Send {
    let mut log = NoticeLog::default();
    move |notice| {
        log.push(&notice);
        let reason = match notice {
            Notice::Raft(RaftNotice::Halted(Fault::Storage(StorageError::Damaged { place, .. }))) => {
                RunEnd::FilesDamaged(place)
            }
            Notice::Raft(RaftNotice::Halted(Fault::Storage(StorageError::Exhausted { what }))) => {
                RunEnd::Exhausted(what)
            }
            Notice::Raft(RaftNotice::Halted(Fault::StateDiverged { index } | Fault::StateCorrupted { index })) => {
                RunEnd::StateDiverged { index, was_never_equal: index <= first_comparison }
            }
            Notice::Raft(RaftNotice::ClusterFound { is_member: false, .. }) => return info!("{waiting}"),
            _ => return,
        };
        end.send_replace(Some(reason));
    }
}

/// For example `blocks 1 to 70 in 2 segments, snapshot of block 60`.
fn contents(log: &BlockLog<FileDisk>) -> String {
    let (first, last, segments) = (log.first_index(), log.last_index(), log.segment_count());
    let blocks = match segments {
        _ if first > last => String::from("no blocks"),
        1 => format!("blocks {first} to {last} in 1 segment"),
        _ => format!("blocks {first} to {last} in {segments} segments"),
    };
    let snapshot = log.snapshot_meta().map(|meta| meta.last_included_index).unwrap_or_default();
    let snapshot = if snapshot > LogIndex(0) { format!(", snapshot of block {snapshot}") } else { String::new() };
    blocks + &snapshot
}

pub(super) fn runtime() -> std::io::Result<Runtime> {
    Builder::new_current_thread().enable_all().build()
}
