//! The name of the cluster in `init`, and in the error about another cluster.

use raft_net_kv::KvClient;

use super::execute::{CommandOutput, Exit};
use crate::cli::origins::Origins;
use crate::common::cluster_name::check_new;

/// Fails if `init` would create a cluster with a name that a new one can't have.
pub(super) async fn check_init(client: &mut KvClient, name: &str) -> Result<(), String> {
    let Err(error) = check_new(name) else { return Ok(()) };
    // It's safe to repeat `init`, whatever the name of the cluster is.
    let statuses = client.cluster().statuses().await;
    if statuses.iter().flat_map(|(_, status)| status).any(|status| status.persisted_index.0 > 0) {
        return Ok(());
    }
    Err(format!("{error}. Empty servers that were started with this name also need new directories"))
}

/// Adds this client's name for the cluster if a server has refused it. The library's error doesn't have the name.
pub(super) fn with_name_hint(output: CommandOutput, name: &str, origins: &Origins) -> CommandOutput {
    let has_refusal = |text: &str| text.contains("belongs to another cluster");
    if output.exit == Exit::Ok || !(has_refusal(&output.text) || output.note.as_deref().is_some_and(has_refusal)) {
        return output;
    }
    output.with_hint(&origins.annotate(&format!("this client's --cluster is {name:?}")))
}
