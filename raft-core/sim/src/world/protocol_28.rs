//! A cluster that release 0.4.0 has begun, and in which some servers still speak its protocol.
//!
//! The disks begin as that release could leave them: with a no-op, and a configuration that lacks the disk of the last
//! voter. The old servers run today's code, but the world removes the mark from the messages that they send and
//! receive. They and their peers then treat each other as servers of protocol 28.

use raft_core::message::Body;
use raft_core::storage::{HardState, LineageId, WriteOp};
use raft_core::{Configuration, Entry, LogIndex, Message, NodeId, Payload, Storage, Term};

use super::World;
use crate::oracle::check;
use crate::plan::{FirstStart, number_of};
use crate::report::Failure;

impl<S: Storage> World<'_, S> {
    /// Writes the first entries to the disks of the recorded voters, in plans that begin on the previous release.
    pub(super) fn write_previous_release(&mut self) -> Result<(), Failure> {
        let shape = &self.plan.shape;
        if shape.first_start != FirstStart::PreviousRelease {
            return Ok(());
        }
        // That release recorded at least a quorum.
        let recorded = if shape.voters >= 3 { shape.voters - 1 } else { shape.voters };
        let mut members = Configuration::new(shape.first_servers(shape.voters));
        for server in self.servers.iter().filter(|server| number_of(server.id) <= recorded) {
            members = members.with_incarnation(server.id, server.incarnation);
        }

        let term = Term(1);
        let payloads = [Payload::Noop, Payload::Configuration(members.to_bytes().into())];
        let entries: Vec<Entry> =
            (1..).zip(payloads).map(|(index, payload)| Entry { index: LogIndex(index), term, payload }).collect();
        let hard_state = HardState { current_term: term, lineage: LineageId(1), ..HardState::default() };
        for id in shape.first_servers(recorded) {
            let append = WriteOp::Append { entries: entries.clone().into(), digests: None };
            self.write_offline(id, [WriteOp::HardState(hard_state), append]).map_err(|error| {
                Failure::new("starts", format!("the disk of server {id} cannot be written: {error}"))
            })?;
        }
        Ok(())
    }

    /// Whether this server speaks protocol 28. The bits of the seed decide that.
    pub(super) fn speaks_28(&self, id: NodeId) -> bool {
        self.plan.shape.first_start == FirstStart::PreviousRelease
            && self.plan.seed.rotate_right(number_of(id)) & 1 == 1
    }

    /// Removes the mark from a message from or to an old server, and checks that it gets none that it couldn't decode.
    pub(super) fn pass_protocol_28(&self, message: &mut Message) -> Result<(), Failure> {
        if !self.speaks_28(message.from) && !self.speaks_28(message.to) {
            return Ok(());
        }
        if matches!(message.body, Body::Greeting28(_)) || message.compares_clocks() {
            message.settings = 0;
        }
        check(!matches!(message.body, Body::Greeting(_)) && !message.compares_clocks(), "protocol 28", || {
            format!("server {} sends a message of protocol 29 to server {}", message.from, message.to)
        })
    }

    /// Checks that the configuration of server `id` has no vacancy for a server that speaks protocol 28.
    pub(super) fn check_vacancy_is_understood(&self, id: NodeId) -> Result<(), Failure> {
        let Some(replica) = self.servers.get(id).and_then(|server| server.replica()) else { return Ok(()) };
        let members = replica.node().configuration();
        let vacant = members.members().into_iter().find(|member| members.incarnation(*member).is_vacant());
        check(vacant.is_none_or(|vacant| !self.speaks_28(vacant)), "protocol 28", || {
            format!("server {id} has a vacant seat for server {vacant:?}, which can't understand it")
        })
    }
}
