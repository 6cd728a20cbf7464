//! A backup is verified before anything depends on it.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};

use raft_core::error::{DecodeError, RestoreError};
use raft_core::machine::{CommandNeeds, FrozenState, Position, SnapshotReader};
use raft_core::{Bytes, Digest, StateMachine};
use raft_net_tcp::{BackupError, Options, Raw};

use crate::support::{Cluster, ProgramOutput, run_program, wait_until};

/// Leaves the cluster stopped, without files.
fn back_up(cluster: &mut Cluster) -> PathBuf {
    let path = cluster.dir.path().join("backup");
    cluster.client(1, &["backup", path.to_str().unwrap()]).ok();
    cluster.kill(1);
    cluster.delete_files(1);
    path
}

fn restore_into(cluster: &Cluster, backup: &Path, machine: OtherMachine) -> Result<raft_core::LogIndex, BackupError> {
    let options = Options::new(1, [(1, "127.0.0.1:1")], cluster.server_dir(1));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(options.restore(backup, Raw(machine), &[]))
}

fn restore(cluster: &Cluster, backup: &Path) -> ProgramOutput {
    run_program(cluster.server_command(1).arg("--restore").arg(backup), "")
}

fn names(dir: &Path) -> Vec<String> {
    fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}

#[test]
fn d16_a_backup_without_its_last_blocks_is_not_restored() {
    let mut cluster = Cluster::start(1);
    let script: String = (0..20).map(|key| format!("put {key} '{}'\n", "x".repeat(100_000))).collect();
    cluster.script(1, &[], &script).code(0);
    let backup = back_up(&mut cluster);
    let bytes = fs::read(&backup).unwrap();
    let mut rest = &bytes[..];
    let next_frame = || rest.split_off(..8 + u32::from_le_bytes(*rest.first_chunk()?) as usize);
    let frames: Vec<&[u8]> = std::iter::from_fn(next_frame).collect();
    fs::write(&backup, [frames[0], frames[1], frames[frames.len() - 1]].concat()).unwrap();
    restore(&cluster, &backup).code(1).logs("not a complete backup: its last block is");
    assert!(!cluster.server_dir(1).exists());
}

#[test]
fn d16_a_backup_is_restored_into_an_empty_directory() {
    let mut cluster = Cluster::storing(1, "1", "42");
    let backup = back_up(&mut cluster);
    assert_eq!(fs::metadata(&backup).unwrap().permissions().mode() & 0o777, 0o600);
    let volume = cluster.dir.path().join("volume");
    fs::create_dir_all(volume.join("lost+found")).unwrap();
    fs::write(volume.join("LOCK"), "").unwrap();
    symlink(&volume, cluster.server_dir(1)).unwrap();
    restore(&cluster, &backup).code(0);
    assert!(names(&volume).iter().any(|name| name.starts_with("segment-")));

    // As if the restore had been killed just before its end.
    fs::write(volume.join("restoring"), "").unwrap();
    run_program(&mut cluster.server_command(1), "").code(1).logs("restore the backup again");
    restore(&cluster, &backup).code(0);
    cluster.start_server(1);
    assert_eq!(cluster.client(1, &["get", "1"]).ok()["result"], "42");
}

#[test]
fn d16_a_failed_backup_leaves_no_file_and_keeps_the_old_one() {
    let cluster = Cluster::new(1);
    let [old, new] = ["old", "new"].map(|name| cluster.dir.path().join(name).display().to_string());
    fs::write(&old, "monday").unwrap();
    cluster.client(1, &["backup", &old]).code(1).prints("already exists");
    cluster.client(1, &["--timeout=100ms", "backup", &new]).code(3);
    assert_eq!(names(cluster.dir.path()), ["old"]);
    assert_eq!(fs::read_to_string(&old).unwrap(), "monday");
}

#[derive(Clone)]
struct OtherMachine {
    accepts_snapshots: bool,
}

impl StateMachine for OtherMachine {
    fn apply(&mut self, _: &Position, _: &[u8]) -> Bytes {
        Bytes::new()
    }

    fn check_command(_: &[u8]) -> Result<CommandNeeds, DecodeError> {
        Err(DecodeError { what: "another format".into() })
    }

    fn query(&self, _: &[u8]) -> Bytes {
        Bytes::new()
    }

    fn snapshot(&self) -> FrozenState {
        FrozenState::stream(|_| Ok(()))
    }

    fn restore(&mut self, _: &mut SnapshotReader<'_>) -> Result<(), RestoreError> {
        if self.accepts_snapshots { Ok(()) } else { Err(RestoreError { what: "another format".into() }) }
    }

    fn digest(&self) -> Digest {
        Digest([0; 32])
    }
}

#[test]
fn d16_a_snapshot_that_the_state_machine_cannot_restore_creates_no_files() {
    let mut cluster = Cluster::storing(1, "1", "42");
    cluster.client(1, &["snapshot"]).ok();
    wait_until("a snapshot", || names(&cluster.server_dir(1)).iter().any(|name| name.starts_with("snapshot-")));
    let backup = back_up(&mut cluster);
    for accepts_snapshots in [false, true] {
        let result = restore_into(&cluster, &backup, OtherMachine { accepts_snapshots });
        assert!(matches!(result, Err(BackupError::OtherMachine(_))), "{result:?}");
        assert!(!cluster.server_dir(1).exists());
    }
    restore(&cluster, &backup).code(0);
    cluster.start_server(1);
    assert_eq!(cluster.client(1, &["get", "1"]).ok()["result"], "42");
}

#[test]
fn d16_a_command_that_the_state_machine_cannot_decode_creates_no_files() {
    let mut cluster = Cluster::storing(1, "1", "42");
    let backup = back_up(&mut cluster);
    let result = restore_into(&cluster, &backup, OtherMachine { accepts_snapshots: true });
    assert!(matches!(result, Err(BackupError::OtherCommands(_))), "{result:?}");
    assert!(!cluster.server_dir(1).exists());
}
