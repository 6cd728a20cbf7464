//! Draws the faults that only some applications can have.

use raft_core::replica::ClusterRequest;
use rand::RngExt;

use super::draw::down;
use super::{FaultTarget, InjectedFault, RunPlan, ScheduledFault, number_of};
use crate::time::{Rng, Time, between, chance, rng};

impl RunPlan {
    /// Upgrades the servers in any order, and rolls some back, often after a snapshot. The operator asks for the activation of
    /// `version` at any time, also too early.
    pub(crate) fn add_upgrade(&mut self, version: u32) {
        let mistakes = &mut rng(self.seed, "faulty upgrade");
        let rng = &mut rng(self.seed, "upgrade");
        let duration = self.shape.duration;
        let end = if chance(rng, 100) { Time::secs(1) } else { between(rng, Time::ZERO, duration) };
        for id in self.shape.servers() {
            let target = FaultTarget::Server(number_of(id));
            let mut faults = Vec::new();
            while chance(rng, 400) {
                faults.push(InjectedFault::Upgrade { target, down: down(rng) });
                faults.push(InjectedFault::Snapshot { target });
                faults.push(InjectedFault::Rollback { target, down: down(rng) });
            }
            if number_of(id) <= self.shape.voters || chance(rng, 500) {
                faults.push(InjectedFault::Upgrade { target, down: down(rng) });
            }
            // Most plans have no such server, so that they still activate the version.
            if let Some(&InjectedFault::Upgrade { target, down }) = faults.first()
                && chance(mistakes, 100)
            {
                faults.splice(..1, [InjectedFault::FaultyUpgrade { target, down }]);
            }
            let mut times: Vec<Time> = faults.iter().map(|_| between(rng, Time::ZERO, end)).collect();
            times.sort_unstable();
            self.faults.extend(times.into_iter().zip(faults).map(|(at, fault)| ScheduledFault { at, fault }));
        }
        self.add_some(rng, |target, _| InjectedFault::Request { target, change: ClusterRequest::Activate { version } });
        if chance(mistakes, 500) {
            self.add_some(mistakes, |target, _| InjectedFault::FailedDryRun { target });
        }
        // The operator also asks at awkward moments: just before a server halts, and when it may have no leader.
        for ScheduledFault { at, fault } in self.faults.clone() {
            let (at, target) = match fault {
                InjectedFault::FailedWrite { target, .. } => (at, target),
                InjectedFault::OneWay { target, lasts, .. } => (at + lasts, target),
                _ => continue,
            };
            let fault = InjectedFault::Request { target, change: ClusterRequest::Activate { version } };
            self.faults.push(ScheduledFault { at, fault });
        }
        self.faults.sort_by_key(|timed| timed.at);
    }

    /// In some plans, a release changes `apply` without a new version (fault A1).
    pub(super) fn change_apply(&mut self, rng: &mut Rng) {
        if self.shape.limits.state_digest_every.is_some() && !self.faults.is_empty() && chance(rng, 150) {
            self.add_some(rng, |target, rng| InjectedFault::ChangedApply { target, down: down(rng) });
        }
    }

    pub(crate) fn add_database_errors(&mut self) {
        let rng = &mut rng(self.seed, "databases");
        if chance(rng, 500) {
            self.add_some(rng, |target, rng| InjectedFault::FailedDatabase { target, calls: rng.random_range(0..10) });
        }
    }

    pub(super) fn add_some(&mut self, rng: &mut Rng, draw: impl Fn(FaultTarget, &mut Rng) -> InjectedFault) {
        for _ in 0..rng.random_range(1..=20) {
            let server = FaultTarget::Server(rng.random_range(1..=self.shape.voters + self.shape.others));
            let target = if chance(rng, 400) { FaultTarget::Leader } else { server };
            let at = between(rng, Time::ZERO, self.shape.duration);
            self.faults.push(ScheduledFault { at, fault: draw(target, rng) });
        }
        self.faults.sort_by_key(|timed| timed.at);
    }
}
