//! Compares the states of all members before a version is activated (fault V4).
//!
//! During an upgrade, the servers compare only the first half of their digests, because releases represent the state
//! differently. A new release that fills a new field too early thus goes unnoticed, although each server has begun to
//! fill it at another entry. The activation would reveal that, when there is no way back to the old release.
//!
//! So the leader first collects the *whole* digest of each member, after the last entry of its log. It refuses the
//! attempts of the activation meanwhile, and each attempt repeats the open questions. A difference only refuses the
//! activation: whole digests do not enter the log, so they cause no dispute, and halt no server.
//!
//! `machine/comparison.rs` has the side of the members.

use alloc::collections::BTreeMap;

use super::Upgrades;
use crate::node::Node;
use crate::replica::effects::Effects;
use crate::traits::storage::Storage;
use crate::types::error::Refusal;
use crate::types::message::cluster_request::Content;
use crate::types::version::Versions;
use crate::types::{Digest, LogIndex, NodeId, Term};

/// The whole digests that a leader has collected for one entry.
#[derive(Debug)]
pub(super) struct UpgradeCheck {
    term: Term,
    index: LogIndex,
    /// The tick of the last question.
    last_asked: u64,
    reports: BTreeMap<NodeId, Report>,
}

/// The response of one member.
#[derive(Clone, Copy, Debug)]
struct Report {
    /// The newest version that the member supports, which identifies its release.
    release: u32,
    /// `None` if the member had passed the entry when the question arrived.
    digest: Option<Digest>,
}

impl Upgrades {
    /// Checks on the leader that all members have recently reported equal states, with a release that has `version`.
    pub(super) fn check_equal_states(&self, node: &Node<impl Storage>, version: u32) -> Result<(), Refusal> {
        if !self.compares_states {
            return Ok(());
        }

        let mut first_of_release = BTreeMap::new();
        for id in node.configuration().members() {
            // A late message from before a rollback may have claimed the version. This report answers our question.
            let report = self.upgrade_report(node, id).filter(|report| report.release >= version);
            let Some(Report { release, digest: Some(digest) }) = report else {
                return Err(Refusal::UnknownState { id });
            };
            // Some members may already run the release after the next one, which represents the state differently.
            let (other, expected) = *first_of_release.entry(release).or_insert((id, digest));
            if digest != expected {
                mark!(UpgradeDiffers);
                return Err(Refusal::UpgradeDiffers { id, other });
            }
        }
        Ok(())
    }

    /// Asks the members whose digests are missing. Begins a new check if the current one cannot get a result.
    pub(super) fn ask_for_whole_digests(&mut self, node: &Node<impl Storage>, effects: &mut Effects) {
        let members = node.configuration().members();
        // If all have responded and a digest is still missing, a member has passed the entry. A new check waits for all
        // responses, so that the digests of a slow member do not pile up.
        if self.current_upgrade_check(node).is_none()
            || members.iter().all(|id| self.upgrade_report(node, *id).is_some())
        {
            self.upgrade_check = None;
        }
        let term = node.current_term();
        let index = node.log().last().index;
        let now = node.now();
        let new = UpgradeCheck { term, index, last_asked: now, reports: BTreeMap::new() };
        let check = self.upgrade_check.get_or_insert(new);
        check.last_asked = now;

        let index = check.index;
        for id in members {
            if self.upgrade_report(node, id).is_none() {
                effects.send(id, Content::AskWholeDigest(index));
            }
        }
    }

    /// Records the response of a member, which may be this leader.
    pub(in crate::replica) fn on_whole_digest(
        &mut self,
        node: &Node<impl Storage>,
        from: NodeId,
        versions: Versions,
        index: LogIndex,
        digest: Option<Digest>,
    ) {
        if let Some(check) = &mut self.upgrade_check
            && check.index == index
            && node.configuration().is_member(from)
        {
            check.reports.insert(from, Report { release: versions.newest, digest });
        }
    }

    fn upgrade_report(&self, node: &Node<impl Storage>, id: NodeId) -> Option<Report> {
        self.current_upgrade_check(node)?.reports.get(&id).copied()
    }

    /// Returns the last check, unless it has expired or is from an earlier term.
    fn current_upgrade_check(&self, node: &Node<impl Storage>) -> Option<&UpgradeCheck> {
        let check = self.upgrade_check.as_ref()?;
        let is_current = check.term == node.current_term() && !node.is_older(check.last_asked, CHECK_TIMEOUTS);
        if is_current { Some(check) } else { None }
    }
}

/// A check expires this number of election timeouts after its last question. That leaves time for the two attempts of
/// the activation, but hardly for an operator to install another release.
const CHECK_TIMEOUTS: u64 = 3;
