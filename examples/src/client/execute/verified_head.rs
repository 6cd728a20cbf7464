//! `verify` and `prove <key>`: they check the block chain without trusting the servers.

use raft_core::replica::Commands;
use raft_kv::literal::Literal;
use raft_kv::log::Block;
use raft_kv::proof::{ChainHead, Proof};
use raft_kv::store::KvCommand;
use raft_kv::users::Caller;
use raft_net_kv::{KvClient, VerifiedHead};
use serde_json::json;

use super::{CommandOutput, CommandResult, Exit, MISSING, hash};

pub(super) async fn verify(client: &mut KvClient) -> CommandResult {
    let VerifiedHead { server, head, since } = client.verify().await?;
    let comparison = match since {
        Some(since) => format!(
            "verified: no block up to {} has changed since this client last checked (head {})",
            since.height,
            since.id()
        ),
        None => {
            "nothing to compare with: this is the first head that this client has seen. Only client --head FILE keeps it"
                .into()
        }
    };
    let text = format!("server {server} has blocks up to {}, head {}\n{comparison}", head.height, head.id());
    let summary = |head: ChainHead| json!({"height": head.height.0, "head": head.id().to_string()});
    let id = head.id().to_string();
    let since = since.map(summary);
    let fields = json!({"height": head.height.0, "hash": hash(Some(head.hash)), "head": id, "since": since});
    Ok(CommandOutput::ok("verify", text, fields))
}

/// The proof shows that this block wrote the key, but not that no later block did.
pub(super) async fn prove(client: &mut KvClient, key: &Literal) -> CommandResult {
    let written = client.last_write(key.key().into()).await?;
    let Some(height) = written.value else {
        let error = format!("{MISSING}: there is no block to prove");
        return Ok(CommandOutput::error("prove", &error, Exit::Failed).with_origin(&written));
    };
    let proof = client.prove_block(height).await?;
    let head = proof.head;
    if !writes(&proof.block, &key.key()) {
        let error = format!("server {} sent block {height}, which does not write this key", written.server);
        return Ok(CommandOutput::error("prove", &error, Exit::Failed).with_origin(&written));
    }
    let proof = Proof::Block(proof);
    let text = serde_json::to_string_pretty(&proof).unwrap_or_default();
    let fields = json!({"height": height.0, "head": head.id().to_string(), "proof": proof});
    let note = format!(
        "prove: block {height} wrote this key. To check the proof: raftkv chain check FILE --head {}. It does not prove that no \
         later block wrote the key",
        head.id()
    );
    Ok(CommandOutput { note: Some(note), ..CommandOutput::ok("prove", text, fields) })
}

fn writes(block: &Block, canonical: &[u8]) -> bool {
    Commands::of(&block.payload).any(|command| match Caller::decode_command(command).map(|(_, command)| command) {
        Ok(KvCommand::Write { operation, .. } | KvCommand::Direct { operation }) => {
            operation.keys().any(|key| key.canonical == canonical)
        }
        _ => false,
    })
}
