//! Checks that each write is applied only once, although retries may put several copies of it into the log (invariant
//! 13 of the simulator).

use std::collections::HashMap;

use raft_core::machine::Position;
use raft_core::{LogIndex, NodeId};
use raft_kv::internals::KvReply;
use raft_typed::codec;
use raft_typed::internals::OperationId;
use serde::Deserialize;

#[derive(Debug, Default)]
pub(super) struct AppliedWrites {
    /// The random order of a hash map has no effect.
    first: HashMap<OperationId, RecordedWrite>,
}

#[derive(Debug)]
struct RecordedWrite {
    server: NodeId,
    position: CommandPosition,
    reply: Box<[u8]>,
}

/// The index of an entry and the number of a command in it.
type CommandPosition = (u64, u32);

/// The beginning of an encoded `KvCommand`, which is enough to recognize a write.
#[derive(Deserialize)]
enum CommandHead {
    OpenSession,
    Write { request: OperationId },
}

impl AppliedWrites {
    /// Records the reply of a server to a command, and checks it.
    ///
    /// A machine answers a repeated write with the stored reply, which contains the height of the block (the index of
    /// the entry) where the write was applied. Two different replies of success therefore prove that it was applied
    /// twice.
    pub(super) fn applied(
        &mut self,
        server: NodeId,
        at: &Position,
        command: &[u8],
        reply: &[u8],
    ) -> Result<(), String> {
        let mut rest = command;
        let Ok(CommandHead::Write { request }) = codec::decode_next(&mut rest) else {
            return Ok(());
        };
        let position = (at.index.0, at.number);
        if let Some(first) = self.first.get(&request) {
            if first.allows(position, reply) {
                return Ok(());
            }
            let copy = |at, server, reply| format!("at {} by server {server}: {}", describe(at), describe_reply(reply));
            let first = copy(first.position, first.server, &first.reply);
            let second = copy(position, server, reply);
            return Err(format!("{request} was applied {first}; and {second}"));
        }
        let Ok(KvReply::Done { height, .. }) = KvReply::decode(reply) else {
            return Ok(());
        };
        if height != at.index.0 {
            return Err(format!(
                "server {server} replied to {request} at {} as if it had been applied in block {height}",
                describe(position)
            ));
        }
        self.first.insert(request, RecordedWrite { server, position, reply: reply.into() });
        Ok(())
    }

    /// The servers will apply the later entries again, or others in their place.
    pub(super) fn forget_after(&mut self, index: LogIndex) {
        self.first.retain(|_, write| write.position.0 <= index.0);
    }

    /// Checks a successful reply that a client received.
    pub(super) fn check_reply(&self, request: &OperationId, reply: &[u8]) -> Result<(), String> {
        // Unit tests may run without reports of applied commands.
        if self.first.is_empty() {
            return Ok(());
        }
        match self.first.get(request) {
            Some(first) if *first.reply == *reply => Ok(()),
            Some(first) => Err(format!(
                "the client received for {request}: {}; but server {} applied it at {}: {}",
                describe_reply(reply),
                first.server,
                describe(first.position),
                describe_reply(&first.reply)
            )),
            None => {
                Err(format!("the client received for {request}: {}; but no server applied it", describe_reply(reply)))
            }
        }
    }
}

impl RecordedWrite {
    /// Whether a server may give this reply to a copy of the write at this position.
    fn allows(&self, position: CommandPosition, reply: &[u8]) -> bool {
        if *self.reply == *reply {
            return position >= self.position;
        }
        // Expired or stale: every copy may be refused, except the one that was applied.
        position != self.position && !matches!(KvReply::decode(reply), Ok(KvReply::Done { .. }))
    }
}

fn describe((index, number): CommandPosition) -> String {
    format!("entry {index}, command {number}")
}

fn describe_reply(reply: &[u8]) -> String {
    KvReply::decode(reply).map_or_else(|error| error.to_string(), |reply| reply.to_string())
}
