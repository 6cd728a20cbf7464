//! Keeps a new server from starting on etcd's volume.
//!
//! That happens when someone replaces the image of an etcd container and keeps its volume. We can't read etcd's files,
//! so the server would report a healthy store that has none of the keys or users.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// Fails if the server has no data in `server_dir`, and etcd has data in `data_dir` or one level below. This only reads
/// directories, so a repeated start is refused too.
pub(super) fn check(data_dir: &Path, server_dir: &Path) -> Result<(), String> {
    if !is_new(server_dir) {
        return Ok(());
    }
    let children = fs::read_dir(data_dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let Some(found) = etcd_files_in(data_dir).or_else(|| children.filter_map(|dir| etcd_files_in(&dir)).min()) else {
        return Ok(());
    };
    let found = found.display();
    Err(format!(
        "{found} looks like etcd's data, which raftkv can't read, so this server would start without its keys and \
         users. To migrate, run `etcdctl snapshot save FILE` against etcd, and import that file with --restore FILE \
         (see docs/store/migration.md). To start empty or to join a cluster, move {found} out of {}, or use another \
         --data-dir",
        data_dir.display()
    ))
}

/// Whether the server has no data yet. Damaged files count as data, because the server can repair them.
pub(super) fn is_new(server_dir: &Path) -> bool {
    let is_data = |name: &str| DATA_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
    match fs::read_dir(server_dir) {
        Ok(entries) => !entries.flatten().any(|entry| is_data(&entry.file_name().to_string_lossy())),
        // The server reports any other error when it opens the directory.
        Err(error) => error.kind() == ErrorKind::NotFound,
    }
}

/// Returns the directory with etcd's files, if `dir` is etcd's data directory.
fn etcd_files_in(dir: &Path) -> Option<PathBuf> {
    let member = dir.join("member");
    match fs::metadata(member.join("wal")) {
        Ok(_) => Some(member),
        // etcd creates its directories with mode 0700, and often runs as another user. Going by the names lets us
        // refuse before we advise a `chown` of its files. Other unreadable directories, like `lost+found`, don't count.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            let is_named_after_etcd = dir.extension().is_some_and(|extension| extension == "etcd");
            if member.is_dir() {
                Some(member)
            } else if is_named_after_etcd {
                Some(dir.into())
            } else {
                None
            }
        }
        Err(_) => None,
    }
}

/// The names of the log, the snapshots, the seal, and the files from before a reset (`docs/internals/format.md`).
const DATA_PREFIXES: [&str; 4] = ["segment-", "snapshot-", "seal", "aside-"];
