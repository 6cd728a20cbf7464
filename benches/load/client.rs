//! Puts and gets through etcd's API. `()` is the empty message: as a response, it ignores all fields.

use std::time::Duration;

use anyhow::{Context as _, Result};
use raft_net_kv::internals::etcd::{EtcdClient, PutRequest, RangeRequest, RequestOp, TxnRequest};
use raftkv::client::load_generator::{LoadTarget, key_bytes};

/// Clones share the connection.
#[derive(Clone)]
pub(crate) struct Client(EtcdClient);

impl Client {
    pub(crate) async fn connect(port: u16, user: Option<&str>) -> Result<Self> {
        let mut connection = EtcdClient::connect(port).await.with_context(|| format!("gRPC at port {port}"))?;
        if let Some(user) = user {
            connection.log_in(user, user).await?;
        }
        Ok(Self(connection))
    }

    /// Writes the keys with these numbers. Retries, because a fill can overload the servers or cause an election.
    pub(crate) async fn fill(&mut self, keys: &[u64], value: &[u8]) -> Result<()> {
        for _ in 0..RETRIES {
            if self.put_all(keys, value).await.is_ok() {
                return Ok(());
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        self.put_all(keys, value).await
    }

    async fn put_all(&mut self, keys: &[u64], value: &[u8]) -> Result<()> {
        if let [key] = keys {
            return self.put(&key_bytes(*key), value).await;
        }
        let put =
            |key: &u64| RequestOp { request_put: Some(put_request(&key_bytes(*key), value)), ..Default::default() };
        let request = TxnRequest { success: keys.iter().map(put).collect(), ..Default::default() };
        Ok(self.0.call("/etcdserverpb.KV/Txn", &request).await?)
    }
}

impl LoadTarget for Client {
    type Error = anyhow::Error;

    async fn put(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        Ok(self.0.call("/etcdserverpb.KV/Put", &put_request(key, value)).await?)
    }

    async fn get(&mut self, key: &[u8]) -> Result<()> {
        let request = RangeRequest { key: key.to_vec().into(), ..Default::default() };
        Ok(self.0.call("/etcdserverpb.KV/Range", &request).await?)
    }
}

fn put_request(key: &[u8], value: &[u8]) -> PutRequest {
    PutRequest { key: key.to_vec().into(), value: value.to_vec().into(), ..Default::default() }
}

const RETRIES: u32 = 30;

const RETRY_PAUSE: Duration = Duration::from_millis(500);
