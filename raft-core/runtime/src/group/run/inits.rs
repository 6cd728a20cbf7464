//! The callers of `Raft::init`. They first wait for the reports of the listed servers, and then for the new cluster.

use std::mem::take;

use raft_core::error::InitRefusal;
use raft_core::{Configuration, LogIndex, Storage};

use super::Run;
use crate::inbox::Waiting;

/// A call of `init` that waits for the reports of the other servers.
pub(super) struct UnbegunInit {
    /// `None` stands for this server's own list.
    pub(super) members: Option<Configuration>,
    pub(super) caller: Waiting<Result<(), InitRefusal>>,
}

impl<S: Storage + 'static> Run<S> {
    /// Repeats the calls that wait for reports, and answers those whose cluster runs.
    pub(super) fn tick_inits(&mut self) {
        take(&mut self.callers.unbegun_inits).into_iter().for_each(|init| self.begin_init(init));

        if self.callers.inits.is_empty() || self.replica.node().commit_index() == LogIndex(0) {
            return;
        }
        // A leader also waits until every follower has entries, so that its caller finds a cluster in full health.
        if self.replica.status().followers.iter().all(|(_, progress)| progress.match_index() > LogIndex(0)) {
            self.callers.inits.drain(..).for_each(|caller| caller.finish(Ok(())));
        }
    }

    /// Passes a call to the replica, and keeps it for the next tick if a server may still respond.
    pub(super) fn begin_init(&mut self, init: UnbegunInit) {
        if init.caller.sender.is_closed() {
            return;
        }
        let result = self.replica.init(init.members.as_ref());
        let patience = self.shared.options.report_timeout().min(init.caller.timeout.unwrap_or_default());
        let has_time = self.shared.now().saturating_duration_since(init.caller.since) < patience;
        // A server may just have been restarted with the right initial state, and not have reported it yet.
        if matches!(result, Err(InitRefusal::Silent(_) | InitRefusal::OtherInitialState(_))) && has_time {
            self.callers.unbegun_inits.push(init);
        } else {
            init.caller.finish(Ok(result));
        }
    }
}
