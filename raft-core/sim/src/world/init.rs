//! The operator creates a cluster with `init`, in plans that begin with it, and by mistake on a replaced server.
//!
//! The operator is impatient: it repeats the call on any server until an entry is committed, and may send it to several
//! at once. Some calls bring their own list of members, so that different proposals compete, and a few of those lists
//! lack a server.

use raft_core::replica::{Operation, Outcome};
use raft_core::{Configuration, NodeId, Storage};

use super::liveness::{Patience, RequestKind};
use super::{World, WorldEvent};
use crate::network::address;
use crate::report::Failure;
use crate::time::{Time, chance};
use crate::trace::TraceEvent;

impl<S: Storage> World<'_, S> {
    /// Whether the operator still has to create the cluster.
    fn awaits_init(&self) -> bool {
        self.plan.shape.begins_with_init && self.is_founding()
    }

    /// Calls `init` on random servers, and queues the next attempt.
    pub(super) fn init(&mut self) -> Result<(), Failure> {
        if !self.awaits_init() {
            return Ok(());
        }
        self.queue.push(self.now + RETRY_INTERVAL, WorldEvent::Init);
        for id in self.plan.shape.servers() {
            let is_receiver = chance(&mut self.fault_rng, RECEIVER_PERMILLE);
            if !is_receiver {
                continue;
            }
            self.founding.is_init_called = true;
            let is_list_short = chance(&mut self.fault_rng, SHORT_LIST_PERMILLE);
            self.call_init(id, self.plan.shape.voters - u32::from(is_list_short), false)?;
        }
        Ok(())
    }

    /// Tries to create a new cluster on a replaced server. Another server has data, so that must fail.
    pub(super) fn init_by_mistake(&mut self, id: NodeId) -> Result<(), Failure> {
        // A server that has only received the first entry takes the call for a retry, and changes nothing.
        let is_empty =
            self.servers.get(id).and_then(|server| server.replica()).is_some_and(|it| it.status().last_index.0 == 0);
        self.call_init(id, self.plan.shape.voters + self.plan.shape.others, is_empty)
    }

    /// Checks the outcome of a call.
    pub(super) fn check_init(&mut self, id: NodeId, outcome: &Outcome, must_fail: bool) -> Result<(), Failure> {
        match outcome {
            Outcome::Done if must_fail => {
                Err(Failure::new("init", format!("a cluster exists, and server {id} begins another")))
            }
            Outcome::Done => {
                *self.faults.entry("init").or_default() += 1;
                self.record(|| TraceEvent::Fault { words: format!("the operator creates the cluster on server {id}") });
                Ok(())
            }
            Outcome::Unfounded(refusal) if self.awaits_init() => self.check_advice(id, *refusal),
            _ => Ok(()),
        }
    }

    /// Makes one call, unless the server is down or paused. If the call has a list, that ends with server `last`.
    fn call_init(&mut self, id: NodeId, last: u32, must_fail: bool) -> Result<(), Failure> {
        let listed = self.plan.shape.first_servers(last);
        let with_addresses =
            listed.clone().fold(Configuration::new(listed), |all, id| all.with_address(id, address(id)));
        let members = chance(&mut self.fault_rng, LIST_PERMILLE).then_some(with_addresses);
        // A call that waits for reports is repeated, and by then the server may no longer be empty.
        let patience = Patience::Deadline(if self.awaits_init() { RETRY_INTERVAL } else { Time::ZERO });
        let Some(process) = self.servers.process_mut(id).filter(|process| process.held.is_none()) else {
            return Ok(());
        };
        let request = process.request(RequestKind::Init, patience, Operation::Init(members));
        process.inits.insert(request, must_fail);
        self.schedule_poll(id);
        self.after_input(id)
    }
}

/// The time between two attempts. It is shorter than most elections, so attempts also arrive during the first one.
const RETRY_INTERVAL: Time = Time::millis(50);

/// The probability that an attempt reaches a given server. Many attempts then reach one, and many reach several.
const RECEIVER_PERMILLE: u32 = 400;

/// The probability that a call has a list of members.
const LIST_PERMILLE: u32 = 500;

/// The probability that such a list lacks the last server.
const SHORT_LIST_PERMILLE: u32 = 200;
