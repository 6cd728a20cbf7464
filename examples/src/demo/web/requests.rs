//! The puts and gets of the page, with their answers in the format of `controls.js`.

use std::time::Instant;

use raft_kv::literal::Literal;
use raft_kv::store::Expiry;
use raft_net_kv::{KvClient, KvError};
use raft_net_tcp::{ClientError, ClientResponse};
use serde::Serialize;
use serde_json::{Value, json};

use super::excerpt::excerpt;
use crate::common::block_text;

/// Why an action has failed, in words for someone who has only the page.
#[derive(Serialize)]
pub(super) struct ActionError {
    error: String,
    /// Whether the cause is gone once the cluster has a leader again.
    unavailable: bool,
    /// Whether a write may have taken effect.
    unknown: bool,
}

impl ActionError {
    /// The error for an action that is too large to be read.
    pub(super) fn too_large() -> Self {
        String::from("the request is too large: the limit is 64 KiB for a key, and 1.5 MiB for a value").into()
    }
}

impl From<String> for ActionError {
    fn from(error: String) -> Self {
        Self { error, unavailable: false, unknown: false }
    }
}

/// Replaces the messages whose advice is for the command line.
impl From<KvError> for ActionError {
    fn from(error: KvError) -> Self {
        let unknown = error.is_unknown();
        match error {
            KvError::Client(ClientError::NoLeader | ClientError::Timeout { .. } | ClientError::Unreachable { .. }) => {
                let outcome = if unknown { "The write may still take effect" } else { "Nothing was changed" };
                let advice =
                    "A majority of the servers must be running and connected: press Repair, or wait for an election";
                Self { error: format!("No leader answered in time. {outcome}. {advice}."), unavailable: true, unknown }
            }
            KvError::Client(ClientError::Denied { .. }) => {
                String::from("the cluster has authentication enabled, and this page cannot log in").into()
            }
            error => Self { error: error.to_string(), unavailable: false, unknown },
        }
    }
}

/// Parses a field of the form.
pub(super) fn literal(field: &str, text: &str) -> Result<Literal, String> {
    Literal::parse(text).map_err(|error| format!("the {field} is not a Python literal: {}", error.kind))
}

pub(super) async fn get(client: &mut KvClient, key: &Literal) -> Result<Value, ActionError> {
    let value = client.get(key.key()).await?.value;
    Ok(json!({ "value": value.map(|value| excerpt(&block_text::literal(&value.0))) }))
}

pub(super) async fn put(client: &mut KvClient, key: &Literal, value: &Literal) -> Result<Value, ActionError> {
    let start = Instant::now();
    let block = write(client, key, value).await?.index.0;
    Ok(json!({ "block": block, "ms": start.elapsed().as_secs_f64() * 1000.0 }))
}

/// Like [`put`], but returns the leader's response.
pub(super) async fn write(
    client: &mut KvClient,
    key: &Literal,
    value: &Literal,
) -> Result<ClientResponse<u64>, KvError> {
    client.put_with(key, value, Expiry::Never).await
}
