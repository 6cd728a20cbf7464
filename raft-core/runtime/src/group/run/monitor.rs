//! Writes the log lines and the metrics of a run. `Run` passes each notice and each iteration to it. Nothing here
//! affects the replica.

use std::time::Duration;

use metrics::{counter, histogram};
use raft_core::status::Notice;
use raft_core::{Replica, StateMachine, Storage, Term};

use super::notice_log::NoticeLog;
use super::vote_log::VoteLog;
use crate::inbox::host::HostKind;
use crate::policy::commit_timer::CommitTimer;
use crate::transport::Outbox;

/// The state that avoids repeated log lines, and measures the time to commit.
pub(super) struct Monitor {
    host: HostKind,
    notices: NoticeLog,
    votes: VoteLog,
    commit_timer: CommitTimer,
    /// The last term in which this server has had a leader.
    led_term: Term,
}

impl Monitor {
    pub(super) fn new(host: HostKind, location: Option<String>) -> Self {
        Self {
            host,
            notices: NoticeLog::new(location),
            votes: VoteLog::default(),
            commit_timer: CommitTimer::default(),
            led_term: Term(0),
        }
    }

    /// Logs a notice, and counts a change of the leader.
    pub(super) fn record_notice(&mut self, notice: &Notice) {
        self.notices.push(notice, self.host);
        // A term has at most one leader. A server that loses contact and finds it again has seen no change.
        if let Notice::RoleChanged { term, leader: Some(_), .. } = *notice
            && term > self.led_term
        {
            self.led_term = term;
            counter!("raft_server_leader_changes_seen_total").increment(1);
        }
    }

    /// Records the commits and the votes of an iteration. Call it before the messages are sent, because it finds the
    /// votes in the outbox.
    pub(super) fn record_iteration(
        &mut self,
        replica: &mut Replica<impl Storage, Outbox, impl StateMachine>,
        now: Duration,
    ) {
        let node = replica.node();
        if let Some(duration) = self.commit_timer.update(node, now) {
            histogram!("raft_server_commit_duration_seconds").record(duration);
        }

        let vote = node.voted_for().map(|candidate| (node.current_term(), candidate));
        for message in replica.transport_mut().messages() {
            self.votes.push(message, vote, self.host);
        }
    }
}
