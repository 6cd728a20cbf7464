//! Reads and writes through etcd's API. `()` is the empty message: as a response, it ignores all fields.

use std::time::Duration;

use anyhow::{Context as _, Result};
use raft_net_kv::internals::etcd::{
    DeleteRangeRequest, EtcdClient, HeaderResponse, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest,
};
use raftkv::client::load_generator::{LoadTarget, key_bytes};

/// Clones share the connection.
#[derive(Clone)]
pub(crate) struct Client(pub(crate) EtcdClient);

impl Client {
    pub(crate) async fn connect(port: u16, user: Option<&str>) -> Result<Self> {
        let mut connection = EtcdClient::connect_with_window(port, WINDOW_BYTES)
            .await
            .with_context(|| format!("gRPC at port {port}"))?;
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

    /// Puts a value, or deletes the key if there is none. Returns the revision after that.
    pub(crate) async fn change(&self, key: &[u8], value: Option<&[u8]>) -> Result<i64> {
        let response: HeaderResponse = if let Some(value) = value {
            self.0.call("/etcdserverpb.KV/Put", &put_request(key, value)).await?
        } else {
            let request = DeleteRangeRequest { key: key.to_vec().into(), ..Default::default() };
            self.0.call("/etcdserverpb.KV/DeleteRange", &request).await?
        };
        Ok(response.header.context("a response has no header")?.revision)
    }

    pub(crate) async fn range(&self, request: &RangeRequest) -> Result<RangeResponse> {
        Ok(self.0.call("/etcdserverpb.KV/Range", request).await?)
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

/// A whole page fits, so flow control does not delay it. The client library of etcd also enlarges its window.
const WINDOW_BYTES: u32 = 4 << 20;

const RETRIES: u32 = 30;

const RETRY_PAUSE: Duration = Duration::from_millis(500);
