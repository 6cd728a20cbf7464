//! Static configuration of a [`Node`](crate::Node): identity, timeouts, limits and the random seed. A `Replica` takes
//! the same [`Config`], and some fields matter only to it. The members of the cluster are not here: they are in the
//! log.
//!
//! The node has no clock. Its caller decides how long a tick is, and all timeouts are numbers of ticks (§5.6).

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use crate::types::error::ConfigError;
use crate::types::settings::SharedSettings;
use crate::types::{GroupId, Incarnation, LineageId, NodeId};

/// Configuration of one server. [`Config::new`] has defaults for a tick of 20 ms.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Config {
    /// This server.
    pub id: NodeId,
    /// The group of this server, if its host runs several. It decides which voter succeeds a
    /// [stopped](crate::Event::PeerStopped) leader, so use the same on all members. Default: 0.
    pub group: GroupId,
    /// The time between two ticks. The protocol only counts them: this converts ticks for the status, the readiness
    /// and the delay of a reset. Default: 20 ms.
    pub tick: Duration,
    /// The election timeout T. Default: 15.
    ///
    /// A follower that receives nothing from a leader for a random time in `[T, 1.75 T)` starts an election. The upper
    /// bound is below 2 T, so two survivors replace a failed leader within two election timeouts. A leader steps down
    /// if no quorum has responded for T, or if its disk has completed no write for T.
    ///
    /// A vote must be durable, so a slow disk could make every election time out. T therefore grows to twice the time
    /// that the disk has needed for its last two writes, up to 8 T. A write may take three times that time.
    pub election_timeout_ticks: u32,
    /// Interval between heartbeats. Must be below `election_timeout_ticks`. Default: 3, so that a few lost heartbeats
    /// cause no election.
    pub heartbeat_ticks: u32,
    /// Maximum size of the entries in one `AppendEntries`, in bytes of
    /// [`Entry::counted_bytes`](crate::Entry::counted_bytes). A single larger entry is still sent. Default: 512 KiB.
    pub max_append_bytes: usize,
    /// Maximum number of unacknowledged `AppendEntries`, or chunks of a snapshot, per follower. Default: 32.
    pub max_inflight: usize,
    /// Unacknowledged bytes per follower at which the leader stops sending. A follower receives at most about this much
    /// per round trip. Default: 8 MiB.
    pub max_inflight_bytes: usize,
    /// Maximum size of the leader's uncommitted entries, in bytes. Further proposals are refused as
    /// [`Overloaded`](crate::error::Refusal::Overloaded). A single larger proposal is still accepted. This bounds the
    /// leader's memory while it cannot commit. Default: 256 MiB.
    pub max_uncommitted_bytes: usize,
    /// Maximum size of one [`Apply`](crate::Action::Apply) action, in bytes. A single larger entry is still applied.
    /// Default: 16 MiB.
    pub max_apply_bytes: usize,
    /// Size of the in-memory cache of durable, applied entries, in bytes. Older entries are read from the storage.
    /// Committed entries that wait for the state machine may take a quarter of `max_uncommitted_bytes` on top of this.
    /// Default: 4 MiB.
    pub cache_bytes: usize,
    /// Size of the snapshot chunks that are sent to followers, in bytes. Chunks of a snapshot that is created here have
    /// the same limit. Default: 256 KiB, so that `max_inflight` chunks fill `max_inflight_bytes`.
    pub max_chunk_bytes: usize,
    /// Maximum number of entries that log compaction keeps before the snapshot's end. Default: `u64::MAX`, so that only
    /// [`tail_bytes`](Self::tail_bytes) limits them.
    pub tail_entries: u64,
    /// Size in bytes of the newest entries, which log compaction keeps even if the snapshot covers them (fault S10). A
    /// follower that has missed less than this catches up without a snapshot. At each start, the node reads about this
    /// much of its log to measure the entries. A [`Replica`](crate::Replica) uses its interval between snapshots if
    /// that is smaller. Default: 64 MiB.
    pub tail_bytes: usize,
    /// Seed of the random election timeouts, the only randomness in the protocol. Use another seed on each server:
    /// equal timeouts cause split votes. Default: the id.
    pub seed: u64,
    /// A number that is different after every restart of this server, for example a random one. A follower needs it to
    /// serve reads: it distinguishes responses to this run's requests from responses to an earlier run's, which may be
    /// outdated (fault R2). Without it a follower refuses reads. A [`Replica`](crate::Replica) always needs it, to
    /// distinguish its writes from those of an earlier run.
    pub boot_id: Option<u64>,
    /// Whether this server founds a cluster with the initial members in its storage, once all of them report that they
    /// are empty. Set it to `false` for a server that joins a running cluster, and for the only initial member of a
    /// cluster that grows: that server would otherwise found a second cluster after losing its disk (fault M12).
    ///
    /// A node records `false` in its empty storage, so later starts may use either value. A storage without initial
    /// members counts as `false`. A [`Replica`](crate::Replica) does not start with `true` and other initial members
    /// that lack this server.
    pub is_initial_member: bool,
    /// Whether a server that has lost its disk is always started to join, whatever these settings are now. Its cluster
    /// may then grow although it lists only itself. Default: `false`.
    #[doc(hidden)]
    pub joins_after_loss: bool,
    /// Whether this is one group of a host. [`addresses`](Self::addresses) then lists hosts rather than the group's
    /// members, and a replica that joins takes part in the founding that an initial member proposes. Default: `false`.
    #[doc(hidden)]
    pub is_hosted: bool,
    /// The membership to which this server returns with a new disk: the argument of its
    /// [reset](crate::storage::DamagedStorage::reset), or the last
    /// [`former_membership`](crate::Replica::former_membership) of the previous run. Such a server is not an initial
    /// member.
    pub rejoin: Option<FormerMembership>,
    /// Whether an operator has deleted an earlier storage of this server, so that an empty one is no accident.
    pub(crate) was_deleted: bool,
    /// This server's list of addresses, in the transport's format. It includes its own, and may differ between servers
    /// and between starts. A listed address is used unless a membership change has set another one since that entry of
    /// the list last changed. See [`Replica::peers`](crate::Replica::peers).
    pub addresses: BTreeMap<NodeId, String>,
    /// How long a peer may take to connect and respond, before it counts as stopped. Default: 100.
    ///
    /// After this time, an empty server reports the initial members that it's waiting for, and a leader stops waiting
    /// for the versions of a new member. After a start, a server waits for the greetings of the other voters before it
    /// votes, for this time or an election timeout, whichever is shorter.
    pub discovery_ticks: u32,
    /// Whether all initial members must be running to found a cluster. With `false`, the caller may *stand in* for those
    /// that haven't responded after [`discovery_ticks`](Self::discovery_ticks), if it can lock their disks, as
    /// `raft-net-tcp` does. A node alone always waits, because a silent member may have data (fault A7). Default: `false`.
    pub waits_for_all_members: bool,
    /// Voters that are gone for good, so that a server whose storage [is a copy](crate::Storage::is_copy) doesn't wait
    /// for them. That gives up any write which only they have. Default: none.
    pub assume_stopped: Vec<NodeId>,
    /// Settings of the application that must be equal on all servers. The library adds its own. Servers that differ in
    /// one of them refuse each other.
    pub shared_settings: SharedSettings,
    /// A hash of the state that the application will write to the log of a new cluster. Servers only found a cluster if
    /// they all have the same one. It has no effect once the cluster exists. Default: 0.
    pub initial_state_hash: u64,
    /// Leader leases, with which a leader serves reads without contacting the other servers. Off by default.
    pub lease: Option<LeaderLease>,
    /// The [version](crate::StateMachine::versions) with which a new cluster begins, so that an older release can still
    /// run it. Default: the newest one that its members support.
    pub initial_version: Option<u32>,
}

/// Configuration of leader leases. Their safety depends on clocks: see [`drift_ticks`](Self::drift_ticks).
///
/// All servers need the same leader lease and the same election timeout, because another voter could elect a leader too
/// early. Servers that differ in one of them refuse each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LeaderLease {
    /// Bound on the clock drift between two servers within an election timeout T. **The assumption: while one server
    /// counts T ticks, every other server counts at least `T - drift_ticks`.** 1 is enough for clocks of the same rate.
    /// Ticks must come from a monotonic clock that also runs while the process or the machine is suspended. After a
    /// pause, the missed ticks must be delivered before any other event. A paused virtual machine may have no such
    /// clock, and its leader can then serve stale reads when it resumes.
    ///
    /// A leader lease lasts `T - drift_ticks` from the moment when a heartbeat is sent, so it is useful only if that is
    /// longer than `heartbeat_ticks`.
    pub drift_ticks: u32,
}

impl LeaderLease {
    /// Returns the configuration with this [bound on the clock drift](Self::drift_ticks).
    #[must_use]
    pub const fn new(drift_ticks: u32) -> Self {
        Self { drift_ticks }
    }
}

/// The membership of a server before it lost or discarded its disk. It rejoins the same lineage in the same role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FormerMembership {
    /// The lineage of its cluster. After a reset, the server joins no other one, such as the result of a forced
    /// recovery (fault M13).
    pub lineage: LineageId,
    /// `false` for a learner.
    pub was_voter: bool,
    /// The disk that it replaces. It is unknown at first if damage has hidden it.
    pub disk: Incarnation,
    /// Whether the server has discarded that disk itself, in a reset. `false` if it has started with an empty one.
    pub was_reset: bool,
}

impl Config {
    /// Returns the default configuration: an election timeout of 15 ticks, a heartbeat every 3 ticks, no reads on
    /// followers, no leader leases. With a tick of 20 ms, these times are 300 ms and 60 ms.
    #[must_use]
    pub fn new(id: NodeId) -> Self {
        Self {
            id,
            tick: Duration::from_millis(20),
            election_timeout_ticks: 15,
            heartbeat_ticks: 3,
            max_append_bytes: 512 << 10,
            max_inflight: 32,
            max_inflight_bytes: 8 << 20,
            max_uncommitted_bytes: 256 << 20,
            max_apply_bytes: 16 << 20,
            cache_bytes: 4 << 20,
            max_chunk_bytes: 256 << 10,
            tail_entries: u64::MAX,
            tail_bytes: 64 << 20,
            seed: id.0,
            boot_id: None,
            group: GroupId(0),
            is_initial_member: true,
            joins_after_loss: false,
            is_hosted: false,
            rejoin: None,
            was_deleted: false,
            addresses: BTreeMap::new(),
            waits_for_all_members: false,
            assume_stopped: Vec::new(),
            discovery_ticks: 100,
            shared_settings: SharedSettings::default(),
            initial_state_hash: 0,
            lease: None,
            initial_version: None,
        }
    }

    /// Checks the configuration.
    ///
    /// # Errors
    /// The first invalid field.
    pub fn validate(&self) -> Result<(), ConfigError> {
        // The encodings use zero for "no server".
        if self.id == NodeId(0) {
            return Err(ConfigError::Zero { name: "id" });
        }
        // With heartbeats as rare as the timeout, followers would start elections against a working leader.
        if self.heartbeat_ticks == 0 || self.heartbeat_ticks >= self.election_timeout_ticks {
            return Err(ConfigError::Timeouts {
                heartbeat: self.heartbeat_ticks,
                election: self.election_timeout_ticks,
            });
        }
        // Even clocks of the same rate may differ by one tick. A bound above the timeout would make the leader lease
        // negative.
        if let Some(LeaderLease { drift_ticks: drift }) = self.lease
            && !(1..=self.election_timeout_ticks).contains(&drift)
        {
            return Err(ConfigError::Drift { drift, election: self.election_timeout_ticks });
        }
        for (name, value) in [
            ("max_append_bytes", self.max_append_bytes),
            ("max_inflight", self.max_inflight),
            ("max_inflight_bytes", self.max_inflight_bytes),
            ("max_uncommitted_bytes", self.max_uncommitted_bytes),
            ("max_apply_bytes", self.max_apply_bytes),
            ("max_chunk_bytes", self.max_chunk_bytes),
        ] {
            if value == 0 {
                return Err(ConfigError::Zero { name });
            }
        }
        Ok(())
    }

    /// Returns for how many ticks a heartbeat matters to leader leases: its send time may extend the leader lease, and
    /// its receiver grants no vote. `None` if leader leases are off.
    pub(crate) fn lease_window(&self) -> Option<u64> {
        if self.lease.is_some() { Some(u64::from(self.election_timeout_ticks)) } else { None }
    }

    /// The most bytes of durable, committed entries that stay in memory. With the defaults, this holds all the writes
    /// that one server may have accepted, so only a state machine that lags reads its entries from the storage.
    pub(crate) const fn committed_cache_bytes(&self) -> usize {
        self.cache_bytes.saturating_add(self.max_uncommitted_bytes / 4)
    }

    /// Whether this server would found a cluster of its own if it lost its disk, because it lists no other server.
    pub(crate) fn would_found_alone(&self) -> bool {
        self.is_initial_member && !self.joins_after_loss && self.addresses.keys().eq([&self.id])
    }

    /// Whether this run follows a reset, in which the server has discarded its damaged storage.
    pub(crate) const fn was_reset(&self) -> bool {
        matches!(self.rejoin, Some(FormerMembership { was_reset: true, .. }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_heartbeat_interval_must_be_shorter_than_the_election_timeout() {
        let mut config = Config::new(NodeId(1));
        assert_eq!(config.validate(), Ok(()));
        config.heartbeat_ticks = config.election_timeout_ticks;
        assert_eq!(config.validate(), Err(ConfigError::Timeouts { heartbeat: 15, election: 15 }));
        config.heartbeat_ticks = 0;
        assert!(config.validate().is_err());
    }

    #[test]
    fn the_drift_bound_is_between_one_tick_and_the_election_timeout() {
        let with =
            |drift_ticks| Config { lease: Some(LeaderLease { drift_ticks }), ..Config::new(NodeId(1)) }.validate();
        assert_eq!([1, 15].map(with), [Ok(()), Ok(())]);
        assert_eq!(with(0), Err(ConfigError::Drift { drift: 0, election: 15 }));
        assert_eq!(with(16), Err(ConfigError::Drift { drift: 16, election: 15 }));
    }

    #[test]
    fn the_id_zero_is_refused() {
        assert_eq!(Config::new(NodeId(0)).validate(), Err(ConfigError::Zero { name: "id" }));
    }

    #[test]
    fn a_limit_of_zero_is_refused() {
        let config = Config { max_inflight: 0, ..Config::new(NodeId(1)) };
        assert_eq!(config.validate(), Err(ConfigError::Zero { name: "max_inflight" }));
    }
}
