//! The command `backup`.

use std::io::{IsTerminal as _, stdout};
use std::path::Path;

use raft_net_kv::KvClient;
use raft_net_tcp::{BackupError, BackupInfo, ClientError};
use serde_json::json;

use super::{CommandOutput, CommandResult, CommandSource, Console, Exit, hosts};
use crate::common::system;

pub(super) async fn run(client: &mut KvClient, path: &str, console: Console) -> CommandResult {
    // In a script, the results of other commands would be mixed with the backup.
    if path == "-" && (console.source != CommandSource::Arguments || stdout().is_terminal()) {
        let error = "- needs a pipe or a file of its own, as in: umask 077; raftkv client backup - | gzip > backup.gz";
        return Ok(CommandOutput::error("backup", error, Exit::Usage));
    }
    // The error for an existing file needs no server.
    let is_taken = path != "-" && Path::new(path).exists();
    if console.covers_hosts && !is_taken && client.cluster().operator().has_hosts().await? {
        Ok(hosts::backup(client, path).await)
    } else if path == "-" {
        to_output(client).await
    } else {
        report(client.cluster().backup(Path::new(path)).await, path)
    }
}

/// Writes the backup to standard output. Unlike other commands, this fails if the reader closes the pipe.
async fn to_output(client: &mut KvClient) -> CommandResult {
    let copy = async {
        // `Stdout` would report success for a descriptor that is not open for writing.
        let output = system::stdout_file()?;
        client.cluster().backup_to(output).await
    };
    report(copy.await, "standard output")
}

fn report(result: Result<BackupInfo, BackupError>, target: &str) -> CommandResult {
    match result {
        Ok(info) => Ok(saved(&info, target)),
        Err(BackupError::MayBeOld(info)) => {
            let warning = "this backup may be old, because there is no leader or a panic blocks the server: later blocks may exist";
            Ok(CommandOutput { exit: Exit::Degraded, ..saved(&info, target).with_hint(warning) })
        }
        Err(BackupError::Request(ref cause)) if let Some(error) = cause.downcast_ref::<ClientError>() => {
            Err(error.clone().into())
        }
        Err(error) => Ok(CommandOutput::error("backup", &format!("{target}: {error}"), Exit::Failed)),
    }
}

fn saved(BackupInfo { last, may_be_old, .. }: &BackupInfo, target: &str) -> CommandOutput {
    let text = format!("saved all data up to block {last} in {target}");
    CommandOutput::ok("backup", text, json!({"height": last.0, "may_be_old": may_be_old}))
}
