use std::sync::Arc;

use raft_core::message::{AppendEntriesResponse, Body, PreVoteResponse};
use raft_core::{Action, Configuration, Entry, Event, Message, Payload, Storage};

use crate::state::{ClusterState, ModelServer, SentMessage};
use crate::{ClusterModel, Defect};

impl ClusterModel {
    pub(crate) fn deliver(&self, state: &mut ClusterState, message: &Message) {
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
            Body::AppendEntries(request) if self.defect == Defect::SkipsJoint => {
                request.entries = request.entries.iter().map(without_joint).collect();
            }
            _ => {}
        }
        self.step(state, message.to.0 as usize - 1, message);
    }

    pub(crate) fn step(&self, state: &mut ClusterState, at: usize, event: impl Into<Event>) {
        let mut node = state.servers[at].node.clone();
        let mut sent = Vec::new();
        let mut events = vec![event.into()];
        while let Some(event) = events.pop() {
            let last = node.storage().last_index();
            let actions = node.step(event);
            state.record_commits(self.initial_voters, at, &node, last);
            for action in actions {
                match action {
                    Action::Send(message) if !self.bounds.pre_votes && matches!(message.body, Body::PreVote(_)) => {
                        events.push(Event::Message(pre_vote_granted(&message)));
                    }
                    Action::Send(mut message) => {
                        if let Body::RequestVote(request) = &mut message.body {
                            request.leadership_transfer |= !self.bounds.leader_stickiness;
                        }
                        state.past.check_promise(&message, node.storage());
                        sent.push(SentMessage::new(message));
                    }
                    Action::Persist(write) => node.storage_mut().write(write).unwrap(),
                    Action::Apply { last, .. } => events.push(Event::Applied(last)),
                    Action::Halt(fault) => panic!("server {} halts: {fault}", at + 1),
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
        state.past.entry_removed |= node.storage().has_truncated();
        state.past.configuration_reverted |= node.storage().has_reverted_configuration();
        state.servers[at] = Arc::new(ModelServer::new(node));
        state.network.extend(sent);
        state.drop_obsolete_responses(at);
        state.network.sort_by_key(|sent| sent.digest);
        state.record_leaders();
    }

    pub(crate) fn persist(&self, state: &mut ClusterState, at: usize) {
        let mut node = state.servers[at].node.clone();
        let written = node.storage_mut().persist(1);
        state.servers[at] = Arc::new(ModelServer::new(node));
        self.step(state, at, Event::Persisted(written));
    }
}

fn pre_vote_granted(request: &Message) -> Message {
    let granted = PreVoteResponse { next_term: request.term.next(), vote_granted: true };
    let body = Body::PreVoteResponse(granted);
    Message { from: request.to, to: request.from, body, ..*request }
}

fn without_joint(entry: &Entry) -> Entry {
    let Payload::Configuration(bytes) = &entry.payload else { return entry.clone() };
    let joint = Configuration::from_bytes(bytes).unwrap();
    let left = Configuration::joint(joint.voters().to_vec(), [], joint.learners().to_vec());
    Entry { payload: Payload::Configuration(left.to_bytes().into()), ..entry.clone() }
}
