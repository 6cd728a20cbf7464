//! The reports, proposals and refusals with which empty servers found a cluster (`node/extensions/founding.rs`).

use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::types::action::HardState;
use crate::types::quorum::Configuration;
use crate::types::{Incarnation, LineageId, NodeId, Term, mix};

/// The report of a server that has no data, and so could be a founder of a new cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EmptyServer {
    /// The server.
    pub id: NodeId,
    /// Its disk.
    pub disk: Incarnation,
    /// The id of the proposal that this disk has durably promised, if any.
    pub(crate) promise: Option<LineageId>,
    /// Unknown, unless a server with data has contacted this one, or a crash has interrupted its first entry.
    pub(crate) lineage: LineageId,
    /// Whether it was started to join a cluster.
    pub(crate) joins: bool,
    /// The ids in its list of servers, in ascending order.
    pub(crate) listed: Vec<NodeId>,
}

/// The exact first configuration of a new cluster, and how far its disks have got in promising it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal {
    /// The voters, each with its disk.
    pub(crate) members: Configuration,
    source: ListSource,
    /// The number of disks that are known to have promised. They promise in the order of their ids.
    promised: usize,
}

/// Where the members of a [`Proposal`] come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ListSource {
    /// They are the initial members of servers that found their cluster by themselves.
    InitialMembers,
    /// They are the list of a server that has received `init`.
    InitWithOwnList,
    /// The caller of `init`, or of a host's `create`, has supplied them together with their addresses.
    InitWithCallersList,
}

/// Why a server prevents a new cluster from being founded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum InitRefusal {
    /// The server has a log, or has had one before a reset.
    #[error("server {0} belongs to a cluster already")]
    NotEmpty(NodeId),
    /// The server has halted, or its storage has no incarnation.
    #[error("server {0} has halted, or its storage has no incarnation: see its log")]
    Unusable(NodeId),
    /// The server has another [list](crate::Config::addresses) of servers.
    #[error("server {0} has another list of servers: start all with the same list")]
    OtherList(NodeId),
    /// All listed servers respond and are empty, but this one has the lineage id of another cluster.
    #[error(
        "all listed servers are empty, but a cluster has contacted server {0} before: start that cluster's other members, \
         or if it is gone for good, delete the directories of all listed servers"
    )]
    OtherLineage(NodeId),
    /// All listed servers respond and are empty, but this one has promised to found a cluster with other disks or
    /// addresses.
    #[error(
        "all listed servers are empty, but server {0} began a first start with other disks or another list. Unless you \
         can finish that start with the same ones, stop all listed servers and delete their directories"
    )]
    OtherPromise(NodeId),
    /// The server doesn't respond.
    #[error("server {0} does not respond: start it. A new cluster needs all its servers, because any may have data")]
    Silent(NodeId),
    /// The server differs in a setting that must be equal on all servers.
    #[error("server {0} differs in a setting that must be equal on all servers: see its log")]
    OtherSettings(NodeId),
    /// The server was started to join a cluster, so it only takes part in one that `init` creates.
    #[error("server {0} was started with the option join, so only init creates this cluster")]
    AwaitsInit(NodeId),
    /// The server runs an older release, which founds a cluster in another way. This release never reports that.
    #[error("server {0} runs an older release: use the same release on all servers for the first start")]
    OlderRelease(NodeId),
    /// Release 0.4.0 has begun a first start on this server, and the server hasn't seen it finish.
    #[error(
        "server {0} has the files of a first start that release 0.4.0 began: start all other servers, and if there is \
         still no leader, finish that start with 0.4.0"
    )]
    UnfinishedStart(NodeId),
    /// The server's [initial state](crate::Config::initial_state_hash) differs from that of the reporting server.
    #[error(
        "server {0} was given another initial state than this server: restart them with the same one. To begin with \
         existing data, `import` it into a new directory on one server, and let the others join"
    )]
    OtherInitialState(NodeId),
    /// The server was part of another first start or cluster, and it's too early to tell whether that one is still
    /// going on. A later call returns [`OtherPromise`](Self::OtherPromise) or [`OtherLineage`](Self::OtherLineage) if
    /// it isn't.
    #[error("server {0} has taken part in another first start, which may still finish: try again")]
    Unsettled(NodeId),
}

impl EmptyServer {
    /// Returns the report of a server with an empty log and this hard state. `listed` has the ids in its list of servers.
    ///
    /// # Errors
    /// The server has taken part in an election, but has no lineage.
    pub fn new(id: NodeId, disk: Incarnation, stored: HardState, listed: Vec<NodeId>) -> Result<Self, InitRefusal> {
        let lineage = stored.adopted_lineage();
        if stored.current_term > Term(0) && !lineage.is_known() {
            return Err(InitRefusal::UnfinishedStart(id));
        }
        Ok(Self { id, disk, promise: stored.promise(), lineage, joins: stored.has_joined, listed })
    }

    /// Whether this disk has neither a promise nor a lineage.
    #[must_use]
    pub const fn is_unused(&self) -> bool {
        self.promise.is_none() && !self.lineage.is_known()
    }
}

impl Proposal {
    /// Proposes a cluster of these `members`. `servers` has the report of each of them.
    ///
    /// # Errors
    /// One of the servers would not promise it.
    pub fn new(members: Configuration, source: ListSource, servers: &[EmptyServer]) -> Result<Self, InitRefusal> {
        let members = servers.iter().fold(members, |members, server| members.with_incarnation(server.id, server.disk));
        let proposal = Self { members, source, promised: 0 };
        servers.iter().try_for_each(|server| proposal.check(server))?;
        Ok(proposal)
    }

    /// Returns the id of this proposal, which becomes the id of the cluster's lineage. It covers the whole
    /// configuration, so servers with the same id write the same first entry.
    #[must_use]
    pub fn id(&self) -> LineageId {
        let of_disks = self.members.hash_of_disks().unwrap_or_default();
        // A sole founder has nobody to disagree with. Its id only depends on its disk, so that it can recognize the
        // lineage as its own even after it has moved (`lineage.rs`).
        if self.members.voters().len() == 1 {
            return of_disks;
        }
        LineageId::from_random(self.members.to_bytes().into_iter().map(u64::from).fold(of_disks.0, mix))
    }

    /// Returns the disk that has to promise next, or `None` once all of them have.
    #[must_use]
    pub fn next_disk(&self) -> Option<(NodeId, Incarnation)> {
        self.members.voters().get(self.promised).map(|id| (*id, self.members.incarnation(*id)))
    }

    /// Returns the number of disks that are known to have promised.
    #[must_use]
    pub const fn promised(&self) -> usize {
        self.promised
    }

    /// Returns the hard state that `server` has to store now to make its promise. Returns `None` if its disk isn't
    /// next, has made a promise, or must not make this one.
    #[must_use]
    pub fn promise_of(&self, server: &EmptyServer) -> Option<HardState> {
        let is_next = self.next_disk() == Some((server.id, server.disk));
        if is_next && server.is_unused() && self.check(server).is_ok() {
            Some(HardState::promising(self.id(), server.joins))
        } else {
            None
        }
    }

    /// Counts the promises that the report of `server` proves.
    pub fn count_promises(&mut self, server: &EmptyServer) {
        let id = self.id();
        let voters = self.members.voters();
        if server.lineage == id {
            // A lineage only exists once all of its disks have promised.
            self.promised = voters.len();
        } else if server.promise == Some(id) {
            // The disks with lower ids have promised before this one.
            self.promised = self.promised.max(voters.partition_point(|voter| *voter <= server.id));
        }
    }

    /// Whether `server` can be a founder under this proposal, which may have come from a peer.
    pub(crate) fn is_acceptable_to(&self, server: &EmptyServer) -> bool {
        let members = &self.members;
        let is_well_formed = members.members() == members.voters()
            && !members.is_joint()
            && members.voters().iter().all(|id| members.incarnation(*id).is_known())
            && Configuration::from_bytes(&members.to_bytes()).is_some();
        is_well_formed && members.incarnation(server.id) == server.disk && self.check(server).is_ok()
    }

    /// Whether each disk that has yet to promise is among `servers`, and would do so.
    pub(crate) fn can_finish_with(&self, servers: &[EmptyServer]) -> bool {
        let would_promise = |id: &NodeId| servers.iter().any(|it| it.id == *id && self.is_acceptable_to(it));
        self.members.voters().iter().skip(self.promised).all(would_promise)
    }

    /// Checks that the list, the options and the past of `server` allow it to promise this proposal.
    fn check(&self, server: &EmptyServer) -> Result<(), InitRefusal> {
        let id = self.id();
        // Only a list from the caller brings along the addresses that a server without a list needs.
        let takes_any_list = self.source == ListSource::InitWithCallersList
            && server.joins
            && server.listed.iter().all(|listed| *listed == server.id);
        if server.joins && self.source == ListSource::InitialMembers {
            Err(InitRefusal::AwaitsInit(server.id))
        } else if server.listed != self.members.voters() && !takes_any_list {
            Err(InitRefusal::OtherList(server.id))
        } else if server.lineage.is_foreign_to(id) {
            Err(InitRefusal::OtherLineage(server.id))
        } else if server.promise.is_some_and(|promise| promise != id) {
            Err(InitRefusal::OtherPromise(server.id))
        } else {
            Ok(())
        }
    }
}
