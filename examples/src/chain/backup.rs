//! Reads a backup or a snapshot of etcd without a cluster. `chain verify FILE` summarizes its data.

use std::fs::File;
use std::path::Path;

use raft_core::error::{RestoreError, UnreadableEntry};
use raft_kv::KvMachine;
use raft_kv::internals::ImportError;
use raft_net_tcp::{BackupError, BackupInfo};
use raft_typed::session::Sessions;
use serde_json::{Value as Json, json};

use super::{ChainError, ChainOutputFormat, print_note};
use crate::client::execute::merged;
use crate::common::terminal::{print_line, progress_bar};

/// The description of an intact file, in both formats, and its data.
struct Report {
    lines: Vec<String>,
    json: Json,
    /// The error is the reason why this store cannot read the data.
    data: Result<KvMachine, String>,
}

pub(super) fn verify(path: &Path, output: ChainOutputFormat) -> Result<(), ChainError> {
    let result = read(path).map(Report::with_summary);
    match (&result, output) {
        (Ok(report), ChainOutputFormat::Text) => print_line(&about(path, report.lines.join("\n") + INTACT)),
        (Ok(report), ChainOutputFormat::Json) => {
            print_line(&merged(json!({ "sound": true }), report.json.clone()).to_string())
        }
        (Err(ChainError::Invalid(_)), ChainOutputFormat::Json) => print_line(&json!({ "sound": false }).to_string()),
        (Err(_), _) => false,
    };
    result.map(drop)
}

/// Returns the data of an intact file, and describes it on standard error.
pub(super) fn load(path: &Path) -> Result<KvMachine, ChainError> {
    let Report { lines, data, .. } = read(path)?;
    print_note(&about(path, lines.join("; ")));
    data.map_err(|what| {
        ChainError::Unusable(format!("this store cannot read its data ({what}): use the program that wrote them"))
    })
}

fn read(path: &Path) -> Result<Report, ChainError> {
    match read_etcd_snapshot(path) {
        Ok(machine) => {
            Ok(Report { lines: vec!["a snapshot of etcd".into()], json: json!({ "kind": "etcd" }), data: Ok(machine) })
        }
        Err(ImportError::OtherFormat) => read_backup(path).map_err(|error| match error {
            BackupError::Io(_) | BackupError::Format { .. } => ChainError::Unusable(about(path, error)),
            _ => ChainError::Invalid(about(path, error)),
        }),
        Err(error @ ImportError::Io(_)) => Err(ChainError::Unusable(about(path, error))),
        Err(error) => Err(ChainError::Invalid(about(path, error))),
    }
}

fn read_etcd_snapshot(path: &Path) -> Result<KvMachine, ImportError> {
    let file = File::open(path)?;
    let bar = progress_bar("{wide_bar} {percent} %, {eta} left", 100);
    // No server gets this state, so the nonce for its tokens does not matter.
    let machine = KvMachine::from_etcd_snapshot(file, None, [0; 16], |percent| bar.set_position(percent));
    bar.finish_and_clear();
    machine
}

fn read_backup(path: &Path) -> Result<Report, BackupError> {
    let BackupInfo { group, last, may_be_old, .. } = BackupInfo::verify(path)?;
    let mut lines = vec![format!("a backup of group {group}, up to block {last}")];
    if may_be_old {
        lines.push("it was made without a leader, so it may lack acknowledged writes".into());
    }
    let json = json!({ "kind": "backup", "group": group.0, "height": last.0, "may_be_old": may_be_old });
    let data = match BackupInfo::replay(path, Sessions::<KvMachine>::default()) {
        Ok(store) => Ok(store.machine().clone()),
        Err(
            BackupError::OtherMachine(RestoreError { what, .. })
            | BackupError::OtherCommands(UnreadableEntry { what, .. }),
        ) => Err(what),
        Err(error) => return Err(error),
    };
    Ok(Report { lines, json, data })
}

impl Report {
    fn with_summary(mut self) -> Self {
        let fields = match self.data.as_ref().map(KvMachine::summary) {
            Ok(summary) => {
                self.lines.push(summary.to_string());
                merged(json!({ "data_checked": true }), json!(summary))
            }
            Err(what) => {
                self.lines.push(format!("this store cannot read its data, so they were not checked ({what})"));
                json!({ "data_checked": false, "reason": what })
            }
        };
        Self { json: merged(self.json, fields), ..self }
    }
}

fn about(path: &Path, text: impl std::fmt::Display) -> String {
    format!("{}: {text}", path.display())
}

const INTACT: &str = "\nno damage: the file is complete, and its checksums are correct";
