//! The operator creates a cluster with `init`, in plans that begin with it, and by mistake on a replaced server.
//!
//! As a real server does, the receiver of the request first collects a report from each other server. The operator is
//! impatient: it repeats the request on any server until an entry is committed, and may send it to several at once.

use raft_core::error::InitRefusal;
use raft_core::{NodeId, Storage};

use super::server::CrashAt;
use super::{World, WorldEvent};
use crate::oracle::check;
use crate::report::Failure;
use crate::time::{Time, between, chance};
use crate::trace::TraceEvent;

impl<S: Storage> World<'_, S> {
    /// Whether the operator still has to create the cluster.
    pub(super) fn awaits_init(&self) -> bool {
        self.plan.shape.begins_with_init && self.oracle.committed().0 == 0
    }

    /// Sends `init` to random servers, and queues the next attempt. It must succeed if all servers are empty.
    pub(super) fn init(&mut self) -> Result<(), Failure> {
        if !self.awaits_init() {
            return Ok(());
        }
        self.queue.push(self.now + RETRY_INTERVAL, WorldEvent::Init);
        let responding = self.servers.iter().filter(|server| !server.is_paused());
        let reports: Vec<_> =
            responding.filter_map(|server| Some((server.id, server.replica()?.node().report_empty().ok()?))).collect();
        let are_all_empty = reports.len() == self.servers.0.len();

        // A later receiver gets the same reports, which are outdated by then.
        for id in reports.iter().map(|(id, _)| *id) {
            let is_receiver = chance(&mut self.fault_rng, RECEIVER_PERMILLE);
            if !is_receiver {
                continue;
            }
            if are_all_empty {
                self.maybe_crash_during_init(id);
            }
            let others = reports.iter().filter(|(other, _)| *other != id).map(|(_, report)| report.clone()).collect();
            let Some(process) = self.servers.process_mut(id) else { continue };
            process.end_rest();
            let result = process.replica.init(others);
            check(result.is_ok() == are_all_empty, "init", || {
                format!("{} servers are empty, and server {id} responds with {result:?}", reports.len())
            })?;
            if are_all_empty {
                *self.faults.entry("init").or_default() += 1;
                self.record(|| TraceEvent::Fault { words: format!("the operator creates the cluster on server {id}") });
            }
            self.schedule_poll(id);
            self.after_input(id)?;
        }
        Ok(())
    }

    /// Tries to create a new cluster on a replaced server. Another server has data, so that must fail.
    pub(super) fn init_by_mistake(&mut self, id: NodeId) -> Result<(), Failure> {
        let others = self.servers.iter().filter(|server| server.id != id);
        let reports = others.filter_map(|server| server.replica()?.node().report_empty().ok()).collect();
        let Some(process) = self.servers.process_mut(id) else { return Ok(()) };
        let result = process.replica.init(reports);
        let is_expected = match result {
            // The report of the server with data is missing.
            Err(InitRefusal::OtherList(_)) => true,
            // The rejoin has begun.
            Err(InitRefusal::NotEmpty(server)) => server == id,
            Err(InitRefusal::Unusable(server)) => server == id && process.replica.is_halted(),
            _ => false,
        };
        check(is_expected, "init", || format!("a cluster exists, and server {id} responds with {result:?}"))
    }

    /// The faults of a plan would hardly ever hit the one write of an `init`.
    fn maybe_crash_during_init(&mut self, id: NodeId) {
        let crashes = self.phase.has_faults() && !self.plan.faults.is_empty() && chance(&mut self.fault_rng, 300);
        let Some(server) = self.servers.get_mut(id) else { return };
        if crashes && let Some(process) = &mut server.process {
            let durable = chance(&mut self.fault_rng, 500);
            let down = between(&mut self.fault_rng, Time::ZERO, Time::secs(1));
            process.crash_at = Some(CrashAt { writes: server.device.disk.writes() + 1, durable, down });
        }
    }
}

/// The time between two attempts. It is shorter than most elections, so attempts also arrive during the first one.
const RETRY_INTERVAL: Time = Time::millis(50);

/// The probability that an attempt reaches a given server. Many attempts then reach one, and many reach several.
const RECEIVER_PERMILLE: u32 = 400;
