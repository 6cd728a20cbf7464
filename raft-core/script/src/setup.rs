//! The initial state of a cluster.

use std::collections::BTreeMap;

use raft_core::config::LeaderLease;
use raft_core::storage::Incarnation;
use raft_core::{Config, NodeId};

use crate::cluster::{Cluster, storage_on};
use crate::notation::number;

pub struct Setup {
    nodes: u64,
    voters: u64,
    seed: u64,
    /// The configuration that all nodes share, except for their ids and seeds.
    pub config: Config,
    /// For each node, the terms of its entries and its term.
    logs: BTreeMap<u64, (Vec<u64>, u64)>,
    committed: u64,
    incarnations: bool,
}

impl Setup {
    pub fn new(nodes: u64, voters: u64) -> Self {
        let mut config = Config::new(NodeId(1));
        config.max_inflight = 4;
        config.boot_id = Some(1);
        config.discovery_ticks = 0;
        Self { nodes, voters, seed: 0, config, logs: BTreeMap::new(), committed: 0, incarnations: false }
    }

    /// Executes a command that describes the initial state. Returns `false` for other commands.
    pub fn apply(&mut self, command: &[&str]) -> Result<bool, String> {
        match command {
            ["nodes", nodes] => *self = Self::new(number(nodes)?, number(nodes)?),
            ["nodes", nodes, "voters", voters] => *self = Self::new(number(nodes)?, number(voters)?),
            ["seed", seed] => self.seed = number(seed)?,
            ["limits", limits @ ..] => limits.iter().try_for_each(|limit| set_limit(&mut self.config, limit))?,
            ["log", node, log @ .., "term", term] => self.set_log(node, &log.join(" "), number(term)?)?,
            ["log", node, log @ ..] => self.set_log(node, &log.join(" "), 0)?,
            ["committed", index] => self.committed = number(index)?,
            ["incarnations"] => self.incarnations = true,
            _ => return Ok(false),
        }
        Ok(true)
    }

    fn set_log(&mut self, node: &str, log: &str, term: u64) -> Result<(), String> {
        let terms = log.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
        let terms = terms.ok_or_else(|| format!("invalid log \"{log}\": expected for example [1 1 2]"))?;
        self.logs.insert(number(node)?, (terms.split_whitespace().map(number).collect::<Result<_, _>>()?, term));
        Ok(())
    }

    pub fn build(&self) -> Result<Cluster, String> {
        if self.nodes == 0 {
            return Err("there is no cluster: begin with nodes 3".to_owned());
        }
        let mut cluster = Cluster::empty();
        for id in 1..=self.nodes {
            let seed = self.seed.wrapping_mul(101).wrapping_add(id);
            let (terms, term) = self.logs.get(&id).cloned().unwrap_or_default();
            let incarnation = Incarnation(if self.incarnations { id * 10 } else { 0 });
            let mut config = self.config.clone();
            config.id = NodeId(id);
            config.seed = seed;
            cluster.add(config, storage_on(incarnation, self.voters, &terms, term));
        }
        if self.voters > self.nodes {
            cluster.observer.trust_other_nodes();
        }
        cluster.observer.set_initial_commit(self.committed);
        Ok(cluster)
    }
}

fn set_limit(config: &mut Config, limit: &str) -> Result<(), String> {
    let (name, value) = limit.split_once('=').ok_or("invalid limit: expected for example inflight=4")?;
    match name {
        "inflight" => config.max_inflight = number(value)?,
        "append" => config.max_append_bytes = number(value)?,
        "cache" => config.cache_bytes = number(value)?,
        "uncommitted" => config.max_uncommitted_bytes = number(value)?,
        "apply" => config.max_apply_bytes = number(value)?,
        "election" => config.election_timeout_ticks = number(value)?,
        "inflight-bytes" => config.max_inflight_bytes = number(value)?,
        "chunk" => config.max_chunk_bytes = number(value)?,
        "tail" => config.tail_entries = number(value)?,
        // A follower without a boot id refuses reads.
        "boot-id" => config.boot_id = Some(number(value)?).filter(|id| *id > 0),
        "lease" => config.lease = Some(LeaderLease::new(number(value)?)),
        "discovery" => config.discovery_ticks = number(value)?,
        "heartbeat" => config.heartbeat_ticks = number(value)?,
        _ => return Err(format!("unknown limit \"{name}\"")),
    }
    Ok(())
}
