//! The commands `auth`, `user` and `role`.

use raft_kv::users::UserReply;
use raft_net_kv::KvClient;
use serde_json::json;

use super::keys::acknowledged;
use super::{CommandOutput, CommandResult};
use crate::client::command::UserCommand;
use crate::common::escape::name_text;

pub(super) async fn run(client: &mut KvClient, name: &str, command: &UserCommand) -> CommandResult {
    let line = |text: &str| CommandOutput::ok(name, text.into(), json!({"result": text}));
    let lines = |lines: Vec<String>| CommandOutput::ok(name, lines.join("\n"), json!({"result": lines}));
    Ok(match command {
        UserCommand::LogIn(user, password) => {
            client.log_in(user, password.as_bytes()).await.map(|_| line("success"))?
        }
        UserCommand::Change(change) => {
            acknowledged(name, "success", &client.change_users(change.clone()).await?, json!({}))
        }
        UserCommand::Query(query) => match client.users(query.clone()).await?.value {
            UserReply::Status { is_enabled, .. } => line(if is_enabled { "enabled" } else { "disabled" }),
            UserReply::Names(names) => {
                let text = names.iter().map(|name| name_text(name)).collect::<Vec<_>>().join("\n");
                CommandOutput { text, ..lines(names) }
            }
            UserReply::Permissions(permissions) => lines(permissions.iter().map(ToString::to_string).collect()),
        },
    })
}
