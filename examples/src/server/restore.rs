//! `server <id> --restore <file>`: creates the files of a server from a backup, or from a snapshot of etcd.

use std::fs::File;
use std::path::Path;
use std::time::{Duration, Instant};

use raft_core::NodeId;
use raft_kv::KvMachine;
use raft_kv::internals::ImportError;
use raft_kv::store::StoreStatus;
use raft_net_tcp::{BackupError, Options, Raw};
use raft_typed::session::{SessionLimits, Sessions};

use super::{ADD_OTHERS, KvStore, ServerArgs, explain};
use crate::common::cluster_name;
use crate::common::terminal::print_line;
use crate::common::values::check_not_pipe;

pub(super) async fn run(
    args: &ServerArgs,
    options: Options,
    path: &Path,
    assume_stopped: &[NodeId],
) -> Result<(), String> {
    let context = format!("--restore {}", path.display());
    let explained = |error| match error {
        BackupError::Server(error) => format!("--restore: {}", explain(args, &error)),
        error => format!("{context}: {error}"),
    };
    let dir = std::path::absolute(&options.files.dir).map_err(|error| format!("--data-dir: {error}"))?;
    // A service has another working directory than this shell, so it would start without the data.
    if args.config.is_some() && args.data_dir.is_relative() {
        let guess = dir.display();
        return Err(format!(
            "--restore would write to {guess}: set data-dir to the absolute path that the server uses"
        ));
    }
    check_not_pipe(path).map_err(|error| format!("--restore: {error}"))?;
    options.check_restore().map_err(explained)?;
    let restored = match read_etcd_snapshot(path, options.raft.limits.max_state_bytes) {
        Ok(machine) => {
            // A backup, in contrast, may have to keep the name that its cluster's clients use.
            cluster_name::check_new(&args.shared.cluster)?;
            let StoreStatus { keys, revision, .. } = machine.status();
            print_line(&format!("the checksum is correct; writing {keys} keys"));
            let imported = options.import(Raw(Sessions::new(machine, SessionLimits::default())), assume_stopped).await;
            imported.map(|()| format!("revision {revision} of etcd"))
        }
        Err(ImportError::OtherFormat) => {
            options.restore(path, KvStore::default(), assume_stopped).await.map(|last| format!("block {last}"))
        }
        Err(error @ ImportError::AboveQuota { .. }) => return Err(format!("{context}: {error} (--quota-mib)")),
        Err(error) => return Err(format!("{context}: {error}")),
    };
    let last = restored.map_err(explained)?;
    print_line(&format!("server {} has all data up to {last}, in {}", args.id, dir.display()));
    print_line(&format!("Start it again without --restore. {ADD_OTHERS}"));
    Ok(())
}

/// Shows the progress in lines, because a restore often runs without a terminal.
fn read_etcd_snapshot(path: &Path, quota: Option<u64>) -> Result<KvMachine, ImportError> {
    let mut next_line = Instant::now();
    KvMachine::from_etcd_snapshot(File::open(path)?, quota, rand::random(), |percent| {
        if percent == 100 || Instant::now() >= next_line {
            print_line(&format!("reading the snapshot of etcd: {percent} %"));
            next_line = Instant::now() + Duration::from_secs(1);
        }
    })
}
