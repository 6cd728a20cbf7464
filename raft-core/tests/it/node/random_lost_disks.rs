//! Random runs in which servers lose their disks, restart with empty ones, and are removed and added again (fault M10).
//!
//! The tests never destroy the quorum of a configuration that may be in use. Then no safety property is violated. After
//! all faults have ended, the cluster elects a leader and commits, and the lost disks can be replaced.

use proptest::prelude::*;
use raft_core::storage::Incarnation;
use raft_core::{Configuration, Event, NodeId, Payload, Storage as _};
use raft_script::Interpreter;

use crate::support::cluster::{all_entries, change, newest_leader};
use crate::support::fewer_cases;

const NODES: u64 = 5;

/// At most this many disks are lost at the same time: a minority.
const LOST_MAX: usize = 2;

#[derive(Clone, Debug)]
enum Op {
    // Commands of the script language. The position of the operation replaces `$`.
    Script(String),
    AtLeader(Event),
    ProposeToLeader,
    Wipe { node: u64 },
    WipeToJoin { node: u64 },
    Repair { node: u64, catch_up: bool },
}

fn command() -> impl Strategy<Value = String> {
    prop_oneof![
        5 => (1..=NODES, 1..8).prop_map(|(node, times)| format!("tick {node} {times}")),
        22 => any::<usize>().prop_map(|at| format!("deliver #{at}")),
        1 => any::<usize>().prop_map(|at| format!("drop #{at}")),
        1 => any::<usize>().prop_map(|at| format!("duplicate #{at}")),
        8 => (1..=NODES, 1..6).prop_map(|(node, writes)| format!("persist {node} {writes}")),
        1 => (1..=NODES).prop_map(|node| format!("campaign {node}")),
        1 => (1..=NODES, 0..3).prop_map(|(node, surviving)| format!("restart {node} {surviving}")),
    ]
}

/// The only membership changes are those that replace lost disks.
fn op_with_repairs() -> impl Strategy<Value = Op> {
    prop_oneof![
        45 => command().prop_map(Op::Script),
        3 => (1..=NODES).prop_map(|node| Op::Script(format!("propose {node} $"))),
        1 => (1..=NODES).prop_map(|node| Op::Script(format!("read {node} r$"))),
        2 => (1..=NODES).prop_map(|node| Op::Wipe { node }),
        3 => (1..=NODES, any::<bool>()).prop_map(|(node, catch_up)| Op::Repair { node, catch_up }),
        2 => Just(Op::Script("settle".into())),
    ]
}

/// Any membership changes, leadership transfers and cut links.
fn op_with_changes() -> impl Strategy<Value = Op> {
    let ids = |set: u64| (1..=NODES).filter(|id| set & (1 << (id - 1)) != 0).collect::<Vec<_>>();
    let change = move |(voters, learners, catch_up)| Op::AtLeader(change(&ids(voters), &ids(learners), catch_up));
    let tick_all: String = (1..=NODES).map(|id| format!("persist {id}\ntick {id}\npersist {id}\n")).collect();
    prop_oneof![
        34 => command().prop_map(Op::Script),
        2 => Just(Op::ProposeToLeader),
        3 => (1..=NODES).prop_map(|node| Op::WipeToJoin { node }),
        5 => (1_u64..32, 0_u64..32, any::<bool>()).prop_map(change),
        1 => (1..=NODES).prop_map(|to| Op::AtLeader(Event::TransferLeadership(NodeId(to)))),
        2 => (1..=NODES).prop_map(|node| Op::Script(format!("heal\nisolate {node}"))),
        2 => Just(Op::Script("heal".into())),
        3 => (1_usize..12).prop_map(move |times| Op::Script(format!("{tick_all}settle\n").repeat(times))),
    ]
}

struct RandomRun {
    script: Interpreter,
    /// The servers whose disks [`wipe`](Self::wipe) has replaced, and that do not count yet.
    lost: Vec<u64>,
    wipes: u64,
}

impl RandomRun {
    fn new(voters: u64, seed: u64, ops: Vec<Op>) -> Self {
        let mut script = Interpreter::new(false);
        script.execute_all(&format!("nodes {NODES} voters {voters}\nseed {seed}\nincarnations"));
        script.execute_all("elect 1\nrun 6\nsync off");
        let mut run = Self { script, lost: Vec::new(), wipes: 0 };
        for (op, number) in ops.into_iter().zip(0..) {
            match op {
                Op::Script(commands) => run.script.execute_all(&commands.replace('$', &number.to_string())),
                Op::AtLeader(event) => run.step_leader(event),
                Op::ProposeToLeader => run.step_leader(Event::Propose(vec![number.to_string().into()])),
                Op::Wipe { node } => run.wipe(node),
                Op::WipeToJoin { node } => run.wipe_to_join(node),
                Op::Repair { node, catch_up } => run.repair(node, catch_up),
            }
        }
        run
    }

    fn step_leader(&mut self, event: Event) {
        if let Some(leader) = newest_leader(&self.script.cluster) {
            self.script.cluster.step(leader, event);
        }
    }

    fn incarnation(&self, id: u64) -> Incarnation {
        self.script.cluster.node(id).status().incarnation
    }

    /// Whether all servers that have not lost their disks have recorded the current disk of this one.
    fn is_recorded_everywhere(&self, id: u64) -> bool {
        (1..=NODES).filter(|other| !self.lost.contains(other) || *other == id).all(|other| {
            let configuration = self.script.cluster.node(other).status().configuration;
            configuration.is_voter(NodeId(id)) && configuration.incarnation(NodeId(id)) == self.incarnation(id)
        })
    }

    /// Replaces the disk of a server, unless the protocol cannot tolerate that now.
    fn wipe(&mut self, id: u64) {
        self.forget_repaired();
        let may_lose = self.lost.len() < LOST_MAX && self.is_recorded_everywhere(id) && self.is_dispensable(id);
        if !self.lost.contains(&id) && !may_lose {
            return;
        }
        if !self.lost.contains(&id) {
            self.lost.push(id);
        } else if self.script.cluster.nodes.iter().any(|node| {
            let configuration = node.status().configuration;
            configuration.is_member(NodeId(id)) && configuration.incarnation(NodeId(id)).matches(self.incarnation(id))
        }) {
            // The server is being added again. Until its disk is recorded everywhere, it must not lose it.
            return;
        }
        self.wipes += 1;
        self.script.cluster.wipe(id, 100 + self.wipes);
    }

    fn forget_repaired(&mut self) {
        let known: Vec<u64> = self.lost.iter().copied().filter(|id| self.is_recorded_everywhere(*id)).collect();
        self.lost.retain(|id| !known.contains(id));
    }

    /// Every configuration that a server may use, now or after an election.
    fn configurations(&self) -> Vec<Configuration> {
        let commit = self.script.cluster.nodes.iter().map(|node| node.commit_index()).max().unwrap();
        let mut held = Vec::new();
        for node in &self.script.cluster.nodes {
            let meta = node.storage().snapshot_meta().unwrap();
            held.push((meta.last_included_index, meta.configuration));
            for entry in all_entries(node) {
                if let Payload::Configuration(bytes) = &entry.payload {
                    held.push((entry.index, Configuration::from_bytes(bytes).unwrap()));
                }
            }
        }
        let newest = held.iter().map(|(index, _)| *index).filter(|index| *index <= commit).max().unwrap();
        held.into_iter().filter(|(index, _)| *index >= newest).map(|(_, configuration)| configuration).collect()
    }

    /// Whether the servers that still have their recorded disks are a quorum, without this server.
    fn has_quorum(&self, configuration: &Configuration, without: Option<u64>) -> bool {
        configuration.is_quorum(|id| {
            let recorded = configuration.incarnation(id);
            without != Some(id.0) && recorded.matches(self.incarnation(id.0))
        })
    }

    /// Whether no quorum needs this server. While a server is added again, two lost disks are half of the old voters.
    fn is_dispensable(&self, id: u64) -> bool {
        self.configurations().iter().all(|configuration| self.has_quorum(configuration, Some(id)))
    }

    /// Replaces the disk of a server, unless a quorum needs it. The server waits to be added, like `server --join`.
    fn wipe_to_join(&mut self, id: u64) {
        if self.is_dispensable(id) {
            self.wipes += 1;
            self.script.cluster.wipe_to_join(id, 100 + self.wipes);
        }
    }

    /// All servers, except those whose recorded disks were replaced.
    fn intact(&self, configuration: &Configuration) -> Vec<u64> {
        (1..=NODES).filter(|id| configuration.incarnation(NodeId(*id)).matches(self.incarnation(*id))).collect()
    }

    /// Requests the change of an operator: remove the servers with replaced disks, or add them again.
    fn repair(&mut self, node: u64, catch_up: bool) {
        let voters = self.intact(&self.script.cluster.node(node).status().configuration);
        self.script.cluster.step(node, change(&voters, &[], catch_up));
    }

    /// Ends all faults, replaces the lost disks, and checks that all servers have applied the same commands.
    fn heal(&mut self) {
        self.script.execute_all("sync on\nsettle");
        for _ in 0..100 {
            if let Some(leader) = newest_leader(&self.script.cluster) {
                self.repair(leader, true);
                self.script.cluster.propose(leader, "after");
            }
            self.script.cluster.run(6);
            let applied = &self.script.cluster.applied;
            let is_whole = applied.iter().all(|one| *one == applied[0] && one.ends_with(&["after".into()]));
            if is_whole && (1..=NODES).all(|id| self.is_recorded_everywhere(id)) {
                return self.script.execute_all("expect pending-reads 0");
            }
        }
        panic!("the cluster does not recover: {:#?}", self.script.cluster.statuses());
    }

    /// Ends all faults, and checks that the cluster commits and can make all servers voters.
    fn heal_after_changes(&mut self) {
        self.script.execute_all("heal\nsync on\nsettle\nrun 150");
        if !self.configurations().iter().all(|held| self.has_quorum(held, None)) {
            // A change has made too many servers without their disks voters, so no leader can be elected.
            return;
        }
        self.step_leader(Event::Propose(vec!["after".into()]));
        self.script.cluster.run(10);
        let is_applied = self.script.cluster.applied.iter().flatten().any(|command| command == "after");
        assert!(is_applied, "no leader, or no commit: {:#?}", self.script.cluster.statuses());
        // All servers run, so the repair completes.
        for _ in 0..60 {
            let Some(leader) = newest_leader(&self.script.cluster) else {
                self.script.cluster.run(10);
                continue;
            };
            let held = self.script.cluster.node(leader).status().configuration;
            if self.intact(&held).len() == NODES as usize && held.voters().len() == NODES as usize && !held.is_joint() {
                return;
            }
            self.repair(leader, false);
            self.script.cluster.run(12);
        }
        panic!("a membership change does not complete: {:#?}", self.script.cluster.statuses());
    }
}

#[test]
fn m10_the_safety_properties_hold_while_disks_are_lost_and_replaced() {
    let ops = prop::collection::vec(op_with_repairs(), 1..250);
    proptest!(fewer_cases(32), |(seed: u64, ops in ops)| RandomRun::new(NODES, seed, ops).heal());
}

#[test]
fn m10_the_cluster_recovers_from_random_changes_and_lost_disks() {
    let ops = prop::collection::vec(op_with_changes(), 1..200);
    proptest!(fewer_cases(64), |(seed: u64, ops in ops)| RandomRun::new(3, seed, ops).heal_after_changes());
}

#[test]
fn random_runs_lose_and_repair_disks() {
    let mut run = RandomRun::new(NODES, 7, (1..=NODES).map(|node| Op::Wipe { node }).collect());
    assert_eq!((run.wipes, run.lost.clone()), (2, vec![1, 2]));
    run.heal();
    run.forget_repaired();
    assert_eq!(run.lost, Vec::<u64>::new());
    run.wipe(3);
    assert_eq!(run.wipes, 3, "after the repair, another disk may be lost");
}
