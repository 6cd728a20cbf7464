//! A leader with another history contacts a server, which must then halt instead of serving its own history.
//!
//! Two histories only arise from the losses that `docs/reference/limits.md` lists, after which the oracle could check
//! nothing else. So the world forges the leader's message, and restarts the server before it can respond.

use std::sync::Arc;

use raft_core::message::{AppendEntries, Body};
use raft_core::replica::Input;
use raft_core::storage::{Incarnation, LineageId};
use raft_core::{Digest, Message, Node, NodeId, Storage};

use super::World;
use crate::oracle::check;
use crate::plan::{FirstStart, number_of};
use crate::report::Failure;
use crate::time::Time;

impl<S: Storage> World<'_, S> {
    /// Sends the message to a sole founder or to a follower. Returns `false` if the fault is skipped.
    pub(super) fn send_as_foreign_leader(&mut self, id: NodeId, down: Time) -> Result<bool, Failure> {
        let has_recovered = self.oracle.has_recovered() || self.disaster.is_some();
        let shape = &self.plan.shape;
        let began_alone = shape.voters == 1 && shape.first_start != FirstStart::UnrecordedDisk;
        let has_founded_alone = began_alone && id == NodeId(1) && !has_recovered;
        let Some(server) = self.servers.get_mut(id).filter(|server| server.disk_fails_until.is_none()) else {
            return Ok(false);
        };
        let is_first_disk = server.incarnation == Incarnation(number_of(id).into());
        let Some(process) = server.process.as_mut().filter(|process| process.held.is_none()) else { return Ok(false) };
        process.end_rest();
        let node = process.replica.node();
        let is_sole_founder = has_founded_alone && is_first_disk && node.configuration().members() == [id];
        let forged = if is_sole_founder { from_other_cluster(id, node) } else { with_other_hash(id, node) };
        let Some(message) = forged else { return Ok(false) };

        process.accept(Input::Message(message));
        check(process.replica.node().is_halted(), "two histories", || {
            format!("server {id} carries on after a leader with another history has contacted it")
        })?;
        self.restart(id, down);
        Ok(true)
    }
}

/// Returns a message from a cluster in which server `id` has another disk. `None` until this node has a log.
fn from_other_cluster(id: NodeId, node: &Node<impl Storage>) -> Option<Message> {
    let message = empty_append(NodeId(id.0 + 1), id, node)?;
    Some(Message { lineage: LineageId(!node.lineage().0), to_incarnation: message.to_incarnation.vacated(), ..message })
}

/// Returns a message from this node's leader with another hash for its last committed entry. `None` unless the node
/// follows a leader, and computes hashes.
fn with_other_hash(id: NodeId, node: &Node<impl Storage>) -> Option<Message> {
    let leader = node.leader().filter(|leader| *leader != id)?;
    let mut message = empty_append(leader, id, node)?;
    let Body::AppendEntries(append) = &mut message.body else { return None };
    let Digest(own) = node.digest(append.prev_log_index).ok()??;
    append.prev_log_hash = Some(Arc::new(Digest(own.map(|byte| !byte))));
    Some(message)
}

/// Returns an append that follows this node's last committed entry, if it has one.
fn empty_append(from: NodeId, to: NodeId, node: &Node<impl Storage>) -> Option<Message> {
    let commit = node.commit_index();
    let prev_log_term = node.storage().term(commit).ok().filter(|_| commit.0 > 0 && commit == node.last_applied())?;
    let entries = Arc::default();
    let append =
        AppendEntries { prev_log_index: commit, prev_log_term, prev_log_hash: None, leader_commit: commit, entries };
    Some(Message {
        lineage: node.lineage(),
        settings: node.settings_digest(),
        to_incarnation: node.storage().incarnation(),
        ..Message::new(from, to, node.current_term(), Body::AppendEntries(append))
    })
}
