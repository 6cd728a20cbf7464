//! The effect of an input on one server, and through it on the cluster.

use std::cell::RefCell;
use std::collections::HashMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::rc::Rc;
use std::sync::Arc;

use raft_core::config::MembershipChange;
use raft_core::message::{AppendEntriesResponse, Body, PreVoteResponse, ReadId};
use raft_core::storage::Incarnation;
use raft_core::{Action, Configuration, Entry, Event, LogIndex, Message, Node, NodeId, Payload, Storage};

use crate::disk::ModelDisk;
use crate::past::{Commit, is_durable};
use crate::reads::ReadEnd;
use crate::state::{ClusterState, ModelServer, SentMessage};
use crate::{ClusterModel, Defect, PROMISES, SERVERS};

/// The part of a [`ModelStep`](crate::ModelStep) that concerns its server.
#[derive(Clone, Copy, Hash)]
pub(crate) enum Input<'a> {
    Message(&'a SentMessage),
    Campaign,
    /// The number distinguishes the commands.
    Propose(u8),
    Read(ReadId),
    Change,
    Tick,
    Persist,
    /// The number counts the pending writes that are on disk.
    Crash(usize),
    Wipe,
}

/// The result of an input. It does not depend on the rest of the cluster.
struct Outcome {
    server: Arc<ModelServer>,
    sent: Vec<SentMessage>,
    commits: Vec<Commit>,
    read_ends: Vec<ReadEnd>,
    keeps_promises: bool,
}

impl ClusterModel {
    pub(crate) fn step(&self, state: &mut ClusterState, at: usize, input: Input) {
        let outcome = self.outcome(&state.servers[at], input);
        for commit in &outcome.commits {
            state.record_commit(at, commit);
        }
        for end in &outcome.read_ends {
            state.record_read_end(end);
        }
        let disk = outcome.server.node.storage();
        state.past.entry_removed |= disk.has_truncated();
        state.past.configuration_reverted |= disk.has_reverted_configuration();
        state.servers[at] = Arc::clone(&outcome.server);
        state.network.extend_from_slice(&outcome.sent);

        // The first event after a restart changes a node in any case, so the check below would fail.
        let has_restarted = matches!(input, Input::Crash(_) | Input::Wipe);
        let obsolete = if has_restarted { Vec::new() } else { state.remove_obsolete_responses(at) };
        let have_no_effect = obsolete.iter().all(|response| {
            let next = self.outcome(&outcome.server, Input::Message(response));
            next.sent.is_empty() && next.server.digest == outcome.server.digest
        });
        if !outcome.keeps_promises || !have_no_effect {
            state.past.broken.get_or_insert(PROMISES);
        }
        state.network.sort_by_key(|sent| sent.digest);
        state.record_leaders();
    }

    /// Caches [`compute`](Self::compute). A node is deterministic, and each of its states occurs in many cluster
    /// states.
    fn outcome(&self, server: &ModelServer, input: Input) -> Rc<Outcome> {
        thread_local!(static OUTCOMES: RefCell<HashMap<u64, Rc<Outcome>>> = RefCell::default());
        let key = BuildHasherDefault::<DefaultHasher>::new().hash_one((self, server.digest, input));
        let compute = || Rc::new(self.compute(server.node.clone(), input));
        OUTCOMES.with_borrow_mut(|outcomes| Rc::clone(outcomes.entry(key).or_insert_with(compute)))
    }

    fn compute(&self, mut node: Node<ModelDisk>, input: Input) -> Outcome {
        let event = match input {
            Input::Message(sent) => Event::Message(self.with_defect(&sent.message)),
            Input::Campaign => Event::Campaign,
            Input::Propose(number) => Event::Propose(vec![format!("command {number}").into()]),
            Input::Read(read) => Event::Read(read),
            Input::Change => {
                let voters = self.target_voters.iter().copied().map(NodeId).collect();
                let change = MembershipChange { voters, learners: Vec::new(), catch_up: false, addresses: Vec::new() };
                Event::ChangeMembership(change)
            }
            Input::Tick => Event::Tick,
            Input::Persist => Event::Persisted(node.storage_mut().persist(1)),
            Input::Crash(also) => return self.restart(&node, node.storage().clone().crash(also, self.defect)),
            Input::Wipe => {
                let unused = Incarnation(SERVERS + 1);
                let incarnation =
                    if self.defect == Defect::ReusesIncarnation { node.storage().incarnation() } else { unused };
                return self.restart(&node, self.empty_disk(incarnation));
            }
        };
        self.run(node, vec![event])
    }

    fn restart(&self, node: &Node<ModelDisk>, disk: ModelDisk) -> Outcome {
        self.run(Node::new(self.config(node.status().id.0), disk).unwrap(), Vec::new())
    }

    /// Passes events to a node, and performs its actions.
    fn run(&self, mut node: Node<ModelDisk>, mut events: Vec<Event>) -> Outcome {
        let mut sent = Vec::new();
        let mut commits = Vec::new();
        let mut read_ends = Vec::new();
        let mut keeps_promises = true;
        while let Some(event) = events.pop() {
            let last = node.storage().last_index();
            let commit = node.commit_index();
            let actions = node.step(event);
            if node.commit_index() > commit {
                commits.push(Commit { index: node.commit_index(), last, disk: node.storage().clone() });
            }
            for action in actions {
                match action {
                    Action::Send(message) if !self.bounds.pre_votes && matches!(message.body, Body::PreVote(_)) => {
                        events.push(Event::Message(pre_vote_granted(&message)));
                    }
                    Action::Send(mut message) => {
                        if let Body::RequestVote(request) = &mut message.body {
                            request.leadership_transfer |= !self.bounds.leader_stickiness;
                        }
                        keeps_promises &= is_durable(&message, node.storage());
                        sent.push(SentMessage::new(message));
                    }
                    Action::Persist(write) => node.storage_mut().write(write).unwrap(),
                    Action::Apply { last, .. } => events.push(Event::Applied(last)),
                    Action::ReadReady { read, .. } => {
                        read_ends.push(ReadEnd::Served { read, applied: node.last_applied() });
                    }
                    Action::ReadFailed { read, .. } => read_ends.push(ReadEnd::Refused { read }),
                    Action::Halt(fault) => panic!("server {} halts: {fault}", node.status().id),
                    _ => {}
                }
            }
            let disk = node.storage_mut();
            if events.is_empty() && disk.pending() > 0 {
                if self.defect == Defect::ReportsEarly {
                    events.extend(disk.report_early().map(Event::Persisted));
                } else if !self.bounds.late_writes {
                    events.push(Event::Persisted(disk.persist(usize::MAX)));
                }
            }
        }
        Outcome { server: Arc::new(ModelServer::new(node)), sent, commits, read_ends, keeps_promises }
    }

    fn with_defect(&self, message: &Message) -> Message {
        let mut message = message.clone();
        match &mut message.body {
            Body::RequestVoteResponse(response) if self.defect == Defect::GrantsRefusedVotes => {
                response.vote_granted = true;
            }
            Body::AppendEntriesResponse(AppendEntriesResponse::Accepted { match_index })
                if self.defect == Defect::AcceptsOneMore =>
            {
                *match_index = match_index.next();
            }
            Body::ReadIndexResponse(response) if self.defect == Defect::LowersReadIndex => {
                response.index = response.index.map(LogIndex::prev);
            }
            Body::AppendEntries(request) if self.defect == Defect::SkipsJoint => {
                request.entries = request.entries.iter().map(without_joint).collect();
            }
            _ => {}
        }
        message
    }
}

fn pre_vote_granted(request: &Message) -> Message {
    let granted = PreVoteResponse { next_term: request.term.next(), vote_granted: true };
    let body = Body::PreVoteResponse(granted);
    Message {
        from: request.to,
        to: request.from,
        from_incarnation: request.to_incarnation,
        to_incarnation: request.from_incarnation,
        body,
        ..*request
    }
}

fn without_joint(entry: &Entry) -> Entry {
    let Payload::Configuration(bytes) = &entry.payload else { return entry.clone() };
    let joint = Configuration::from_bytes(bytes).unwrap();
    if !joint.is_joint() {
        return entry.clone();
    }
    let left = Configuration::joint(joint.voters().to_vec(), [], joint.learners().to_vec());
    Entry { payload: Payload::Configuration(left.to_bytes().into()), ..entry.clone() }
}
