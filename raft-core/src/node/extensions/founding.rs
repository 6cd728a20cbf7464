//! Founds a cluster: empty servers agree on its first configuration, which names their disks (faults M12, A7).
//!
//! In the paper, every server is simply given the first configuration. But a server that has lost its disk looks like
//! one that has never run. If empty servers could elect a leader, they could outvote a server with data, or begin a
//! second cluster beside it. So a server with an incarnation holds no election until a configuration records its disk,
//! and the first such configuration is agreed on in three steps. Greetings carry all of them (`greeting.rs`).
//!
//! ```text
//!   all listed servers report that they are empty
//!     ──> one of them proposes the configuration: ids, disks and any addresses
//!     ──> the disks promise it, one after the other in the order of their ids
//!     ──> each server writes it as entry 1 of term 1, and an ordinary election for term 2 follows
//! ```
//!
//! The initial member with the lowest id proposes by itself. Servers that wait to join a cluster only promise a
//! proposal from `init`, which any one of them can receive. Term 1 has no leader, so no other entry has that term.
//!
//! On a host, the caller of `create` supplies the members and their addresses, so that call counts as such an `init`. A
//! host that was down meanwhile only opens the group. Its replica promises like any other, but never proposes: it can't
//! tell a new group from one whose data it has lost.
//!
//! The founders must also have the same initial state (`initial_state.rs`). A promise doesn't cover that state, so the
//! same disks can finish the founding once the operator has corrected it.
//!
//! A storage without incarnations skips all of this, and starts as in the paper.
//!
//! # Why this is safe
//!
//! A disk promises once in its life, and the promise is durable before any other server learns of it. Two clusters
//! therefore never share a founding disk, however late a report or a proposal arrives. Reports alone would not be
//! enough: a disk can be empty when it reports, and belong to a cluster by the time that the report is used.
//!
//! The order of the promises only serves progress. Of two competing proposals, the first disk picks one, and the other
//! has used up no promise.
//!
//! A promise is not a lineage. It never keeps a server from following a cluster that adds it, or from rejoining one.
//!
//! # The advice to start over
//!
//! If the disks have made promises that can't all be kept, the servers advise the operator to delete their directories.
//! But a report is always a little old, and its sender may have founded a cluster since. So the advice waits until the
//! obstacle has outlasted every report that it rests on, and until no server holds a proposal that could still finish.
//!
//! # Limits
//!
//! * If a named disk is lost after the proposal, the founding may never finish. Its servers can only tell that from a
//!   cluster that has begun without them while every one of them responds as empty.
//! * Servers that are all on new disks found a new cluster, unless a member of the old one contacts them first.
//! * A founder that was down while the others deleted the group and created it elsewhere only learns of that from a
//!   listed server on which the group runs. Otherwise it begins the group once its initial members have opened it.

use alloc::vec::Vec;

use crate::node::Node;
use crate::node::state::founding::Founding;
use crate::traits::storage::Storage;
use crate::types::action::HardState;
use crate::types::config::Config;
use crate::types::founding::{EmptyServer, InitRefusal, ListSource, Proposal};
use crate::types::notice::Notice;
use crate::types::quorum::Configuration;
use crate::types::stand_in::StalledFounding;
use crate::types::{Entry, LogIndex, NodeId, Payload, Term};

impl<S: Storage> Node<S> {
    /// Returns the state of a founding that has waited for [`discovery_ticks`](crate::Config::discovery_ticks), if the
    /// configuration lets the caller [stand in](crate::Config::waits_for_all_members) for the absent servers. The caller
    /// makes the promises on their disks, and reports them with [`Event::StandIn`](crate::Event::StandIn).
    #[must_use]
    #[doc(hidden)]
    pub fn stalled_founding(&self) -> Option<StalledFounding> {
        let is_discovering = self.now < self.peers.discovery_end();
        if self.config.waits_for_all_members || is_discovering || self.initial_state_conflict().is_some() {
            return None;
        }
        let members = self.initial_members()?.clone();
        let reports = members.voters().iter().map(|id| self.report_of(*id));
        let responses = reports.filter(|report| !matches!(report, Err(InitRefusal::Silent(_))));
        let present: Vec<EmptyServer> = responses.collect::<Result<_, _>>().ok()?;
        if present.iter().any(|server| server.joins || server.listed != members.voters()) {
            return None;
        }
        let proposal = self.founding.proposal.clone();
        let is_stalled = present.len() < members.voters().len() || proposal.is_some();
        if is_stalled { Some(StalledFounding { members, present, proposal }) } else { None }
    }

    /// Returns this server's report, or the reason why it can't be a founder.
    pub(crate) fn report_empty(&self) -> Result<EmptyServer, InitRefusal> {
        let id = self.config.id;
        let disk = self.identity.incarnation;
        let has_had_data = self.incoming_snapshot.is_some() || self.config.rejoin.is_some() || self.config.was_deleted;
        if !self.is_empty() && self.awaits_lineage() {
            return Err(InitRefusal::UnfinishedStart(id));
        } else if !self.is_empty() || has_had_data {
            return Err(InitRefusal::NotEmpty(id));
        } else if self.fault.is_some() || !disk.is_known() {
            return Err(InitRefusal::Unusable(id));
        }

        let listed = match self.has_joined {
            false => self.configurations.current().clone(),
            true if self.config.is_hosted => Configuration::new([id]),
            true => self.own_list(),
        };
        let mut report = EmptyServer::new(id, disk, self.hard_state(), listed.voters().to_vec())?;
        // A crash could still undo this promise, and the disk could then make another one.
        if self.hard_state_changed || !self.gate.is_hard_state_persisted() {
            report.promise = None;
        }
        Ok(report)
    }

    /// Returns the servers with which this one founds a cluster by itself. `None` if it joins one, or isn't empty.
    pub(crate) fn initial_members(&self) -> Option<&Configuration> {
        let members = self.configurations.current();
        let may_found = self.is_empty() && self.identity.incarnation.is_known() && !self.has_joined;
        if may_found && members.is_voter(self.config.id) { Some(members) } else { None }
    }

    /// Returns the other servers with which this one is trying to found a cluster.
    pub(crate) fn other_founders(&self) -> Vec<NodeId> {
        let lists = self.initial_members().into_iter().chain(self.founding.lists());
        let mut ids: Vec<NodeId> = lists.flat_map(Configuration::members).filter(|id| *id != self.config.id).collect();
        ids.sort_unstable();
        ids.dedup();
        ids
    }

    /// Returns the proposal for an `init` with these members, or else with this server's own list.
    pub(crate) fn proposal_for_init(&self, members: Option<&Configuration>) -> Result<Proposal, InitRefusal> {
        // A server with data can answer even while the others are down.
        self.report_empty()?;
        let (members, source) = match members {
            Some(members) => (members.clone(), ListSource::InitWithCallersList),
            None if self.config.is_hosted => (self.own_list(), ListSource::InitWithCallersList),
            None => (self.own_list(), ListSource::InitWithOwnList),
        };
        if !members.is_voter(self.config.id) {
            return Err(InitRefusal::OtherList(self.config.id));
        }
        let servers = self.reports_of(&members)?;
        self.checked_proposal(members, source, &servers)
    }

    /// Handles one call of `init`. It asks the members for their reports, and proposes them once all are empty.
    pub(in crate::node) fn on_init(&mut self, members: Option<Configuration>) {
        if self.report_empty().is_err() {
            return;
        }
        let proposal = self.proposal_for_init(members.as_ref());
        let is_first_call = self.founding.requested.is_none();
        self.founding.requested = Some((members.unwrap_or_else(|| self.own_list()), self.now));
        if is_first_call {
            self.greet_awaited_peers();
        }
        self.advance_founding(proposal.ok());
    }

    /// Ends a request whose caller no longer repeats it, lets a sole founder begin, and reports what the founding waits
    /// for.
    pub(in crate::node) fn tick_founding(&mut self) {
        if !self.is_empty() && !self.awaits_lineage() {
            if self.now == 1 && self.identity.incarnation.is_known() {
                self.report_weak_voters();
            }
            // The first entry may have come from a leader.
            self.founding = Founding::default();
            return;
        }
        let timeout = u64::from(self.config.election_timeout_ticks);
        self.founding.requested.take_if(|(_, called_at)| self.now.saturating_sub(*called_at) > timeout);
        let founders = self.other_founders().into_iter().chain([self.config.id]);
        let reports = founders.filter_map(|id| self.report_of(id).ok()).collect();
        self.founding.record_reports(reports, self.now);
        self.advance_founding(None);
        self.report_obstacles();
    }

    /// Takes each step of the founding that has become possible. `offered` is a proposal from a peer or from the caller.
    pub(in crate::node) fn advance_founding(&mut self, offered: Option<Proposal>) {
        if !self.is_empty() {
            return;
        }
        let Ok(own) = self.report_empty() else { return };
        let known = [self.founding.proposal.clone(), self.own_proposal(), offered];
        known.iter().flatten().for_each(|proposal| self.founding.record_proposal(proposal, self.now));
        let mut has_advanced = false;
        for mut proposal in known.into_iter().flatten().filter(|proposal| proposal.is_acceptable_to(&own)) {
            proposal.count_promises(&own);
            has_advanced |= self.founding.hold(proposal);
        }

        let Some(proposal) = self.founding.proposal.clone().filter(|held| held.is_acceptable_to(&own)) else { return };
        let founders = self.other_founders();
        if proposal.next_disk().is_none() {
            self.write_first_entry(&proposal);
            has_advanced = true;
        } else if let Some(promise) = proposal.promise_of(&own) {
            self.promise(promise);
        }
        // The next disk would otherwise only learn of its turn when it asks again.
        if has_advanced {
            for founder in founders {
                self.send_greeting(founder, proposal.members.incarnation(founder), true);
            }
        }
    }

    /// Stores a promise. `advance_founding` counts it once that write is durable.
    fn promise(&mut self, promise: HardState) {
        // The report hides a promise until it's durable, so it doesn't show whether this disk has made one.
        if self.founding.promise.is_some() {
            return;
        }
        mark!(FoundingPromised);
        self.founding.promise = promise.promise();
        self.hard_state_changed = true;
        // All founders are empty, so none of them can report a committed entry.
        self.peers.end_start_wait();
    }

    /// Writes the configuration that all of its disks have promised.
    fn write_first_entry(&mut self, proposal: &Proposal) {
        mark!(ClusterFounded);
        self.enter_lineage(proposal.id());
        self.reset_election_timer();
        self.founding = Founding::default();
        let payload = Payload::Configuration(proposal.members.to_bytes().into());
        self.append_to_log([Entry { index: LogIndex(1), term: FOUNDING_TERM, payload }].into());
        self.notify(Notice::ClusterFounded);
    }

    /// Returns this server's proposal if all initial members are empty, and none with a lower id proposes.
    fn own_proposal(&self) -> Option<Proposal> {
        let members = self.initial_members()?;
        let servers = self.reports_of(members).ok()?;
        if servers.iter().find(|server| !server.joins)?.id != self.config.id {
            return None;
        }
        // A sole founder has nobody to ask. It may have lost its disk, so a cluster gets some time to contact it.
        let has_waited = self.now >= self.config.election_timeout_ticks.into() || self.is_campaign_due;
        if members.voters().len() == 1 && !has_waited {
            return None;
        }
        // The others may have given up on this founding, and have opened the group to join the one that has replaced it.
        let is_settled = self.founding.idle_ticks(&servers, self.now) >= self.election_timeouts(OPENED_WAIT_TIMEOUTS);
        if servers.iter().any(|server| server.joins) && !is_settled {
            return None;
        }
        Proposal::new(members.clone(), self.source_of_initial_members(), &servers).ok()
    }

    const fn source_of_initial_members(&self) -> ListSource {
        if self.config.is_hosted { ListSource::InitWithCallersList } else { ListSource::InitialMembers }
    }

    /// Proposes `members`, which all report as empty. A refusal only advises deleting directories once it's certain.
    fn checked_proposal(
        &self,
        members: Configuration,
        source: ListSource,
        servers: &[EmptyServer],
    ) -> Result<Proposal, InitRefusal> {
        let is_settled = self.founding.idle_ticks(servers, self.now) >= self.report_lifetime();
        match Proposal::new(members, source, servers) {
            Err(InitRefusal::OtherPromise(id) | InitRefusal::OtherLineage(id)) if !is_settled => {
                Err(InitRefusal::Unsettled(id))
            }
            result => result,
        }
    }

    /// Returns the reports of these members if all of them are empty, and otherwise the most telling obstacle.
    fn reports_of(&self, members: &Configuration) -> Result<Vec<EmptyServer>, InitRefusal> {
        let reports = members.voters().iter().map(|id| self.report_of(*id));
        // A server with data settles the question, even while others are down.
        let with_data = reports.clone().filter(|report| matches!(report, Err(InitRefusal::NotEmpty(_))));
        with_data.chain(reports).collect()
    }

    /// Returns what keeps this server from founding a cluster by itself. There is no obstacle if one exists already.
    fn obstacles(&self) -> Vec<InitRefusal> {
        let Some(members) = self.initial_members() else {
            return self
                .report_empty()
                .err()
                .filter(|it| matches!(it, InitRefusal::UnfinishedStart(_)))
                .into_iter()
                .collect();
        };
        match self.reports_of(members) {
            // These refusals may advise the operator to delete directories, so they need all servers to be empty.
            Ok(servers) => {
                let proposal = self.checked_proposal(members.clone(), self.source_of_initial_members(), &servers);
                proposal.err().into_iter().collect()
            }
            Err(InitRefusal::NotEmpty(_)) => Vec::new(),
            Err(_) => members.voters().iter().filter_map(|id| self.report_of(*id).err()).collect(),
        }
    }

    /// Tells the operator once about each obstacle, after the peers have had time to respond.
    fn report_obstacles(&mut self) {
        // A caller that stands in for absent servers begins at the end of the discovery, and needs a moment.
        let patience = if self.config.waits_for_all_members { 0 } else { self.config.election_timeout_ticks };
        let is_due = self.now >= self.peers.discovery_end().saturating_add(patience.into());
        // A server that a cluster has contacted has other notices.
        if !is_due || self.has_lost_disk || self.leader().is_some() {
            return;
        }
        let obstacles = self.obstacles();
        let reported = core::mem::take(&mut self.founding.reported);
        for obstacle in obstacles.iter().filter(|obstacle| !reported.contains(obstacle)) {
            match *obstacle {
                InitRefusal::Silent(peer) => self.notify(Notice::MemberAwaited { peer }),
                // The operator has nothing to do yet.
                InitRefusal::Unsettled(_) => {}
                obstacle => self.notify(Notice::FoundingBlocked(obstacle)),
            }
        }
        self.founding.reported = obstacles;
    }

    /// Warns after a start about voters that an old log or a change of the options has left unprotected.
    fn report_weak_voters(&mut self) {
        let members = self.configurations.current().clone();
        if self.config.would_found_alone() && members.voters().len() > 1 {
            self.notify(Notice::WouldFoundAlone);
        }
        for id in members.voters().iter().copied().filter(|id| !members.incarnation(*id).is_known()) {
            self.notify(Notice::DiskUnrecorded { id });
        }
    }

    /// Returns the current report of a server, which may be this one.
    fn report_of(&self, id: NodeId) -> Result<EmptyServer, InitRefusal> {
        if id == self.config.id {
            return self.report_empty();
        }
        self.peers.report(id, self.now, self.report_lifetime()).cloned().unwrap_or(Err(InitRefusal::Silent(id)))
    }

    /// The number of ticks for which the report of an empty server counts.
    fn report_lifetime(&self) -> u64 {
        u64::from(self.config.election_timeout_ticks).saturating_mul(REPORT_TIMEOUTS)
    }

    /// Returns the servers in [`Config::addresses`](crate::Config::addresses).
    ///
    /// A list of only this server includes its address. The members that are added later may not list this server, and
    /// a leader needs a listed or logged address to let it rejoin with a new disk. Hosts may have different lists, so
    /// their groups get all addresses.
    fn own_list(&self) -> Configuration {
        let Config { id, addresses, is_hosted, .. } = &self.config;
        let list = Configuration::new(addresses.keys().copied());
        if *is_hosted || addresses.keys().eq([id]) {
            return addresses.iter().fold(list, |list, (id, address)| list.with_address(*id, address));
        }
        list
    }
}

/// The term of the first entry, and the lowest term of a server with a lineage.
pub(in crate::node) const FOUNDING_TERM: Term = Term(1);

/// A report of an empty server counts for this number of election timeouts. It's renewed after one, so a few lost
/// greetings don't let it expire. An older one could name a disk that is gone, and waste the promises of the others.
const REPORT_TIMEOUTS: u64 = 3;

/// A founder counts on replicas that were only opened once their reports have been the same for this number of election
/// timeouts. All of them have asked the listed servers for a leader by then (`replica/members/own.rs`), and have adopted
/// the lineage of any.
const OPENED_WAIT_TIMEOUTS: u64 = 10;
