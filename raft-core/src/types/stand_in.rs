//! Decides which promises a running founder makes on the disks of absent ones, and in which order. Its caller does the I/O.

use alloc::vec::Vec;

use super::NodeId;
use super::founding::{EmptyServer, InitRefusal, ListSource, Proposal};
use super::quorum::Configuration;

/// A founding that only waits for servers which don't respond. See [`Node::stalled_founding`](crate::Node::stalled_founding).
#[derive(Clone, Debug)]
pub struct StalledFounding {
    /// The initial members.
    pub members: Configuration,
    /// The reports of those that respond, including this server.
    pub present: Vec<EmptyServer>,
    /// The proposal that this server holds.
    pub proposal: Option<Proposal>,
}

/// The work on the disk of an absent server, after which the caller returns that disk's report.
#[derive(Clone, Copy, Debug)]
pub enum DiskVisit<'a> {
    /// Only reads it. A missing disk is an error, unless it may be created.
    Report {
        /// Whether no earlier promise or lineage can name the disk.
        may_create: bool,
    },
    /// Stores its [promise](Proposal::promise_of) for this proposal durably, if one is due.
    Promise(&'a Proposal),
}

/// Why a server cannot stand in for the absent ones.
#[derive(Clone, Debug)]
pub enum StandInError<E> {
    /// The servers that are present are no majority.
    NoMajority,
    /// The visit of a disk has failed.
    Disk(E),
    /// The reports allow no proposal.
    Refused(InitRefusal),
    /// The disk of this server has made another promise, or is another one.
    OtherPromise(NodeId),
}

impl StalledFounding {
    /// Whether the servers that are present, and for which `counts` holds, are a majority.
    pub fn has_majority(&self, counts: impl Fn(&EmptyServer) -> bool) -> bool {
        self.members.is_quorum(|id| self.present.iter().any(|server| server.id == id && counts(server)))
    }

    /// The members that don't respond.
    pub fn absent(&self) -> impl Iterator<Item = NodeId> {
        self.members.voters().iter().copied().filter(|id| self.present.iter().all(|server| server.id != *id))
    }

    /// Lets `visit` make the promises that are due on the disks of absent servers, and returns the proposal that counts
    /// them. `has_disk` is whether the disk of such a server exists already.
    ///
    /// # Errors
    /// The founding must keep waiting. The promises that were made by then remain valid.
    pub fn stand_in<E>(
        &self,
        has_disk: impl Fn(NodeId) -> bool,
        mut visit: impl FnMut(NodeId, DiskVisit<'_>) -> Result<EmptyServer, E>,
    ) -> Result<Proposal, StandInError<E>> {
        if !self.has_majority(|_| true) {
            return Err(StandInError::NoMajority);
        }
        let mut proposal = match &self.proposal {
            // Once a disk has promised a proposal, no other one can succeed.
            Some(proposal) if proposal.promised() > 0 => proposal.clone(),
            _ => {
                // The existing disks come first, so that none is created in vain.
                let mut absent: Vec<NodeId> = self.absent().collect();
                absent.sort_by_key(|id| !has_disk(*id));
                let mut reports = self.present.clone();
                for id in absent {
                    let may_create = reports.iter().all(EmptyServer::is_unused);
                    reports.push(visit(id, DiskVisit::Report { may_create }).map_err(StandInError::Disk)?);
                }
                Proposal::new(self.members.clone(), ListSource::InitialMembers, &reports)
                    .map_err(StandInError::Refused)?
            }
        };

        while let Some((id, disk)) = proposal.next_disk()
            && !self.present.iter().any(|server| server.disk == disk)
        {
            let before = proposal.promised();
            proposal.count_promises(&visit(id, DiskVisit::Promise(&proposal)).map_err(StandInError::Disk)?);
            if proposal.promised() == before {
                return Err(StandInError::OtherPromise(id));
            }
        }
        Ok(proposal)
    }
}
