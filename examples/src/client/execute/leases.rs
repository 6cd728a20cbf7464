//! The command `lease`.

use std::time::Duration;

use humantime::format_duration;
use raft_kv::store::{Lease, StoreStatus};
use raft_net_kv::KvClient;
use serde_json::{Value as Json, json};

use super::keys::acknowledged;
use super::{CommandOutput, CommandResult, merged};
use crate::client::command::LeaseCommand;
use crate::common::block_text::canonical_text;

pub(super) async fn lease(client: &mut KvClient, command: LeaseCommand) -> CommandResult {
    Ok(match command {
        LeaseCommand::Grant(ttl) => {
            let answer = client.grant_lease(ttl).await?;
            acknowledged("lease", &answer.value.id.to_string(), &answer, json!({}))
        }
        LeaseCommand::Renew(id) => acknowledged("lease", "success", &client.renew_lease(id).await?, json!({})),
        LeaseCommand::Revoke(id) => acknowledged("lease", "success", &client.revoke_lease(id).await?, json!({})),
        LeaseCommand::Show(id) => {
            let (lease, keys) = client.lease(id).await?;
            let (mut text, fields) = describe(lease, &client.store_status().await?.value);
            let keys: Vec<String> = keys.iter().map(canonical_text).collect();
            text.extend(keys.iter().map(|key| format!("\n  {key}")));
            CommandOutput::ok("lease", text, merged(fields, json!({"keys": keys})))
        }
        LeaseCommand::List => {
            let leases = client.leases().await?;
            let status = client.store_status().await?.value;
            let (lines, result): (Vec<String>, Vec<Json>) = leases.iter().map(|it| describe(*it, &status)).unzip();
            let note = lines.is_empty().then(|| "lease: there are no leases".into());
            CommandOutput { note, ..CommandOutput::ok("lease", lines.join("\n"), json!({"result": result})) }
        }
    })
}

fn describe(Lease { id, ttl, deadline, .. }: Lease, status: &StoreStatus) -> (String, Json) {
    let remaining = status.remaining(deadline, status.unix).min(ttl);
    let seconds = format_duration(Duration::from_secs(remaining.as_secs()));
    let fields = json!({"lease": id.to_string(), "ttl": ttl.as_secs_f64(), "remaining": remaining.as_secs_f64()});
    (format!("{id}: about {seconds} of {} remain", format_duration(ttl)), fields)
}
