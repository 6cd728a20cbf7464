//! Wraps the key-value workload to record the log positions of each write, so that a scenario can detect duplicates.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use raft_core::NodeId;
use raft_core::machine::Position;
use raft_kv::KvMachine;
use raft_kv::internals::KvCommand;
use raft_kv_sim::plan::RunPlan;
use raft_kv_sim::workload::{CallOutcome, ClientContext, Workload};
use raft_kv_sim::{KvWorkload, kv_simulation, with_short_history};
use raft_typed::internals::OperationId;
use raft_typed::session::{SessionLimits, Sessions};

use super::{ObservedRun, run_in};

#[derive(Debug, Default)]
pub struct Seen {
    pub places: BTreeMap<OperationId, BTreeSet<(u64, u32)>>,
    by_server: BTreeMap<NodeId, BTreeSet<OperationId>>,
    pub from_snapshot: usize,
}

struct Watching {
    clients: KvWorkload,
    seen: Arc<Mutex<Seen>>,
}

impl Workload for Watching {
    delegate::delegate! {
        to self.clients {
            fn wake(&mut self, client: u32, io: &mut ClientContext<'_>);
            fn receive_response(&mut self, client: u32, from: NodeId, call: u64, outcome: CallOutcome, io: &mut ClientContext<'_>);
            fn finish(&mut self);
            fn begin_last(&mut self);
            fn pending(&self) -> usize;
            fn completed(&self) -> u64;
            fn check(&self) -> Result<(), String>;
        }
    }

    fn applied(&mut self, server: NodeId, at: &Position, command: &[u8], reply: &[u8]) -> Result<(), String> {
        if let Ok(KvCommand::Write { request, .. }) = KvCommand::decode(command) {
            let seen = &mut *self.seen.lock().unwrap();
            let places = seen.places.entry(request).or_default();
            places.insert((at.index.0, at.number));
            let came_before = places.first().is_some_and(|first| *first < (at.index.0, at.number));
            let is_new_here = seen.by_server.entry(server).or_default().insert(request);
            seen.from_snapshot += usize::from(came_before && is_new_here);
        }
        self.clients.applied(server, at, command, reply)
    }
}

pub fn watched(plan: RunPlan) -> (ObservedRun, Arc<Mutex<Seen>>) {
    let seen = Arc::new(Mutex::new(Seen::default()));
    let of_clients = Arc::clone(&seen);
    let clients = move |plan: &RunPlan| Watching {
        clients: KvWorkload::new(plan.seed, plan.shape.clients),
        seen: Arc::clone(&of_clients),
    };
    // There are enough sessions for all clients, so none may expire.
    let machine = || with_short_history(Sessions::new(KvMachine::default(), SessionLimits::default()));
    (run_in(&kv_simulation().state_machine(machine).workload(clients), plan), seen)
}
