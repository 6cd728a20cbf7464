//! The sessions of remote clients.

use raft_runtime::{Raft, TestCluster};
use raft_typed::internals::{OperationId, SessionCommand, SessionReply, session_id};
use raft_typed::{codec, encode};

use crate::support::{Command, Journal};

#[tokio::test(start_paused = true)]
async fn a_new_cluster_keeps_65536_sessions_across_a_snapshot_and_then_expires_the_oldest() {
    let mut cluster = TestCluster::start(1, Journal::default).await;
    open_sessions(&cluster.server(1), 65_536).await;
    cluster.server(1).snapshot().await.unwrap();
    let raft = cluster.restart(1).await;
    assert!(matches!(write_in_session(&raft, 1, &Command::Push(7)).await, SessionReply::Done { .. }));

    open_sessions(&raft, 1).await;
    assert_eq!(write_in_session(&raft, 2, &Command::Push(8)).await, SessionReply::SessionExpired);
    assert!(matches!(write_in_session(&raft, 3, &Command::Push(9)).await, SessionReply::Done { .. }));
}

pub(crate) async fn open_sessions<A>(raft: &Raft<A>, count: usize) {
    let command = SessionCommand::<()>::OpenSession { client: 1, nonce: 0 }.encode();
    let writes: Vec<_> = (0..count).map(|_| raft.inbox().write(command.clone())).collect();
    for write in writes {
        write.await.unwrap();
    }
}

/// Sends the first write of the session that was opened as number `opened`.
pub(crate) async fn write_in_session<A>(
    raft: &Raft<A>,
    opened: u64,
    command: &impl serde::Serialize,
) -> SessionReply<()> {
    let request = OperationId { client: 1, session: session_id(opened, 0), number: 1 };
    let head = SessionCommand::Write { request, acknowledged: 0, operation: () }.encode();
    let (_, reply) = raft.inbox().write([head, encode(command).unwrap()].concat()).await.unwrap();
    codec::decode_next(&mut &reply[..]).unwrap()
}
