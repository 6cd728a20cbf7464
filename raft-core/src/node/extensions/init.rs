//! Creates a cluster of servers that all wait to join one, at the request of an operator.
//!
//! A server that joins never creates a cluster by itself, so it can keep its options after it has lost its disk. For
//! the first start, any one of the servers collects an [`EmptyServer`] report from each other server in its list. It
//! then writes the two entries with which every log begins (`lineage.rs`):
//!
//! ```text
//!   term 1:  no-op ──> configuration with all listed servers as voters, and with their disks
//! ```
//!
//! The rest is Raft. This server campaigns for term 2, and the others vote because it names their disks
//! (`incarnation.rs`). Term 1 has no leader, so no other entries have that term.
//!
//! # Why there is no second cluster (fault M12)
//!
//! * The list is that of the servers, not of a client, and all of them must have the same one.
//! * Every listed server must report. One with data does not, and neither does one that is down.
//! * A server that could create a cluster by itself does not report.
//! * The entries and the lineage id depend only on the disks. So concurrent and repeated requests write the same log,
//!   whichever servers execute them.
//! * An outdated report names a disk that has since received this log, or is lost. Its replacement does not count.
//! * Both entries are one write. After a crash, the server either completes the creation by itself, or is still empty.
//! * An empty server that a cluster has contacted stores its lineage id, and then takes no part in another one.
//!
//! # Limits
//!
//! A cluster is not found if all listed servers run on new disks, and none of its members has contacted them. And until
//! a server has received its first message, it would also vote for the disk of an earlier, interrupted attempt that was
//! swapped out and returns. So the creation is complete only when all servers have the entries.

use crate::node::Node;
use crate::traits::storage::Storage;
use crate::types::init::{EmptyServer, InitRefusal};
use crate::types::quorum::Configuration;
use crate::types::{Entry, LineageId, LogIndex, Payload, Term};

impl<S: Storage> Node<S> {
    /// Returns this server's report for the [creation of a cluster](crate::Event::Init).
    ///
    /// # Errors
    /// This server must not take part in one.
    #[doc(hidden)]
    pub fn report_empty(&self) -> Result<EmptyServer, InitRefusal> {
        let id = self.config.id;
        let disk = self.identity.incarnation;
        if !self.is_empty() || self.incoming_snapshot.is_some() || self.config.rejoin.is_some() {
            return Err(InitRefusal::NotEmpty(id));
        }
        if !self.has_joined {
            return Err(InitRefusal::NotJoining(id));
        }
        if self.fault.is_some() || !disk.is_known() {
            return Err(InitRefusal::Unusable(id));
        }
        Ok(EmptyServer { id, disk, lineage: self.lineage, listed: self.config.addresses.keys().copied().collect() })
    }

    /// Returns the members and the lineage of a new cluster of this server and `others`, if it may be created.
    pub(crate) fn check_init(&self, others: &[EmptyServer]) -> Result<(Configuration, LineageId), InitRefusal> {
        let own = self.report_empty()?;
        let all = || others.iter().chain([&own]);
        let voters = Configuration::new(all().map(|server| server.id));
        let members = all().fold(voters, |members, server| members.with_incarnation(server.id, server.disk));
        // One known disk is enough for an id, and `report_empty` has already checked that of this server.
        let lineage = members.lineage().ok_or(InitRefusal::Unusable(own.id))?;

        for server in all() {
            if server.listed != members.voters() {
                return Err(InitRefusal::OtherList(server.id));
            }
            // An equal id is from a concurrent or an interrupted attempt with the same disks.
            if server.lineage.is_known() && server.lineage != lineage {
                return Err(InitRefusal::OtherLineage(server.id));
            }
        }
        Ok((members, lineage))
    }

    /// Writes the first entries of a new cluster, if it may be created.
    pub(in crate::node) fn on_init(&mut self, others: &[EmptyServer]) {
        let Ok((members, lineage)) = self.check_init(others) else { return };
        let term = Term(1);
        self.become_follower(self.current_term.max(term), self.leader());
        // The id need not be provisional: every leader of these disks has the same entries, so none replaces them.
        self.lineage = lineage;
        self.hard_state_changed = true;

        let noop = Entry { index: LogIndex(1), term, payload: Payload::Noop };
        let payload = Payload::Configuration(members.to_bytes().into());
        self.append_to_log([noop, Entry { index: LogIndex(2), term, payload }].into());
    }
}
