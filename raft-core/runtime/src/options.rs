//! Options of a server that do not depend on its storage or its transport.
//!
//! `raft_net_tcp::Options` contains the same type, so each option exists once.
//!
//! The options give times as durations, but the protocol has no clock: it counts *ticks*, each a fifteenth of the
//! election timeout. `RaftOptions::node_config` converts the options into the configuration of the protocol.

use std::collections::BTreeSet;
use std::num::NonZeroUsize;
use std::time::Duration;

use raft_core::config::LeaderLease;
use raft_core::machine::ApplyStep;
use raft_core::replica::Limits;
use raft_core::{Config, Configuration, GroupId, NodeId};

use crate::error::ServerError;
use crate::executor::Executor;
use crate::system;

/// Options of a server.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RaftOptions {
    /// The id of this server. Ids begin at 1.
    pub id: NodeId,
    /// The group. A [`Host`](crate::Host) sets it. Set it yourself only to restore or recover a group of a stopped
    /// host. Default: 0.
    pub group: GroupId,
    /// The list of servers, with their addresses in the format of the transport.
    ///
    /// If all of these servers are empty and list the same ids, they create a cluster. Afterwards the list only says
    /// where to look for a server: it may grow, shrink, and differ between servers. A listed address is used unless
    /// [`add_member`](crate::Raft::add_member) has set another one since that entry last changed (fault M11).
    pub members: Vec<(NodeId, String)>,
    /// The address under which the others reach this server. Default: the one in [`members`](Self::members).
    pub address: Option<String>,
    /// Never create a cluster without [`init`](crate::Raft::init): an empty server waits until it is
    /// [added](crate::Raft::add_member), or rejoins if it is a member already. A server that lists only itself needs this
    /// before its cluster can grow.
    pub join: bool,
    /// Whether all [`members`](Self::members) must be running to create a cluster. Default: `true`.
    ///
    /// With `false`, a majority of `raft-net-tcp` servers begins after two seconds if their directories have the same
    /// parent and differ only in the id at the end, such as `data/server-1`. They first check that the absent servers'
    /// directories have no data (fault A7). Any other servers still wait for all.
    pub waits_for_all_members: bool,
    /// Voters that are gone for good. A server whose files are a copy doesn't vote until it has reached all other voters
    /// or a leader. Naming a voter here ends the wait for it, and gives up any write that only it has. Default: none.
    pub assume_stopped: Vec<NodeId>,
    /// The name of the cluster. Servers with different names refuse each other, so that a wrong address cannot mix two
    /// clusters. Default: `"raft"`.
    pub cluster: String,
    /// A follower starts an election if the leader has sent nothing for this time. Default: 300 ms.
    pub election_timeout: Duration,
    /// Lets the leader answer reads without a round of messages. The clocks of two servers must not drift apart by more
    /// than this time within an election timeout ([`LeaderLease`]), so this is unsafe in a virtual machine whose clocks
    /// stop while it is paused. Default: `None`.
    pub lease_drift: Option<Duration>,
    /// The named server asks for the leadership once it has been a ready voter for 5 s, unless its disk is low. The
    /// wait doubles after a failure or a short leadership. Use the same value on all servers. An id that is not a voter
    /// has no effect. Default: `None`.
    pub preferred_leader: Option<NodeId>,
    /// Sizes of commands and queues, and the intervals of snapshots and of comparisons of the states.
    pub limits: Limits,
    /// The number of threads that serve remote clients. A connection stays on one thread, so a single one gains nothing
    /// from more. On virtual time, there is always one. Default: 1.
    pub client_threads: NonZeroUsize,
    /// If exactly this step panics, the server requests to [skip](crate::Raft::skip) it, and its start waits for the
    /// decision. Default: the environment variable `RAFT_SKIP`, so that an operator can also continue a program that
    /// exits after a halt. It also skips a step in which a [`Database`](crate::Database) returns an error on all
    /// servers.
    pub skip: Option<ApplyStep>,
    /// The [version](crate::Application::VERSION) with which a new cluster begins. Name the older one while a rollback
    /// must stay possible. Default: the newest one that all members support.
    pub initial_version: Option<u32>,
    /// Names for the things that this server cannot share, such as its directory and its port. A dropped server stops
    /// in the background, and a new one in the same process waits for that if they have a name in common. With `None`,
    /// it waits for all dropped servers with its id.
    pub(crate) resources: Option<BTreeSet<String>>,
    /// The initial members of a group of a host, which replace the ids in `members`. They are empty unless the host
    /// creates the group. `None` without a host.
    pub(crate) group_members: Option<Configuration>,
    /// Whether a server that has lost its disk is always started to join, as in a host and in a test cluster.
    pub(crate) joins_after_loss: bool,
    /// Threads, unless a test [uses virtual time](Self::use_virtual_time).
    pub(crate) executor: Executor,
}

/// Names something that the server with these options cannot share with another one in the same process.
pub fn add_resource(options: &mut RaftOptions, name: String) {
    options.resources.get_or_insert_default().insert(name);
}

impl RaftOptions {
    /// Returns the default options for server `id`, with this [list of servers](Self::members).
    pub fn new(id: impl Into<NodeId>, members: impl IntoIterator<Item = (impl Into<NodeId>, impl ToString)>) -> Self {
        let mut limits = Limits::default();
        limits.snapshot_every_bytes = Some(64 << 20);
        Self {
            id: id.into(),
            group: GroupId(0),
            members: members.into_iter().map(|(id, address)| (id.into(), address.to_string())).collect(),
            address: None,
            join: false,
            waits_for_all_members: true,
            assume_stopped: Vec::new(),
            cluster: "raft".into(),
            election_timeout: Duration::from_millis(300),
            lease_drift: None,
            preferred_leader: None,
            limits,
            client_threads: NonZeroUsize::MIN,
            skip: step_from_environment(),
            initial_version: None,
            resources: None,
            group_members: None,
            joins_after_loss: false,
            executor: Executor::Threads,
        }
    }

    /// The address under which the others reach this server, if the options name one.
    #[must_use]
    pub fn own_address(&self) -> Option<&str> {
        self.address.as_deref().or(self.listed_address(self.id))
    }

    /// Refuses invalid options. A server does this itself, before it touches a file or a port.
    ///
    /// # Errors
    /// An id is 0 or is listed twice, the election timeout is below 15 ms, or the drift of leases exceeds it. Windows
    /// has no leader leases.
    pub fn check(&self) -> Result<(), ServerError> {
        let mut ids = BTreeSet::new();
        for (id, _) in &self.members {
            let is_new = ids.insert(*id);
            if !is_new {
                return Err(ServerError::DuplicateId { id: *id });
            }
        }
        if self.id == NodeId(0) || ids.contains(&NodeId(0)) {
            return Err(ServerError::ZeroId);
        }
        if self.tick() < Duration::from_millis(1) || self.lease_drift > Some(self.election_timeout) {
            return Err(ServerError::Timeouts);
        }
        if self.lease_drift.is_some() && !self.executor.is_virtual() && !system::UPTIME_COUNTS_SUSPENSION {
            return Err(ServerError::LeasesUnsupported);
        }
        Ok(())
    }

    /// Whether servers with these options may need the same port or the same files.
    pub(crate) fn may_share_resources(&self, other: &Self) -> bool {
        match (&self.resources, &other.resources) {
            (Some(own), Some(others)) => !own.is_disjoint(others),
            (Some(named), None) | (None, Some(named)) => !named.is_empty() && self.id == other.id,
            (None, None) => self.id == other.id,
        }
    }

    /// Returns a configuration of these voters with their addresses. Fails if an id is 0 or is listed twice.
    pub(crate) fn configuration_of(
        members: impl IntoIterator<Item = (impl Into<NodeId>, impl ToString)>,
    ) -> Result<Configuration, ServerError> {
        // These options only serve to check the ids, and to convert the list.
        let listed = Self::new(1, members);
        listed.check()?;
        let with_address =
            |members: Configuration, (id, address): &(NodeId, String)| members.with_address(*id, address);
        Ok(listed.members.iter().fold(listed.initial_configuration(), with_address))
    }

    /// The members for a new storage; none if the server joins.
    pub(crate) fn initial_configuration(&self) -> Configuration {
        match &self.group_members {
            Some(members) => members.clone(),
            None if self.join => Configuration::new([]),
            None => Configuration::new(self.members.iter().map(|(id, _)| *id)),
        }
    }

    pub(crate) fn listed_address(&self, server: NodeId) -> Option<&str> {
        self.members.iter().find(|(id, _)| *id == server).map(|(_, address)| address.as_str())
    }

    /// The number of client threads that a host with these options runs.
    pub(crate) fn client_thread_count(&self) -> usize {
        if self.executor.is_virtual() { 1 } else { self.client_threads.get() }
    }

    /// How long a shutdown or a delete waits for a state machine before it reports an error: 9 s by default.
    pub(crate) const fn close_timeout(&self) -> Duration {
        self.election_timeout.saturating_mul(30)
    }

    /// How long `init` waits for the reports of the other servers: 2.9 s by default. That is below the default deadline
    /// of a remote client, which thus receives the id of a silent server.
    pub(crate) const fn report_timeout(&self) -> Duration {
        CONNECTING_MAX.saturating_add(self.election_timeout.saturating_mul(4))
    }

    /// The length of one tick: 20 ms by default.
    pub(crate) fn tick(&self) -> Duration {
        self.election_timeout / ELECTION_TICKS
    }

    /// Returns the configuration of the protocol for one replica, with a new random seed and boot id. `address` is that
    /// of this server.
    pub(crate) fn node_config(&self, address: Option<&str>) -> Config {
        // The drift gets one more tick, because the ticks of two servers do not begin at the same time.
        let lease = |drift| LeaderLease::new(self.ticks(drift).saturating_add(1).min(ELECTION_TICKS));
        let own = address.map(|address| (self.id, address.to_owned()));
        let mut config = Config::new(self.id);
        config.group = self.group;
        config.tick = self.tick();
        config.election_timeout_ticks = ELECTION_TICKS;
        config.heartbeat_ticks = HEARTBEAT_TICKS;
        config.max_inflight = APPENDS_IN_FLIGHT_MAX;
        config.seed = self.executor.random();
        config.boot_id = Some(self.executor.random());
        config.is_initial_member = !self.join;
        // A server that isn't listed can't create a cluster either.
        config.joins_after_loss = self.joins_after_loss || self.listed_address(self.id).is_none();
        config.is_hosted = self.group_members.is_some();
        config.discovery_ticks = self.ticks(CONNECTING_MAX).saturating_add(ELECTION_TICKS);
        config.waits_for_all_members = self.waits_for_all_members;
        config.assume_stopped.clone_from(&self.assume_stopped);
        config.lease = self.lease_drift.map(lease);
        config.initial_version = self.initial_version;
        config.addresses = self.members.iter().cloned().chain(own).collect();
        if self.executor.is_virtual() {
            config.tail_entries = VIRTUAL_TAIL_ENTRIES;
        }

        // The servers compare these settings, which must be equal on all of them.
        let settings = &mut config.shared_settings;
        settings.set("cluster", &self.cluster);
        if self.lease_drift.is_some() {
            // The node compares timeouts only in ticks, whose length it does not know.
            settings.set("timeout of leases", format_args!("{:?}", self.election_timeout));
        }
        config
    }

    /// Converts a time into ticks, rounding up.
    pub(crate) fn ticks(&self, time: Duration) -> u32 {
        u32::try_from(time.as_nanos().div_ceil(self.tick().as_nanos().max(1))).unwrap_or(u32::MAX)
    }
}

/// Reads the step to skip from `RAFT_SKIP`. Logs an invalid value, and ignores it.
fn step_from_environment() -> Option<ApplyStep> {
    let text = std::env::var("RAFT_SKIP").ok().filter(|text| !text.is_empty())?;
    let step = ApplyStep::parse(&text);
    if step.is_none() {
        tracing::error!("RAFT_SKIP={text} is ignored: copy the step from the error, for example 17.0 or 17.timers");
    }
    step
}

/// The ticks per election timeout. More ticks would make the timers more precise, but wake an idle server more often.
pub(crate) const ELECTION_TICKS: u32 = 15;

/// The ticks between two heartbeats. Five fit into an election timeout, so a few lost ones cause no election.
pub(crate) const HEARTBEAT_TICKS: u32 = 3;

/// A busy leader sends one append per sync of its disk. With fewer in flight, writes would wait for the round trip of
/// earlier ones between regions: this covers 60 ms with syncs of a quarter of a millisecond.
const APPENDS_IN_FLIGHT_MAX: usize = 256;

/// On virtual time, a log keeps this number of entries before its snapshot. With the usual 64 MiB, hardly any test
/// would write enough for a server to receive a snapshot.
const VIRTUAL_TAIL_ENTRIES: u64 = 16;

/// How long the preferred leader must have been a ready voter before it asks for the leadership. A server that crashes
/// soon after each start must not become the leader.
pub(crate) const PREFERRED_AFTER: Duration = Duration::from_secs(5);

/// The time that is allowed for connecting to a server, before it counts as stopped. An empty server waits this long
/// before it reports an initial member as absent, and a leader waits as long for a new member.
/// With the default election timeout on top, that is two seconds.
const CONNECTING_MAX: Duration = Duration::from_millis(1700);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::system::uptime;

    #[test]
    fn r4_leases_are_refused_unless_the_uptime_counts_a_suspension() {
        let before = uptime();
        std::thread::sleep(Duration::from_millis(1));
        assert!(uptime() > before);

        let mut options = RaftOptions::new(NodeId(1), [(NodeId(1), "")]);
        options.lease_drift = Some(Duration::from_millis(20));
        assert_eq!(matches!(options.check(), Err(ServerError::LeasesUnsupported)), cfg!(windows));
    }
}
