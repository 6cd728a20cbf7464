//! `chain verify FILE`: checks a backup or a snapshot of etcd without a cluster, and summarizes its data.

use std::fs::File;
use std::path::Path;

use raft_core::error::{RestoreError, UnreadableEntry};
use raft_kv::KvMachine;
use raft_kv::store::{DataSummary, ImportError};
use raft_net_tcp::{BackupError, BackupInfo};
use raft_typed::session::Sessions;
use serde_json::{Value as Json, json};

use super::{ChainError, ChainOutputFormat};
use crate::client::execute::merged;
use crate::common::terminal::{print_line, progress_bar};

/// The description of an intact file, in both formats.
struct Report {
    lines: Vec<String>,
    json: Json,
}

pub(super) fn verify(path: &Path, output: ChainOutputFormat) -> Result<(), ChainError> {
    let result = match read_etcd_snapshot(path) {
        Ok(machine) => {
            let report = Report { lines: vec!["a snapshot of etcd".into()], json: json!({ "kind": "etcd" }) };
            Ok(report.with_data(machine.summary()))
        }
        Err(ImportError::OtherFormat) => read_backup(path).map_err(|error| match error {
            BackupError::Io(_) | BackupError::Format { .. } => ChainError::Unusable(about(path, error)),
            _ => ChainError::Invalid(about(path, error)),
        }),
        Err(error @ ImportError::Io(_)) => Err(ChainError::Unusable(about(path, error))),
        Err(error) => Err(ChainError::Invalid(about(path, error))),
    };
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
    let mut report = Report {
        lines: vec![format!("a backup of group {group}, up to block {last}")],
        json: json!({ "kind": "backup", "group": group.0, "height": last.0, "may_be_old": may_be_old }),
    };
    if may_be_old {
        report.lines.push("it was made without a leader, so it may lack acknowledged writes".into());
    }
    match BackupInfo::replay(path, Sessions::<KvMachine>::default()) {
        Ok(store) => Ok(report.with_data(store.machine().summary())),
        Err(
            BackupError::OtherMachine(RestoreError { what }) | BackupError::OtherCommands(UnreadableEntry { what, .. }),
        ) => {
            report.lines.push(format!("this store cannot read its data, so they were not checked ({what})"));
            Ok(Report { json: merged(report.json, json!({ "data_checked": false, "reason": what })), ..report })
        }
        Err(error) => Err(error),
    }
}

impl Report {
    fn with_data(mut self, data: DataSummary) -> Self {
        self.lines.push(data.to_string());
        Self { json: merged(merged(self.json, json!({ "data_checked": true })), json!(data)), ..self }
    }
}

fn about(path: &Path, text: impl std::fmt::Display) -> String {
    format!("{}: {text}", path.display())
}

const INTACT: &str = "\nno damage: the file is complete, and its checksums are correct";
