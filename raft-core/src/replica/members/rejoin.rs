//! Brings a member back into its cluster with a new disk: it has lost the old one, or discarded it in a *reset*.
//!
//! The new disk lacks the member's votes and entries, so it must never count as the old one (fault M10). The server
//! repeats one request, "my disk replaces that one", and the leader takes one step for each copy:
//!
//! ```text
//!   voter with the old disk ──> voter with no disk ──> voter with the new disk
//! ```
//!
//! The vacancy keeps the quorums of consecutive configurations overlapping (`incarnation.rs`), and a learner needs none.
//! The member keeps its id, its role and its address throughout, so the new disk has nothing to remember. The request
//! is valid only while the configuration records the disk that it names and that disk is silent, or records that disk's
//! vacancy. So neither a late copy nor a server that was turned off for a month can undo a removal, or displace another
//! replacement.
//!
//! A server that was reset names the disk that it has discarded. Any other server takes the name from the leader's
//! first response. It could be a second machine with the same id, so the leader [confirms](Transport::confirm_address)
//! that the member's address reaches it. Neither server ever names another disk.
//!
//! A leader of the previous release may take another way (`release_0_5.rs`).
//!
//! The server passes through these phases. The rejoin ends once it has its former role, or was removed.
//!
//! ```text
//!   an empty disk ────────────> Asking ────┐
//!                                          ├── a leader accepts a request ──> Accepted
//!   a reset, or a restart ────> Resuming ──┘
//! ```

use super::Members;
use super::own::records_own_disk;
use crate::node::Node;
use crate::replica::effects::Effects;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::config::FormerMembership;
use crate::types::error::{Refusal, RejoinDelay};
use crate::types::event::Event;
use crate::types::message::cluster_request::{Content, OldDisk, RecordedMember};
use crate::types::notice::Notice;
use crate::types::{Incarnation, LineageId, NodeId};

/// The progress of this server's rejoin.
#[derive(Debug, Default)]
pub(super) struct Rejoin {
    phase: Phase,
    pub(super) wait: Wait,
    /// The last reason for a wait that was reported to the operator.
    reported: Option<RejoinDelay>,
}

#[derive(Clone, Copy, Debug, Default)]
enum Phase {
    /// The server has no former membership. It asks the leader for that if it has lost its disk, and is otherwise idle.
    #[default]
    Asking,
    /// A reset or an earlier run has stored the former membership. No leader has accepted a request of this run.
    Resuming { former: FormerMembership },
    /// A leader has accepted a request of this run. The requests name a reported disk from the tick `names_from` on.
    Accepted { former: FormerMembership, names_from: u64 },
}

/// The time since a leader has last accepted a request.
#[derive(Debug, Default)]
pub(super) struct Wait {
    pub(super) ticks: u64,
    /// The last reason that a leader has given in that time.
    reason: RejoinDelay,
}

impl Rejoin {
    pub(super) fn new(former: Option<FormerMembership>) -> Self {
        Self { phase: former.map_or(Phase::Asking, |former| Phase::Resuming { former }), ..Self::default() }
    }

    pub(super) const fn former_mut(&mut self) -> Option<&mut FormerMembership> {
        match &mut self.phase {
            Phase::Asking => None,
            Phase::Resuming { former } | Phase::Accepted { former, .. } => Some(former),
        }
    }

    /// Returns the disk that the next request names.
    fn old_disk(&self, now: u64, election_timeout: u64) -> OldDisk {
        match self.phase {
            Phase::Resuming { former } | Phase::Accepted { former, .. }
                if former.was_reset && former.disk.is_known() =>
            {
                OldDisk::Discarded(former.disk)
            }
            // The leader has just accepted a request, so each step follows two confirmations of the address in a row.
            Phase::Accepted { former, names_from } if now >= names_from && self.wait.ticks <= election_timeout => {
                OldDisk::Reported(former.disk)
            }
            Phase::Asking | Phase::Resuming { .. } | Phase::Accepted { .. } => OldDisk::ONLY_ASKING,
        }
    }

    /// Enters the phase `Accepted`, unless the leader has recorded a third disk. By the tick `stored_at`, the caller of
    /// the replica can have stored a new former membership.
    fn accept(&mut self, member: RecordedMember, own_disk: Incarnation, lineage: LineageId, stored_at: u64) {
        let RecordedMember { disk, is_voter } = member;
        let (mut former, names_from) = match self.phase {
            // The first response reveals the old disk and its role. That disk keeps its vote until the role is stored.
            Phase::Asking => (FormerMembership { lineage, was_voter: is_voter, disk, was_reset: false }, stored_at),
            Phase::Resuming { former } => (former, 0),
            Phase::Accepted { former, names_from } => (former, names_from),
        };
        // The stored membership may lack the disk.
        if !former.disk.is_known() {
            former.disk = disk;
        }

        if names(former.disk, disk) || disk.matches(own_disk) {
            self.phase = Phase::Accepted { former, names_from };
            self.wait = Wait { ticks: 0, reason: RejoinDelay::NoResponse };
        } else {
            self.wait.reason = RejoinDelay::OtherDisk;
        }
    }
}

// The side of the server with the new disk.
impl Members {
    /// The membership to which this server is returning with a new disk.
    pub(in crate::replica) const fn former_membership(&self, node: &Node<impl Storage>) -> Option<FormerMembership> {
        match self.rejoin.phase {
            Phase::Asking => node.other_cluster(),
            Phase::Resuming { former } | Phase::Accepted { former, .. } => Some(former),
        }
    }

    /// Whether this server has a new disk, and does not have its role again yet.
    pub(in crate::replica) const fn is_rejoining(&self, node: &Node<impl Storage>) -> bool {
        !matches!(self.rejoin.phase, Phase::Asking) || (node.has_lost_disk() && !node.config().was_deleted)
    }

    /// Whether this server was a voter, and its rejoin has not ended.
    pub(in crate::replica) fn awaits_former_vote(&self, node: &Node<impl Storage>) -> bool {
        self.former_membership(node).is_some_and(|former| former.was_voter)
    }

    /// Repeats the requests of a rejoin, or ends it.
    pub(super) fn tick_rejoin(&mut self, node: &Node<impl Storage>, effects: &mut Effects) {
        if !self.is_rejoining(node) {
            return;
        }
        let is_recorded = node.is_settled() && records_own_disk(node.configuration(), node);
        if is_recorded && !self.is_demoted(node) {
            return self.end_rejoin(Notice::Rejoined, effects);
        }

        self.report_rejoin_delay(node, effects);
        // A leader has nobody to ask, and only waits for its configuration to be committed.
        if !node.is_heartbeat_due() || node.as_leader().is_some() {
            return;
        }
        // The request continues while this server catches up, because the response also reveals a removal.
        let request = Content::ReplaceDisk(self.rejoin.old_disk(node.now(), node.election_timeouts(1)));
        self.send_to_leader(node, &request, effects);
        if is_recorded {
            self.request_promotion(node, effects);
        }
    }

    /// Handles the leader's response to the request of the disk `new`.
    pub(in crate::replica) fn on_replace_disk_response(
        &mut self,
        node: &Node<impl Storage>,
        new: Incarnation,
        result: Result<RecordedMember, RejoinDelay>,
        effects: &mut Effects,
    ) {
        if new != node.incarnation() || !self.is_rejoining(node) {
            return;
        }
        match result {
            Ok(member) => self.on_rejoin_accepted(node, member),
            // An operator has removed this server, and chooses its role when adding it again.
            Err(RejoinDelay::Refused(Refusal::NoMember { .. })) if self.former_membership(node).is_some() => {
                self.end_rejoin(Notice::RejoinCancelled, effects);
            }
            Err(delay) => self.rejoin.wait.reason = delay,
        }
    }

    /// Records that the leader has accepted a request.
    fn on_rejoin_accepted(&mut self, node: &Node<impl Storage>, member: RecordedMember) {
        // No other process runs as this member. An earlier `Replaced` came from late responses of the old disk.
        self.removal.on_member();
        let stored_at = node.now() + node.election_timeouts(1);
        self.rejoin.accept(member, node.incarnation(), node.lineage(), stored_at);
        if !member.disk.is_known() {
            self.on_added();
        }
    }

    /// Counts a tick of waiting, and reports each new reason for a long wait.
    fn report_rejoin_delay(&mut self, node: &Node<impl Storage>, effects: &mut Effects) {
        let patience = node.election_timeouts(PATIENCE_TIMEOUTS);
        let rejoin = &mut self.rejoin;
        rejoin.wait.ticks += 1;
        let delay = rejoin.wait.reason;
        if rejoin.wait.ticks.is_multiple_of(patience) && rejoin.reported != Some(delay) {
            rejoin.reported = Some(delay);
            effects.notice(Notice::RejoinDelayed(delay));
        }
    }

    fn end_rejoin(&mut self, notice: Notice, effects: &mut Effects) {
        self.rejoin = Rejoin::default();
        self.withdraw_promotion();
        effects.notice(notice);
    }
}

/// A request to replace a disk that the leader has accepted so far.
#[derive(Clone, Copy, Debug)]
pub(in crate::replica) struct Replacement {
    id: NodeId,
    /// The member before the next step.
    member: RecordedMember,
    /// The old disk that the request names, and the new one. `None` if the new one is recorded already.
    disks: Option<(Incarnation, Incarnation)>,
}

// The side of the leader.
impl Members {
    /// Checks the request that the disk `new` replaces the old one of member `id`.
    pub(in crate::replica) fn check_replacement(
        &self,
        node: &Node<impl Storage>,
        id: NodeId,
        old: OldDisk,
        new: Incarnation,
        transport: &mut impl Transport,
    ) -> Result<Replacement, RejoinDelay> {
        self.changes.check_settled(node)?;
        let members = node.configuration();
        if !members.is_member(id) {
            return Err(Refusal::NoMember { id }.into());
        }
        let has_vote = members.is_voter(id);
        let awaits_vote = self.changes.pending_change(node).is_some_and(|change| change.voters.contains(&id));
        let member = RecordedMember { disk: members.incarnation(id), is_voter: has_vote || awaits_vote };
        if member.disk.matches(new) {
            return Ok(Replacement { id, member, disks: None });
        }

        let is_vacant = member.disk.is_vacant();
        if !is_vacant && node.may_be_running(id) {
            return Err(RejoinDelay::OldDiskResponds);
        }
        let named = match old {
            OldDisk::Discarded(disk) if names(disk, member.disk) => disk,
            OldDisk::Discarded(_) => return Err(RejoinDelay::OtherDisk),
            OldDisk::Reported(disk) => {
                let has_address =
                    !self.addresses.has_unverified_address(node, id) && transport.confirm_address(id, new);
                if !has_address {
                    return Err(RejoinDelay::AddressUnconfirmed);
                }
                disk
            }
        };
        Ok(Replacement { id, member, disks: Some((named, new)) })
    }
}

impl Replacement {
    /// Whether the configuration doesn't record the new disk yet.
    pub(in crate::replica) const fn is_open(&self) -> bool {
        self.disks.is_some()
    }

    /// Takes the next step, if the request names the recorded disk. Returns the member as it was before that.
    pub(in crate::replica) fn advance(
        self,
        node: &Node<impl Storage>,
        effects: &mut Effects,
    ) -> Result<RecordedMember, RejoinDelay> {
        let Self { id, member, disks } = self;
        // Until it names that disk, the sender needs this response to learn its old disk and its role.
        if let Some((_, new)) = disks.filter(|(named, _)| names(*named, member.disk)) {
            node.check_no_change()?;
            if node.configuration().is_voter(id) && !member.disk.is_vacant() {
                node.check_vacancy(id)?;
            }
            effects.tell_node(Event::ReplaceDisk(id, new));
        }
        Ok(member)
    }
}

/// Whether a request that names the disk `old` is about the one that is `recorded`, or about its vacancy.
fn names(old: Incarnation, recorded: Incarnation) -> bool {
    old.is_known() && (recorded == old || recorded == old.vacated())
}

/// Election timeouts without an accepted request after which a server reports why it waits, and responds to
/// introductions: 3 s by default. An ordinary step needs one or two.
pub(super) const PATIENCE_TIMEOUTS: u64 = 10;
