//! Checks that no other host runs a group, before a restore or a forced recovery.
//!
//! Both begin a new *lineage* of the group: a log that the old servers refuse. If these still ran, the group would
//! exist twice, and clients could write to either. The hosts keep running for their other groups, so a refused
//! connection would prove nothing. Each host answers for the group instead. One that does not answer may still run it
//! (fault C7).

use alloc::collections::BTreeSet;

use crate::types::message::recovery::Content;
use crate::types::message::{Body, Message};
use crate::types::{NodeId, Term};

/// Asks other servers whether they run a group. Send its [`questions`](Self::questions) repeatedly, until all have
/// answered or a time limit has passed.
#[derive(Debug)]
pub struct StopProbe {
    id: NodeId,
    /// Never includes this server.
    asked: BTreeSet<NodeId>,
    /// The servers that have not answered.
    silent: BTreeSet<NodeId>,
    /// The last server that has answered that it runs the group. A later negative answer does not clear this.
    running: Option<NodeId>,
}

impl StopProbe {
    /// A probe of server `id`, which asks these servers.
    #[must_use]
    pub fn new(id: NodeId, asked: impl IntoIterator<Item = NodeId>) -> Self {
        let asked: BTreeSet<NodeId> = asked.into_iter().filter(|other| *other != id).collect();
        Self { id, silent: asked.clone(), asked, running: None }
    }

    /// Returns a question for each server, even if it has answered. That answer may have come from an old machine with
    /// the same id, while the current one runs the group.
    pub fn questions(&self) -> impl Iterator<Item = Message> {
        // A probe has neither a term nor the id of a running recovery, so both are 0.
        self.asked.iter().map(|to| Message::new(self.id, *to, Term(0), Content::AskOpen.into_body(0)))
    }

    /// Handles a message for the group, and returns the response to it.
    pub fn receive(&mut self, message: &Message) -> Option<Message> {
        let Body::Recovery(body) = &message.body else { return None };
        if matches!(body.content, Content::Open | Content::GroupClosed) {
            self.silent.remove(&message.from);
        }
        if body.content == Content::Open {
            self.running = Some(message.from);
        }

        // Two hosts must not restore the group at the same time, so to another probe this one counts as running it.
        answer_probe(message, true)
    }

    /// A server that runs the group with data.
    #[must_use]
    pub const fn running(&self) -> Option<NodeId> {
        self.running
    }

    /// The servers that have not answered. They may run the group.
    pub fn silent(&self) -> impl Iterator<Item = NodeId> {
        self.silent.iter().copied()
    }
}

/// Returns the response if `message` is the question of a probe. `is_open` is whether this host runs the group.
pub(super) fn answer_probe(message: &Message, is_open: bool) -> Option<Message> {
    let is_question = matches!(&message.body, Body::Recovery(body) if body.content == Content::AskOpen);
    if !is_question {
        return None;
    }
    let answer = if is_open { Content::Open } else { Content::GroupClosed };
    Some(Message::new(message.to, message.from, Term(0), answer.into_body(0)))
}
