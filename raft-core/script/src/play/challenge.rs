//! Recognizes the solutions of the challenges. Their clusters have only voters.

use std::collections::BTreeMap;

use raft_core::status::RoleName;
use serde::Serialize;

use crate::cluster::Cluster;

#[derive(Clone, Copy)]
pub enum Goal {
    TwoLeaders,
    SplitVote,
    /// The entry x=1, which a majority has stored, is in no log.
    LostEntry,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "state", content = "text", rename_all = "lowercase")]
pub enum Verdict {
    Open,
    /// The opportunity of the starting position has passed.
    Missed(String),
    /// Later moves do not change this verdict.
    Solved(String),
}

pub struct Challenge {
    goal: Goal,
    pub verdict: Verdict,
    /// For each term, the candidate that each server has voted for.
    votes: BTreeMap<u64, BTreeMap<u64, u64>>,
    /// Whether x=1 has been in a majority of the logs.
    was_on_majority: bool,
}

impl Challenge {
    pub fn new(goal: Goal) -> Self {
        Self { goal, verdict: Verdict::Open, votes: BTreeMap::new(), was_on_majority: false }
    }

    /// Updates the verdict after a command.
    pub fn observe(&mut self, cluster: &Cluster) {
        if matches!(self.verdict, Verdict::Solved(_)) {
            return;
        }
        self.verdict = match self.goal {
            Goal::TwoLeaders => two_leaders(cluster),
            Goal::SplitVote => self.split_vote(cluster),
            Goal::LostEntry => self.lost_entry(cluster),
        };
    }

    /// A vote is split if all servers have voted, and no candidate has a majority. A crashed server could still vote.
    fn split_vote(&mut self, cluster: &Cluster) -> Verdict {
        for id in cluster.ids() {
            if let Some(candidate) = cluster.node(id).voted_for() {
                self.votes.entry(cluster.term(id)).or_default().insert(id, candidate.0);
            }
        }
        for (term, votes) in &self.votes {
            let wins = |id| is_majority(cluster, votes.values().filter(|candidate| **candidate == id).count());
            if votes.len() == cluster.nodes.len() && !cluster.ids().any(wins) {
                return Verdict::Solved(format!(
                    "All servers had voted in term {term}, and no candidate had a majority. That costs only \
                     time: the timers have random lengths, so the next election will probably have one candidate."
                ));
            }
        }
        match cluster.leaders().first() {
            Some(leader) => Verdict::Missed(format!("Server {leader} has won an election.")),
            None => Verdict::Open,
        }
    }

    fn lost_entry(&mut self, cluster: &Cluster) -> Verdict {
        let (holders, others): (Vec<u64>, Vec<u64>) =
            cluster.ids().partition(|id| cluster.log(*id).starts_with(&LOG_UP_TO_X));
        self.was_on_majority |= is_majority(cluster, holders.len());
        // The commands of the scene have not reached the starting position yet.
        if !self.was_on_majority {
            return Verdict::Open;
        }
        if holders.is_empty() {
            let text = "A majority had stored x=1, and you have removed it from all logs. No promise is broken: it was \
                        never committed, so no client saw it succeed.";
            return Verdict::Solved(text.into());
        }
        if cluster.applied.iter().flatten().any(|command| command == "x=1") {
            return Verdict::Missed("x=1 is committed now, so it can never be lost.".into());
        }
        if others.is_empty() {
            return Verdict::Missed("Each log has x=1 now, so each future leader has it too.".into());
        }
        if let [other] = others[..]
            && is_behind_all(cluster, other, &holders)
        {
            return Verdict::Missed(format!(
                "x=1 can no longer be lost: only server {other} lacks it, and the others will refuse it their votes, \
                 because their logs end in a later term."
            ));
        }
        self.verdict.clone()
    }
}

fn two_leaders(cluster: &Cluster) -> Verdict {
    let mut leaders = cluster.leaders();
    leaders.sort_by_key(|id| cluster.term(*id));
    match leaders[..] {
        [old, .., new] => Verdict::Solved(format!(
            "Server {old} led in term {} while server {new} led in term {}. That is safe: a majority has left the \
             older term, so its leader can commit no new write.",
            cluster.term(old),
            cluster.term(new)
        )),
        // Any later leader can be cut off too, so this goal is never missed.
        _ => Verdict::Open,
    }
}

/// Returns whether the log of each voter ends in a later term than that of server `id` can.
fn is_behind_all(cluster: &Cluster, id: u64, voters: &[u64]) -> bool {
    let last_term = |id| cluster.log(id).last().copied().unwrap_or(0);
    // A vote in flight may still let a candidate append an entry of its term.
    let reachable_term = if cluster.node(id).role() == RoleName::Candidate { cluster.term(id) } else { last_term(id) };
    voters.iter().all(|voter| last_term(*voter) > reachable_term)
}

fn is_majority(cluster: &Cluster, servers: usize) -> bool {
    2 * servers > cluster.nodes.len()
}

/// The terms of a log up to x=1, which is entry 2 of term 1.
const LOG_UP_TO_X: [u64; 2] = [1, 1];
