//! Servers with a block log in real files, and clients that verify the chain of blocks.

use std::time::Duration;

use bytes::Bytes;
use raft_core::{LogIndex, NodeId};
use raft_kv::log::LogOptions;
use raft_kv::proof::NoProof;
use raft_kv::store::KvCommand;
use raft_net_kv::internals::{ProofRequest, ProofResponse};
use raft_net_kv::{KvClient, KvError, RewrittenChain, VerifiedHead, VerifyError};
use raft_net_tcp::Link;
use raft_net_tcp::internals::protocol::{RequestBody, ResponseBody};
use raft_typed::codec;

use crate::cluster::{Cluster, PATIENCE, key, send, value, wait_for, within};

fn start() -> (tempfile::TempDir, Cluster) {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::with_files(dir.path(), LogOptions::default(), |_| {});
    (dir, cluster)
}

async fn put(client: &mut KvClient, count: u32) -> u64 {
    let mut last = 0;
    for n in 0..count {
        last = client.put(key("k"), value(&n.to_string())).await.unwrap().index.0;
    }
    last
}

fn verify_error<T: std::fmt::Debug>(result: Result<T, KvError>) -> VerifyError {
    match result {
        Err(KvError::Verify(error)) => error,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn acknowledged_writes_survive_a_restart_of_all_servers() {
    let (_dir, mut cluster) = start();
    let mut client = cluster.client(7001);
    let put = client.put(key("k"), value("v")).await.unwrap();
    assert!(put.hash.is_some());

    cluster.restart_all(|| {});
    let got = client.get(Bytes::from("k")).await.unwrap();
    assert_eq!(got.value, Some(value("v")));
    assert!(got.index.0 > put.index.0 && got.hash.is_some());
    for id in cluster.ids() {
        let hash = cluster.with(id, move |server| server.digest(LogIndex(put.index.0))).await;
        assert_eq!(hash, put.hash, "the hash in the reply to the client");
    }
    // The session is part of the log, so the client can continue it.
    client.put(key("k"), value("w")).await.unwrap();
}

#[tokio::test]
async fn a_trusted_head_can_be_passed_to_another_client() {
    let (_dir, mut cluster) = start();
    let mut first = cluster.client(7001);
    let early = first.put(key("a"), value("1")).await.unwrap();
    put(&mut first, 300).await;
    let VerifiedHead { head: old, since, .. } = first.verify().await.unwrap();
    assert_eq!((since, first.trusted_head()), (None, Some(old)));
    assert!(old.height >= LogIndex(300), "the head covers everything that a read returns: {}", old.height);

    cluster.restart_all(|| {});
    let mut second = cluster.client_with(7001, within(PATIENCE)).verifying_head();
    second.trust_head(old);
    put(&mut second, 20).await;
    let VerifiedHead { head, since, .. } = second.verify().await.unwrap();
    assert!(since.is_some_and(|since| since.height >= old.height) && head.height > old.height);
    let written = second.last_write(key("a").canonical).await.unwrap().value;
    assert_eq!(written, Some(LogIndex(early.index.0)));
    let proof = second.prove_block(LogIndex(early.index.0)).await.unwrap();
    assert_eq!(Some(proof.block.hash), early.hash, "the block that the write returned");
    assert_eq!(proof.verify_for(&second.trusted_head().unwrap().id()), Ok(()));
    let beyond = verify_error(second.prove_block(LogIndex(1 << 40)).await);
    assert!(matches!(beyond, VerifyError::ProofUnavailable { .. }), "{beyond}");
    assert_eq!(second.last_write(Bytes::from("none")).await.unwrap().value, None);
}

#[tokio::test]
async fn a_rewritten_or_shortened_chain_is_reported_with_both_heads() {
    let (dir, mut cluster) = start();
    let mut first = cluster.client(7001);
    put(&mut first, 12).await;
    let trusted = first.verify().await.unwrap().head;

    // A new cluster with the same id and addresses.
    cluster.restart_all(|| std::fs::remove_dir_all(&dir).unwrap());
    let mut checking = cluster.client_with(7001, within(PATIENCE)).verifying_head();
    checking.trust_head(trusted);
    let mut hasty = cluster.client_with(7002, within(Duration::from_millis(500))).verifying_head();
    hasty.trust_head(trusted);
    let mut writer = cluster.client(7001);
    put(&mut writer, 1).await;
    let VerifyError::Rewritten(shorter) = verify_error(first.verify().await) else { panic!() };
    assert!(shorter.found.height < trusted.height && shorter.trusted == trusted, "{shorter}");
    // Without a read, the client cannot tell whether the server is only behind.
    let behind = verify_error(hasty.get(Bytes::from("k")).await);
    assert!(matches!(behind, VerifyError::Behind { needed, .. } if needed == trusted.height), "{behind}");

    put(&mut writer, 30).await;
    let VerifyError::Rewritten(found) = verify_error(checking.put(key("k"), value("v")).await) else { panic!() };
    let RewrittenChain { trusted: expected, found, server } = *found;
    assert!(expected == trusted && found.height == trusted.height && found != trusted);
    assert!(cluster.addresses.contains_key(&server));
    assert_eq!(checking.trusted_head(), Some(trusted), "the trusted head is unchanged");
    let VerifyError::Rewritten(found) = verify_error(first.verify().await) else { panic!() };
    let text = found.to_string();
    assert!(text.contains(&trusted.id().to_string()) && text.contains(&found.found.id().to_string()), "{text}");
    let height = writer.put(key("k"), value("w")).await.unwrap().index.0;
    assert!(matches!(verify_error(first.prove_block(LogIndex(height)).await), VerifyError::Rewritten(_)));
}

#[tokio::test]
async fn archived_blocks_can_be_proved_and_deleted_blocks_cannot() {
    for archive in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let mut cluster = Cluster::with_files(dir.path(), LogOptions { segment_bytes: 4_000, archive }, |options| {
            options.raft.limits.snapshot_every_bytes = Some(3_000);
        });
        let mut client = cluster.client(7001);
        let early = client.put(key("early"), value("1")).await.unwrap();
        for _ in 0..2 {
            put(&mut client, 120).await;
            cluster.restart_all(|| {});
            let verified = client.verify().await;
            if archive {
                let proof = client.prove_block(LogIndex(early.index.0)).await.unwrap();
                assert_eq!((Some(proof.block.hash), proof.verify()), (early.hash, Ok(())));
            } else {
                let error = verify_error(verified);
                assert!(matches!(error, VerifyError::ProofUnavailable { reason: NoProof::Gone { .. }, .. }), "{error}");
            }
        }
        let first = cluster.with(NodeId(1), |server| server.storage().first_index()).await;
        assert!(first > LogIndex(100), "the log begins at {first}");
        assert_eq!(dir.path().join("1/archive").exists(), archive);
    }
}

#[tokio::test]
async fn servers_without_proofs_refuse_immediately() {
    let cluster = Cluster::new(3);
    let mut client = cluster.client(7001);
    let error = verify_error(client.verify().await);
    assert!(matches!(error, VerifyError::ProofUnavailable { reason: NoProof::NotServed, .. }), "{error}");
    assert_eq!(client.trusted_head(), None);
}

/// An isolated leader has uncommitted blocks, which may be replaced.
#[tokio::test]
async fn a_head_covers_only_committed_blocks() {
    let (_dir, cluster) = start();
    let mut writer = cluster.client(7001);
    put(&mut writer, 3).await;
    let leader = cluster.leader().await;
    let mut connection = cluster.connect(leader, 7002).await;
    for other in cluster.others(leader) {
        cluster.cut(leader, Link::Server(other));
    }
    let open = KvCommand::OpenSession { client: 7002, nonce: 0 }.encode();
    send(&mut connection, &[RequestBody::Submit(&open)]).await;
    wait_for("the block", || cluster.status(leader), |it| it.persisted_index > it.commit_index).await;
    let status = wait_for("the end of the leadership", || cluster.status(leader), |it| it.leader.is_none()).await;
    let mut ask =
        async |request| ProofResponse::decode(&writer.cluster().ask(leader, &codec::encode(&request)).await.unwrap());
    let head = ask(ProofRequest::Head { since: None }).await;
    assert!(matches!(head, ProofResponse::Head(head, None) if head.height == status.commit_index), "{head:?}");
    let refused = ask(ProofRequest::Block { height: LogIndex(1), head: status.persisted_index }).await;
    let not_yet = NoProof::NotYet { last: Some(status.commit_index) };
    assert!(matches!(&refused, ProofResponse::NoProof(reason) if *reason == not_yet), "{refused:?}");
}

/// The server creates one proof at a time.
#[tokio::test]
async fn proofs_do_not_block_other_requests() {
    let (_dir, cluster) = start();
    let mut writer = cluster.client(7001);
    let height = LogIndex(put(&mut writer, 5).await);
    let head = writer.verify().await.unwrap();
    let mut connection = cluster.connect(head.server, 7002).await;
    let request = codec::encode(&ProofRequest::Block { height, head: height });
    send(&mut connection, &vec![RequestBody::Extension(&request); 1100]).await;
    put(&mut writer, 2).await;
    let mut proofs = 0;
    let mut refused = 0;
    while proofs + refused < 1100 {
        match connection.receive().await.unwrap().body {
            ResponseBody::Extension(response) if let ProofResponse::Block(proof) = ProofResponse::decode(&response) => {
                proofs += u32::from(proof.verify().is_ok())
            }
            ResponseBody::Refused(raft_core::error::Refusal::Overloaded) => refused += 1,
            other => panic!("{other:?}"),
        }
    }
    assert!(proofs >= 1024, "{proofs} proofs");
}
