//! Draws plans with several groups, moves and preferred leaders.

use raft_core::NodeId;
use raft_core::replica::ClusterRequest;
use rand::RngExt;
use serde::{Deserialize, Serialize};

use super::draw::pick;
use super::{FaultTarget, InjectedFault, RunPlan, ScheduledFault};
use crate::network::address;
use crate::time::{Rng, Time, between, chance};

/// The groups that the servers run. Each group has all clients and faults of the plan. The operator deletes removed replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hosting {
    /// The number of groups, with the ids from 0 on.
    pub groups: u32,
    /// The wait in [`raft_core::replica::Input::Prefer`] of server 1 in group 0, of server 2 in group 1, and so on.
    pub preferred_after_ticks: Option<u32>,
}

impl RunPlan {
    /// A plan with more groups is shorter, so that all seeds cost about the same.
    pub(super) fn add_groups(&mut self, rng: &mut Rng) {
        if !chance(rng, 50) {
            return;
        }
        let shape = &mut self.shape;
        let groups = pick(rng, &[1, 2, 3, 3, 4]);
        let preferred_after_ticks = chance(rng, 700).then(|| shape.election_ticks * rng.random_range(1..=2));
        shape.hosting = Some(Hosting { groups, preferred_after_ticks });
        shape.others = shape.others.max(1);
        shape.duration = Time(shape.duration.0 / u64::from(groups));
        self.add_moves(rng);
        self.faults.retain(|timed| timed.at < self.shape.duration);
    }

    /// Each move replaces a member by the server that the previous move has removed.
    fn add_moves(&mut self, rng: &mut Rng) {
        let mut members: Vec<NodeId> = (1..=self.shape.voters).map(NodeId::from).collect();
        let mut spare = NodeId::from(self.shape.voters + 1);
        let mut at = between(rng, Time::ZERO, Time::secs(3));
        while at < self.shape.duration {
            let leaving = members.swap_remove(rng.random_range(0..members.len()));
            let add = ClusterRequest::AddVoter { id: spare, address: address(spare) };
            for (change, pause_max) in [(add, Time::secs(2)), (ClusterRequest::Remove { id: leaving }, Time::secs(15))]
            {
                let fault = InjectedFault::Request { target: FaultTarget::Leader, change };
                self.faults.push(ScheduledFault { at, fault });
                at = at + between(rng, Time::millis(1), pause_max);
            }
            members.push(std::mem::replace(&mut spare, leaving));
        }
    }
}

impl InjectedFault {
    /// Whether the fault has the same target in all groups. [`FaultTarget::Leader`] then means the leader of group 0.
    pub(crate) const fn affects_host(&self) -> bool {
        matches!(
            self,
            Self::Crash { .. }
                | Self::CrashAtWrite { .. }
                | Self::Pause { .. }
                | Self::Drift { .. }
                | Self::Jump { .. }
                | Self::Disconnect { .. }
                | Self::Isolate { .. }
                | Self::OneWay { .. }
                | Self::SlowDisk { .. }
                | Self::StuckDisk { .. }
                | Self::FullDisk { .. }
                | Self::LackingResources { .. }
        )
    }
}
