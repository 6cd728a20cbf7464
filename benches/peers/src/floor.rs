//! A lower bound for the cost of replication. Without terms, elections and checks, this is not a safe protocol.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::cluster::{Applied, COMPACT_EVERY, Cell, KEPT};
use crate::codec::{SerdeMessage, SharedPayload};
use crate::network::{Network, RoundCluster, RoundReplica};

#[derive(Serialize, Deserialize)]
pub(crate) struct FloorMessage {
    from: usize,
    to: usize,
    body: FloorBody,
}

#[derive(Serialize, Deserialize)]
enum FloorBody {
    Append { entries: Arc<[SharedPayload]>, commit: u64 },
    Acknowledge(u64),
}

#[derive(Default)]
pub(crate) struct FloorReplica {
    /// The batches; `first` is the number of their first entry.
    log: VecDeque<Arc<[SharedPayload]>>,
    first: u64,
    last: u64,
    applied_batches: usize,
    applied: Applied,
    /// On the leader: the number of entries on each replica.
    holds: Vec<u64>,
    commit: u64,
    /// On the leader: the batch that the next round sends.
    proposed: Option<Arc<[SharedPayload]>>,
}

pub(crate) fn cluster(cell: Cell) -> RoundCluster<FloorReplica> {
    let replica = |_| FloorReplica { applied: Applied::new(cell), holds: vec![0; cell.replicas], ..Default::default() };
    RoundCluster::of(cell, (0..cell.replicas).map(replica))
}

impl FloorReplica {
    fn send_to_all(&self, entries: &Arc<[SharedPayload]>, network: &mut Network<FloorMessage>) {
        for to in 1..self.holds.len() {
            let body = FloorBody::Append { entries: Arc::clone(entries), commit: self.commit };
            network.send(to, FloorMessage { from: 0, to, body });
        }
    }

    fn append(&mut self, entries: Arc<[SharedPayload]>) {
        self.last += entries.len() as u64;
        self.log.push_back(entries);
    }

    fn apply(&mut self, commit: u64) {
        while let Some(batch) = self.log.get(self.applied_batches)
            && self.applied.count() + batch.len() as u64 <= commit
        {
            batch.iter().for_each(|payload| self.applied.apply(&payload.0));
            self.applied_batches += 1;
        }
        if self.applied.count() >= self.first + COMPACT_EVERY + KEPT {
            while let Some(batch) = self.log.front()
                && self.first + batch.len() as u64 + KEPT <= self.applied.count()
            {
                self.first += batch.len() as u64;
                self.log.pop_front();
                self.applied_batches -= 1;
            }
        }
    }
}

impl RoundReplica for FloorReplica {
    type Message = FloorMessage;

    fn propose(&mut self, batch: Vec<Bytes>) {
        let entries: Arc<[SharedPayload]> = batch.into_iter().map(SharedPayload).collect();
        self.append(Arc::clone(&entries));
        self.holds[0] = self.last;
        self.proposed = Some(entries);
    }

    fn receive(&mut self, inbox: impl Iterator<Item = Self::Message>, network: &mut Network<Self::Message>) {
        for FloorMessage { from, to, body } in inbox {
            match body {
                FloorBody::Append { entries, commit } => {
                    if !entries.is_empty() {
                        self.append(entries);
                        network
                            .send(from, FloorMessage { from: to, to: from, body: FloorBody::Acknowledge(self.last) });
                    }
                    self.apply(commit);
                }
                FloorBody::Acknowledge(last) => {
                    self.holds[from] = last;
                    if self.holds.iter().filter(|holds| **holds >= last).count() > self.holds.len() / 2 {
                        self.commit = self.commit.max(last);
                    }
                    self.apply(self.commit);
                }
            }
        }
        if let Some(entries) = self.proposed.take() {
            self.send_to_all(&entries, network);
        }
    }

    fn applied(&self) -> u64 {
        self.applied.count()
    }

    fn log_start(&self) -> u64 {
        self.first
    }

    fn tick(cluster: &mut RoundCluster<Self>) {
        cluster.replicas[0].send_to_all(&Arc::from([]), &mut cluster.network);
    }
}

impl SerdeMessage for FloorMessage {}
