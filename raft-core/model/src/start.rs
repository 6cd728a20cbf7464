//! The first state of an exploration.

use std::sync::Arc;

use raft_core::config::MembershipChange;
use raft_core::storage::Incarnation;
use raft_core::{Config, Configuration, Event, MemStorage, NodeId, Storage, Term};
use raft_suite::internals::Cluster;

use crate::disk::ModelDisk;
use crate::past::{ClusterPast, identity};
use crate::state::{ClusterState, ModelServer, SentMessage};
use crate::{ClusterModel, Defect, SERVERS};

/// Where an exploration begins. The creation of a cluster multiplies the states, so large bounds begin after it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Start {
    /// The servers are empty. A tick or an election timeout makes a server greet the others, and so begins the founding.
    Empty,
    /// Server 1 leads in term 2, and every member has recorded all disks. Future voters are learners.
    Established,
    /// Like `Established`, but all servers have then restarted, so there is no leader.
    Restarted,
}

impl Start {
    /// Returns the term that precedes the first election of the exploration. The founding takes term 1.
    pub(crate) const fn term(self) -> Term {
        match self {
            Self::Empty => Term(1),
            Self::Established | Self::Restarted => Term(2),
        }
    }
}

impl ClusterModel {
    pub(crate) fn first_state(&self) -> ClusterState {
        let mut cluster: Cluster<ModelDisk> = Cluster::empty();
        for id in 1..=SERVERS {
            cluster.add(self.config(id), self.empty_disk(Incarnation(id)));
        }
        if self.start != Start::Empty {
            self.establish(&mut cluster);
        }
        if self.start == Start::Restarted {
            for id in cluster.ids() {
                cluster.restart(id, cluster.node(id).storage().clone().crash(0, Defect::None));
            }
        }

        let committed = cluster.node(1).storage().log().iter().map(identity).collect();
        let mut state = ClusterState {
            servers: [1, 2, 3].map(|id| Arc::new(ModelServer::new(cluster.node(id).clone()))),
            network: cluster.network.into_iter().map(SentMessage::new).collect(),
            remaining: self.bounds,
            past: ClusterPast { committed, ..ClusterPast::default() },
        };
        state.network.sort_by_key(|sent| sent.digest);
        state.record_leaders();
        state
    }

    pub(crate) fn empty_disk(&self, incarnation: Incarnation) -> ModelDisk {
        let initial = Configuration::new(self.initial_voters.iter().copied().map(NodeId));
        ModelDisk::new(MemStorage::new(initial, incarnation))
    }

    /// Leads from [`Start::Empty`] to [`Start::Established`].
    fn establish(&self, cluster: &mut Cluster<ModelDisk>) {
        cluster.elect(1);
        let voters = cluster.node(1).configuration().voters().to_vec();
        let learners: Vec<_> =
            self.target_voters.iter().copied().map(NodeId).filter(|id| !voters.contains(id)).collect();
        if !learners.is_empty() {
            let change = MembershipChange { voters, learners, catch_up: false, addresses: Vec::new() };
            cluster.step(1, Event::ChangeMembership(change));
            cluster.settle();
        }

        let configuration = cluster.node(1).configuration();
        for id in configuration.members() {
            let member = cluster.node(id.0);
            assert!(member.lineage().is_known(), "server {id} has no lineage");
            assert_eq!(member.configuration(), configuration);
            assert_eq!(configuration.incarnation(id), member.storage().incarnation());
        }
    }

    pub(crate) fn config(&self, id: u64) -> Config {
        let mut config = Config::new(NodeId(id));
        // With an election timeout of two ticks, the random generator has only one choice.
        config.election_timeout_ticks = 2;
        config.heartbeat_ticks = 1;
        config.max_inflight = 2;
        // Followers with data never tick, so their wait for greetings after a start would never end.
        config.discovery_ticks = 0;
        // A follower forwards reads only with a boot id.
        if self.bounds.follower_reads > 0 {
            assert!(self.bounds.crashes == 0 && !self.bounds.wipe, "each restart would need a new boot id");
            config.boot_id = Some(1);
        }
        config
    }
}
