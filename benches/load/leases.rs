//! Renewals of leases. Each client has one lease and one stream.

use anyhow::{Result, bail, ensure};
use raft_net_kv::internals::etcd::{EtcdCall, EtcdClient, LeaseGrantRequest, LeaseRef, LeaseResponse};
use raftkv::client::load_generator::LoadTarget;

/// Renews its lease for each put of the load generator.
pub(crate) struct LeaseHolder {
    id: i64,
    renewals: EtcdCall,
}

impl LeaseHolder {
    pub(crate) async fn grant(connection: EtcdClient) -> Result<Self> {
        let request = LeaseGrantRequest { ttl: TTL_SECONDS, ..Default::default() };
        let lease: LeaseResponse = connection.call("/etcdserverpb.Lease/LeaseGrant", &request).await?;
        Ok(Self { id: lease.id, renewals: connection.open("/etcdserverpb.Lease/LeaseKeepAlive").await? })
    }
}

impl LoadTarget for LeaseHolder {
    type Error = anyhow::Error;

    async fn put(&mut self, _: &[u8], _: &[u8]) -> Result<()> {
        self.renewals.send(&LeaseRef { id: self.id })?;
        let response = self.renewals.next::<LeaseResponse>().await?;
        ensure!(response.is_some_and(|lease| lease.id == self.id && lease.ttl > 0), "a lease is not renewed");
        Ok(())
    }

    async fn get(&mut self, _: &[u8]) -> Result<()> {
        bail!("a lease holder does not read")
    }
}

/// No lease expires during a later measurement.
const TTL_SECONDS: i64 = 600;
