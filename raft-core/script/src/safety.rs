//! Checks the five safety properties of the paper (Figure 3) and further invariants after each step of a cluster.

use std::collections::{BTreeMap, BTreeSet};

use raft_core::message::{AppendEntriesResponse, Body, ReadId};
use raft_core::status::RoleName;
use raft_core::storage::Incarnation;
use raft_core::{Action, Configuration, Digest, Entry, Event, LogIndex, Message, Node, NodeId, Payload, Storage, Term};
use raft_suite::internals::{BufferedStorage, StepObserver, entries_between, short_hash};

use crate::cluster::all_entries;

type TestNode = Node<BufferedStorage>;

/// Everything that the checks need to know about the steps so far.
#[derive(Debug, Default)]
pub struct Safety {
    /// The nodes at the last check. Most steps change nothing that is checked.
    checked: Vec<NodeState>,
    leader_of: BTreeMap<Term, NodeId>,
    /// The log of each current leader after the last step, with its term.
    leader_logs: BTreeMap<NodeId, (Term, Vec<Digest>)>,
    /// The first committed entry at each index.
    committed: BTreeMap<LogIndex, (Term, Digest)>,
    applied: BTreeMap<LogIndex, (Term, Digest)>,
    votes: BTreeMap<(NodeId, Incarnation, Term), NodeId>,
    /// Disks that were replaced. Their acknowledgements were right when they were sent.
    lost: Vec<BufferedStorage>,
    /// Unanswered reads, with the commit index of the cluster when each began.
    reads: BTreeMap<(u64, ReadId), LogIndex>,
    /// The configuration of each node after the last step.
    configurations: BTreeMap<NodeId, Configuration>,
    /// Pairs of configurations, as bytes, whose quorums are known to intersect.
    intersecting: BTreeSet<(Vec<u8>, Vec<u8>)>,
    trusts_other_nodes: bool,
    initial_commit: LogIndex,
}

/// State that the checks depend on. The digest of the last entry identifies the whole log.
#[derive(Debug, PartialEq)]
struct NodeState {
    role: RoleName,
    term: Term,
    commit_index: LogIndex,
    configuration_index: LogIndex,
    log: (LogIndex, LogIndex, Option<Digest>),
    incarnation: Incarnation,
}

impl NodeState {
    fn of(node: &TestNode) -> Self {
        let storage = node.storage();
        let last = storage.last_index();
        Self {
            role: node.role(),
            term: node.current_term(),
            commit_index: node.commit_index(),
            configuration_index: node.configuration_index(),
            log: (storage.first_index(), last, storage.digest(last).unwrap()),
            incarnation: storage.incarnation(),
        }
    }
}

impl StepObserver<BufferedStorage> for Safety {
    fn step(&mut self, nodes: &mut [TestNode], position: usize, event: Event) -> Vec<Action> {
        if let Event::Read(read) = event {
            let committed = nodes.iter().map(Node::commit_index).max().unwrap_or_default();
            self.reads.insert((position as u64 + 1, read), committed);
        }
        nodes[position].step(event)
    }

    fn before_action(&mut self, node: &TestNode, action: &Action) {
        let id = node.status().id.0;
        match action {
            Action::Send(message) => self.sent(message, node),
            Action::Apply { first, last } => {
                for entry in entries_between(node, *first, *last).unwrap() {
                    self.apply(node.storage(), &entry);
                }
            }
            Action::ReadReady { read, index, .. } => {
                assert!(node.last_applied() >= *index, "a read is served before its entries are applied");
                let needed = self.reads.remove(&(id, *read)).expect("a read is answered once");
                assert!(*index >= needed, "stale read: {needed} was committed when it began, but it sees only {index}");
            }
            Action::ReadFailed { read, .. } => {
                assert!(self.reads.remove(&(id, *read)).is_some(), "a read is answered once");
            }
            _ => {}
        }
    }

    fn after_step(&mut self, nodes: &[TestNode]) {
        let states: Vec<NodeState> = nodes.iter().map(NodeState::of).collect();
        if states == self.checked {
            return;
        }
        self.checked = states;
        let chains: Vec<Vec<(Term, Digest)>> = nodes.iter().map(|node| self.chain(node)).collect();
        self.election_safety(nodes);
        self.leader_append_only(nodes, &chains);
        log_matching(&chains);
        self.commits(nodes, &chains);
        self.leader_completeness(nodes, &chains);
        self.configurations(nodes);
    }

    fn before_restart(&mut self, node: &TestNode, storage: &BufferedStorage) {
        let id = node.status().id;
        if node.storage().incarnation() != storage.incarnation() {
            self.lost.push(node.storage().clone());
        }
        self.checked.clear();
        self.leader_logs.remove(&id);
        self.configurations.remove(&id);
        self.reads.retain(|(node, _), _| *node != id.0);
    }
}

impl Safety {
    /// Only one node of the cluster is real, and the test plays the others. Their disks cannot be checked.
    pub fn trust_other_nodes(&mut self) {
        self.trusts_other_nodes = true;
    }

    /// The entries up to this index were committed before the test began.
    pub fn set_initial_commit(&mut self, last: u64) {
        self.initial_commit = LogIndex(last);
    }

    pub fn unanswered_reads(&self) -> usize {
        self.reads.len()
    }

    /// The terms that had a leader.
    pub fn terms_led(&self) -> BTreeSet<Term> {
        self.leader_of.keys().copied().collect()
    }

    /// "At most one leader can be elected in a given term."
    fn election_safety(&mut self, nodes: &[TestNode]) {
        for status in nodes.iter().map(Node::status).filter(|status| status.role == RoleName::Leader) {
            let first = *self.leader_of.entry(status.term).or_insert(status.id);
            assert_eq!(first, status.id, "Election Safety: two leaders in term {}", status.term);
        }
    }

    /// "A leader never overwrites or deletes entries in its log; it only appends new entries."
    fn leader_append_only(&mut self, nodes: &[TestNode], chains: &[Vec<(Term, Digest)>]) {
        for (node, chain) in nodes.iter().zip(chains) {
            let status = node.status();
            if status.role != RoleName::Leader {
                self.leader_logs.remove(&status.id);
                continue;
            }
            let now: Vec<Digest> = chain.iter().map(|(_, digest)| *digest).collect();
            if let Some((term, before)) = self.leader_logs.get(&status.id)
                && *term == status.term
            {
                assert!(now.starts_with(before), "Leader Append-Only: node {}", status.id);
            }
            self.leader_logs.insert(status.id, (status.term, now));
        }
    }

    /// A newly committed entry equals the first entry that was committed at its index, and is durable on a quorum. The
    /// quorum is that of the configuration before the step, because the step that commits a joint configuration also
    /// leaves it.
    fn commits(&mut self, nodes: &[TestNode], chains: &[Vec<(Term, Digest)>]) {
        for (node, chain) in nodes.iter().zip(chains) {
            let commit = node.commit_index();
            let compacted = node.status().first_index.prev();
            for (at, seen) in chain.iter().enumerate().take(commit.0 as usize).skip(compacted.0 as usize) {
                let index = LogIndex(at as u64 + 1);
                if let Some(first) = self.committed.get(&index) {
                    assert_eq!(first, seen, "two entries are committed at {index}");
                    continue;
                }
                let status = node.status();
                let configuration = self.configurations.get(&status.id).unwrap_or(&status.configuration);
                let holds = |id: NodeId| {
                    if self.trusts_other_nodes || index <= self.initial_commit {
                        return true;
                    }
                    let recorded = configuration.incarnation(id);
                    let lost = self.lost.iter().filter(|disk| recorded.is_known() && disk.incarnation() == recorded);
                    let mut disks = lost.chain([nodes[id.0 as usize - 1].storage()]);
                    disks.any(|disk| recorded.matches(disk.incarnation()) && has_durable(disk, index, seen.0))
                };
                assert!(configuration.is_quorum(holds), "entry {index} is committed without a durable quorum");
                self.committed.insert(index, *seen);
            }
        }
    }

    /// "If a log entry is committed in a given term, then that entry will be present in the logs of the leaders for
    /// all higher-numbered terms."
    fn leader_completeness(&self, nodes: &[TestNode], chains: &[Vec<(Term, Digest)>]) {
        let newest = nodes.iter().map(Node::status).filter(|status| status.role == RoleName::Leader);
        let Some(leader) = newest.max_by_key(|status| status.term) else { return };
        let chain = &chains[leader.id.0 as usize - 1];
        for (index, committed) in &self.committed {
            let held = chain.get(index.0 as usize - 1);
            let is_deposed = self.leader_of.keys().next_back().is_some_and(|term| *term > leader.term);
            assert!(is_deposed || held == Some(committed), "Leader Completeness: {} lacks {index}", leader.id);
        }
    }

    /// Each log has at most one uncommitted configuration, and all quorums of consecutive configurations intersect.
    fn configurations(&mut self, nodes: &[TestNode]) {
        let committed = self.committed.keys().next_back().copied().unwrap_or_default();
        for node in nodes {
            let status = node.status();
            self.configurations.insert(status.id, status.configuration.clone());
            let snapshot = node.storage().snapshot_meta().unwrap();
            let mut before = snapshot.configuration;
            let mut uncommitted = 0;
            for entry in all_entries(node).into_iter().filter(|entry| entry.index > snapshot.last_included_index) {
                let Payload::Configuration(bytes) = &entry.payload else { continue };
                let configuration = Configuration::from_bytes(bytes).unwrap();
                let pair = (before.to_bytes(), configuration.to_bytes());
                if !self.intersecting.contains(&pair) {
                    let disjoint = disjoint_quorums(&before, &configuration);
                    assert_eq!(disjoint, None, "{before}, and at {} {configuration}", entry.index);
                    self.intersecting.insert(pair);
                }
                before = configuration;
                uncommitted += u32::from(entry.index > committed);
            }
            assert!(
                self.trusts_other_nodes || uncommitted <= 1,
                "{uncommitted} uncommitted configurations: node {}",
                status.id
            );
            assert_eq!(status.configuration, before, "node {} uses the latest configuration in its log", status.id);
        }
    }

    /// "If a server has applied a log entry at a given index to its state machine, no other server will ever apply a
    /// different log entry for the same index."
    fn apply(&mut self, disk: &BufferedStorage, entry: &Entry) {
        let this = (entry.term, disk.digest(entry.index).unwrap().unwrap());
        let first = *self.applied.entry(entry.index).or_insert(this);
        assert_eq!(first, this, "State Machine Safety: another entry was applied at {}", entry.index);
    }

    /// Terms and digests of all entries in a node's log. For compacted entries, those that were committed.
    fn chain(&self, node: &TestNode) -> Vec<(Term, Digest)> {
        let last_compacted = node.status().first_index.prev();
        let unknown = (Term(0), Digest([0; 32]));
        let committed = |index| self.committed.get(&LogIndex(index)).copied().unwrap_or(unknown);
        let mut chain: Vec<(Term, Digest)> = (1..=last_compacted.0).map(committed).collect();
        let mut digest = node.digest(last_compacted).unwrap().unwrap();
        let is_known = last_compacted.0 > 0 && !self.trusts_other_nodes;
        assert!(!is_known || committed(last_compacted.0).1 == digest, "the log continues an uncommitted entry");
        let link = |entry: &Entry| {
            digest = short_hash(&digest, entry);
            (entry.term, digest)
        };
        chain.extend(all_entries(node).iter().map(link));
        chain
    }

    /// Terms, votes and entries are durable before a message reveals them. A disk votes once per term.
    fn sent(&mut self, message: &Message, node: &TestNode) {
        let disk = node.storage();
        let hard_state = disk.durable().hard_state().unwrap();
        assert!(hard_state.current_term >= message.term, "a term is sent before it is durable: {message:?}");
        match &message.body {
            Body::RequestVoteResponse(response) if response.vote_granted => {
                assert_eq!(hard_state.voted_for, Some(message.to), "a vote is sent before it is durable (fault E2)");
                let voter = (message.from, message.from_incarnation, message.term);
                let first = *self.votes.entry(voter).or_insert(message.to);
                assert_eq!(first, message.to, "node {} votes twice in term {}", message.from, message.term);
            }
            Body::AppendEntriesResponse(AppendEntriesResponse::Accepted { match_index }) => {
                let last = disk.durable().last_index();
                assert!(last >= *match_index, "an entry is acknowledged before it is durable (fault D5)");
                if let Some(mine) = all_entries(node).iter().find(|entry| entry.index == *match_index) {
                    assert!(has_durable(disk, *match_index, mine.term), "another entry is durable at {match_index}");
                }
            }
            _ => {}
        }
    }
}

/// Whether the committed entry with this index and term is durable, in the log or in the snapshot.
fn has_durable(disk: &BufferedStorage, index: LogIndex, term: Term) -> bool {
    let disk = disk.durable();
    disk.snapshot_meta().unwrap().last_included_index >= index || disk.term(index) == Ok(term)
}

/// "If two logs contain an entry with the same index and term, then the logs are identical in all entries up through
/// the given index."
fn log_matching(chains: &[Vec<(Term, Digest)>]) {
    for (a, b) in chains.iter().flat_map(|a| chains.iter().map(move |b| (a, b))) {
        let last_equal_term = a.iter().zip(b).rposition(|(a, b)| a.0 == b.0);
        if let Some(at) = last_equal_term {
            assert_eq!(a[..=at], b[..=at], "Log Matching: equal terms at {}, but the logs differ up to there", at + 1);
        }
    }
}

/// Finds two quorums without a common voter by trying all sets.
fn disjoint_quorums(a: &Configuration, b: &Configuration) -> Option<Vec<NodeId>> {
    let all: BTreeSet<NodeId> = a.members().into_iter().chain(b.members()).collect();
    (0_u32..1 << all.len()).find_map(|mask| {
        let chosen = |id: NodeId| all.iter().zip(0..).any(|(other, bit)| *other == id && mask & (1 << bit) != 0);
        let are_disjoint = a.is_quorum(chosen) && b.is_quorum(|id| !chosen(id));
        are_disjoint.then(|| all.iter().copied().filter(|id| chosen(*id)).collect())
    })
}
