//! Backups through a proxy that ends its connections.

use std::net::SocketAddr;

use raft_net_tcp::{BackupError, BackupInfo, Client, ClientError};
use tokio::io::{AsyncReadExt as _, copy};
use tokio::net::{TcpListener, TcpStream};

use crate::cluster::{Cluster, PATIENCE, within};

/// Returns the address of a proxy, whose connections end after the bytes that `limits` gives for each.
async fn proxy(server: SocketAddr, limits: impl Iterator<Item = u64> + Send + 'static) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        for limit in limits {
            let (mut requests, mut to_client) = listener.accept().await.unwrap().0.into_split();
            let (responses, mut to_server) = TcpStream::connect(server).await.unwrap().into_split();
            tokio::spawn(async move {
                let mut responses = responses.take(limit);
                tokio::select! {
                    _ = copy(&mut requests, &mut to_server) => {}
                    _ = copy(&mut responses, &mut to_client) => {}
                }
            });
        }
    });
    address
}

#[tokio::test]
async fn a_backup_whose_connection_is_cut_says_how_far_it_got() {
    let (cluster, leader) = Cluster::settled(1).await;
    let mut writer = cluster.client(7001);
    for key in 0..8 {
        writer.put(key.to_string(), vec![0; 1_000_000]).await.unwrap();
    }
    let server = cluster.addresses[&leader];
    let client = |proxy| Client::new([(leader, proxy)], within(PATIENCE));
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("backup");

    let cutting = proxy(server, std::iter::repeat(3_500_000)).await;
    let error = client(cutting).backup(&path).await.unwrap_err();
    let BackupError::Request(cause) = &error else { panic!("{error}") };
    let Some(ClientError::BackupCut { copied_bytes, .. }) = cause.downcast_ref() else { panic!("{error}") };
    assert!((1_000_000..3_500_000).contains(copied_bytes), "{error}");
    assert!(!path.exists());

    let cutting_once = proxy(server, std::iter::once(3_500_000).chain(std::iter::repeat(u64::MAX))).await;
    let info = client(cutting_once).backup(&path).await.unwrap();
    assert_eq!(info, BackupInfo::verify(&path).unwrap());
}
