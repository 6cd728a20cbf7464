//! Recognizes the solutions of the challenges. Their clusters have only voters.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use crate::cluster::Cluster;

#[derive(Clone, Copy)]
pub enum Goal {
    TwoLeaders,
    SplitVote,
    /// An entry that a majority has stored is in no log.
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
    votes: BTreeMap<u64, BTreeMap<u32, u32>>,
    /// The index and the term of each entry that has been in a majority of the logs.
    stored: BTreeSet<(usize, u64)>,
}

impl Challenge {
    pub fn new(goal: Goal) -> Self {
        Self { goal, verdict: Verdict::Open, votes: BTreeMap::new(), stored: BTreeSet::new() }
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

    /// A vote is split if a majority has voted, including all running servers, and no candidate has a majority.
    fn split_vote(&mut self, cluster: &Cluster) -> Verdict {
        for id in cluster.ids() {
            if let Some(candidate) = cluster.node(id).voted_for() {
                self.votes.entry(cluster.term(id)).or_default().insert(id, candidate.0);
            }
        }
        for (term, votes) in &self.votes {
            let have_all_voted = cluster.ids().all(|id| votes.contains_key(&id) || cluster.down.contains(&id));
            let wins = |id| is_majority(cluster, votes.values().filter(|candidate| **candidate == id).count());
            if have_all_voted && is_majority(cluster, votes.len()) && !cluster.ids().any(wins) {
                return Verdict::Solved(format!(
                    "Each running server had voted in term {term}, and no candidate had a majority. That costs only \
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
        let mut copies: BTreeMap<(usize, u64), usize> = BTreeMap::new();
        for entry in cluster.ids().flat_map(|id| (1..).zip(cluster.log(id))) {
            *copies.entry(entry).or_default() += 1;
        }
        self.stored.extend(copies.keys().filter(|entry| is_majority(cluster, copies[entry])));
        if let Some((index, term)) = self.stored.iter().find(|entry| !copies.contains_key(entry)) {
            return Verdict::Solved(format!(
                "A majority had stored entry {index} of term {term}, and you have removed it from all logs. No promise \
                 is broken: it was never committed, so no client saw it succeed."
            ));
        }
        if cluster.applied.iter().flatten().any(|command| command == "x=1") {
            return Verdict::Missed("x=1 is committed now, so it can never be lost.".into());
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
        [1] => Verdict::Open,
        _ => Verdict::Missed("Server 1 is no longer a leader.".into()),
    }
}

fn is_majority(cluster: &Cluster, servers: usize) -> bool {
    2 * servers > cluster.nodes.len()
}
