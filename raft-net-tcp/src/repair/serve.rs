//! Serves the intact blocks of a damaged log to servers that repair theirs.
//!
//! If each server has other damage, none of them can start, but each block still has intact copies (fault D14).

use std::cell::OnceCell;
use std::convert::Infallible;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use raft_core::{LogIndex, StorageError};
use raft_kv::inspect::Inspection;
use raft_kv::repair::intact_blocks;
use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::{RETRY_PAUSE, RecoveryContext};
use crate::codec;
use crate::connecting::ACCEPT_PAUSE;
use crate::frame::{CLIENT_FRAME_BYTES_MAX, FrameKind, FrameReader, HANDSHAKE_FRAME_BYTES_MAX};
use crate::handshake::{self, HandshakeError, HandshakePolicy, HandshakeRefusal, PeerIdentity};
use crate::hub::BLOCKS_RESPONSE_BYTES;
use crate::protocol::{ClientRequest, FetchedBlocks, RequestBody, Response, ResponseBody};
use crate::tls;

/// The blocks are read at the first request.
type IntactBlocks = Arc<Mutex<OnceCell<Option<Inspection>>>>;

impl RecoveryContext {
    /// Runs until it is dropped.
    pub(super) async fn serve_blocks(&self) -> Infallible {
        let listener = loop {
            match TcpListener::bind(self.listen).await {
                Ok(listener) => break listener,
                Err(_) => sleep(RETRY_PAUSE).await,
            }
        };
        let blocks = IntactBlocks::default();
        let mut connections = JoinSet::new();
        loop {
            match listener.accept().await {
                Ok((socket, _)) => drop(connections.spawn(serve(self.clone(), socket, blocks.clone()))),
                Err(_) => sleep(ACCEPT_PAUSE).await,
            }
            while connections.try_join_next().is_some() {}
        }
    }
}

/// An error closes the connection. The other server then tries again.
async fn serve(context: RecoveryContext, socket: TcpStream, blocks: IntactBlocks) -> Result<(), HandshakeError> {
    let policy = HandshakePolicy { cluster: context.genesis.cluster.0, this: context.id };
    let mut frames = FrameReader::new(HANDSHAKE_FRAME_BYTES_MAX);
    let identified = timeout(RETRY_PAUSE, async {
        let (mut socket, owner) = tls::accept(context.tls.as_ref(), socket).await?;
        let hello = handshake::receive_hello(&mut socket, &mut frames).await?;
        Ok((socket, owner, hello))
    });
    let (mut socket, owner, hello) = identified.await.unwrap_or(Err(HandshakeError::Deadline))?;
    // Clients and the Raft protocol need a server that runs.
    match policy.admit(&hello, owner, |_| true) {
        Ok(PeerIdentity::Admin(_)) => {}
        Ok(PeerIdentity::Server(_)) => return handshake::refuse(&mut socket, HandshakeRefusal::Repairing).await,
        Ok(PeerIdentity::Client { .. }) | Err(_) => return Ok(()),
    }
    handshake::send(&mut socket, FrameKind::Hello, &hello.response(policy.this, context.history)).await?;
    frames.set_cap(CLIENT_FRAME_BYTES_MAX);
    loop {
        while let Some(frame) = frames.next_frame()? {
            if frame.kind != FrameKind::Request {
                continue;
            }
            let Ok(ClientRequest { number, body: RequestBody::Blocks { first, last } }) = codec::decode(frame.body)
            else {
                return Ok(());
            };
            let body = ResponseBody::Blocks(read(&context.dir, &blocks, first, last));
            handshake::send(&mut socket, FrameKind::Response, &Response { number, body }).await?;
        }
        if socket.read_buf(frames.read_buffer()).await? == 0 {
            return Ok(());
        }
    }
}

fn read(dir: &Path, blocks: &IntactBlocks, first: LogIndex, last: LogIndex) -> FetchedBlocks {
    // No code panics while it holds this lock.
    let blocks = blocks.lock().unwrap_or_else(PoisonError::into_inner);
    let Some(blocks) = blocks.get_or_init(|| intact_blocks(dir).ok()) else { return FetchedBlocks::Unable };
    let (mut entries, mut bytes) = (Vec::new(), 0_usize);
    for height in first.0..=last.0 {
        let entry = match blocks.block(LogIndex(height)) {
            Ok(Some(block)) => block.entry(),
            Ok(None) | Err(StorageError::Damaged { .. }) => None,
            Err(_) => return FetchedBlocks::Unable,
        };
        let Some(entry) = entry else { break };
        bytes = bytes.saturating_add(entry.cost());
        entries.push(entry);
        if bytes >= BLOCKS_RESPONSE_BYTES {
            break;
        }
    }
    match entries.is_empty() {
        // Perhaps another server has the block.
        true => FetchedBlocks::Behind { last: first.prev() },
        // This server does not know which blocks are committed.
        false => FetchedBlocks::Held { entries, previous: None, commit_index: LogIndex(0) },
    }
}
