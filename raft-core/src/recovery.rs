//! Recovery of a server whose storage is damaged, or whose state machine has a wrong state.
//!
//! Such a server must not take part in Raft: it may have forgotten a vote, or an entry that it has acknowledged (faults
//! D2, M10). But the other servers have copies of its data, so it rarely needs an operator. The program around the
//! replica runs this loop, in which [`RecoveryPolicy`] chooses the remedy, and [`Recovery`] carries it out:
//!
//! ```text
//!     ┌──> open the storage ──> run a Replica
//!     │          │                  │ damage, a wrong state, or a lack of resources
//!     │          └────────┬─────────┘
//!     │                   v
//!     ├── try again ── RecoveryPolicy
//!     │                   v
//!     └── Recovery: repair the storage, or reset it
//! ```
//!
//! * **Repair.** The server fetches the damaged entries from the other servers, and its storage verifies them. A *gap*
//!   is a range of damaged entries. Several damaged servers can repair each other, as long as each gap has an intact
//!   copy (fault D14).
//! * **Reset.** If damage may hide its vote or an entry that it has acknowledged, or no other server has the missing
//!   entries, the server discards its log and creates an empty one. This is a new disk, which counts towards no quorum
//!   until the server has rejoined the cluster. A reset waits until the other servers have a leader that does not
//!   depend on this server.
//!
//! The storage stays closed meanwhile, so the server neither votes nor acknowledges entries. It accepts data only from
//! its own *lineage*: the logs that grew from the same creation, restore or forced recovery of the cluster.
//!
//! If a majority of the disks is lost, neither remedy works. An operator then needs [`force_new_cluster`].

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::format;
use alloc::string::String;
use core::fmt;

use crate::types::address_book::{AddressBook, PeerAddress};
use crate::types::config::Config;
use crate::types::error::StorageError;
use crate::types::message::{Body, Message};
use crate::types::{Incarnation, LineageId, NodeId, Term};

mod fetch;
pub(crate) mod new_cluster;
mod policy;
mod reset;
mod storage;

use crate::types::message::recovery::Content;
use crate::types::message::recovery::RecoveryMessage;
use fetch::GapFetch;
pub use new_cluster::force_new_cluster;
pub use policy::{RecoveryPolicy, RecoveryStep};
use reset::LeaderWatch;
pub use storage::{Damage, DamagedStorage, GapState};

/// Repairs or resets a storage. It runs instead of a [`Replica`](crate::Replica), with the same ticks and messages.
///
/// After each input, send each [`next_message`](Self::next_message) and log each [`next_notice`](Self::next_notice),
/// until there is an [outcome](Self::take_outcome). It waits for the other servers without a time limit.
pub struct Recovery<S: ?Sized = dyn DamagedStorage> {
    config: Config,
    storage: Box<S>,
    /// The lineage of the last run, or else the one that the storage shows. It may stay unknown.
    lineage: LineageId,
    /// The id of the disk, by which a leader recognizes the old machine of a replaced server. Reading it may take long,
    /// so it stays unknown until a reset needs it.
    incarnation: Incarnation,
    /// The servers to ask. Never includes this one.
    peers: BTreeMap<NodeId, PeerAddress>,
    /// Set if the storage is reset even though it may be intact.
    reset_reason: Option<String>,
    /// Number of ticks since the start.
    now: u64,
    phase: Phase,
    messages: VecDeque<Message>,
    notices: VecDeque<String>,
    outcome: Option<Result<RecoveryOutcome, RecoveryError>>,
}

/// The progress of a recovery. A repair runs `Begin`, `Fetch` for each gap, and `Ended`. A reset follows `Begin` or
/// `Fetch`, and runs `ResetDelay` if necessary, `AwaitLeader` and `Ended`.
enum Phase {
    /// The work begins, or begins again, at this tick.
    Begin { at: u64 },
    /// Fetches the entries of one gap (`fetch.rs`).
    Fetch(GapFetch),
    /// Waits until this tick, because the server was already reset a short time ago (`reset.rs`).
    ResetDelay { reason: String, until: u64 },
    /// Waits until the other servers have a leader, so that a reset is safe (`reset.rs`).
    AwaitLeader(LeaderWatch),
    /// There is an outcome. All further inputs are ignored.
    Ended,
}

/// The result of a [`Recovery`]. The storage can be opened again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecoveryOutcome {
    /// The log is complete again.
    Repaired {
        /// Number of damaged places.
        places: usize,
        /// Number of entries fetched from each server.
        fetched: BTreeMap<NodeId, u64>,
    },
    /// The log is empty, and the server must rejoin the cluster.
    Reset {
        /// Why a repair was impossible.
        reason: String,
        /// Where the old data is kept.
        old_files: String,
        /// Resets within the last day, including this one.
        resets: usize,
    },
}

/// Why a [`Recovery`] has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RecoveryError {
    /// The storage cannot be read or written.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// There is no other server.
    #[error(
        "{what}, and there is no other server to repair it from: move {place} away, and restore the latest backup file"
    )]
    NoPeers {
        /// The damage.
        what: String,
        /// The storage.
        place: String,
    },
    /// This server needs a reset, but is no longer a member. It could not rejoin, so it keeps its files.
    #[error(
        "{what}, and this server is no longer a member. To use it again, delete {place}, and let it join the cluster"
    )]
    Removed {
        /// The damage.
        what: String,
        /// The storage.
        place: String,
    },
    /// This server needs a reset, but the cluster could not tell its empty storage from the old one (fault M10).
    #[error("{what}, and the storages have no incarnations: remove this server, delete {place}, and add it again")]
    NoIncarnations {
        /// The damage.
        what: String,
        /// The storage.
        place: String,
    },
}

impl<S: DamagedStorage + ?Sized> Recovery<S> {
    /// Prepares a repair, which becomes a reset if it is impossible. The work begins with the first tick.
    ///
    /// `peers` are those of the last run. Without any, the server asks the members in its
    /// [address book](DamagedStorage::address_book), or all [listed servers](Config::addresses).
    /// [`Config::boot_id`] or [`Config::seed`] must differ from that of earlier recoveries, so that responses to them
    /// are recognized.
    #[must_use]
    pub fn new(config: Config, mut peers: BTreeMap<NodeId, PeerAddress>, storage: Box<S>) -> Self {
        if peers.is_empty() {
            peers = AddressBook::open(&storage.address_book(), &config.addresses).probable_members();
        }
        peers.remove(&config.id);

        Self {
            config,
            lineage: LineageId::UNKNOWN,
            incarnation: Incarnation::UNKNOWN,
            storage,
            peers,
            reset_reason: None,
            now: 0,
            phase: Phase::Begin { at: 0 },
            messages: VecDeque::new(),
            notices: VecDeque::new(),
            outcome: None,
        }
    }

    /// Sets the lineage that the server had in its last run, which the damaged storage may no longer show. Servers of
    /// other lineages are ignored, because their logs are not copies of this one (fault M13).
    #[must_use]
    pub const fn with_lineage(mut self, lineage: LineageId) -> Self {
        self.lineage = lineage;
        self
    }

    /// Skips the repair: see [`RecoveryStep::Reset`].
    #[must_use]
    pub fn with_reset(mut self, reason: String) -> Self {
        self.reset_reason = Some(reason);
        self
    }

    /// Advances time by one tick.
    pub fn tick(&mut self) {
        self.now = self.now.saturating_add(1);
        let result = match &mut self.phase {
            Phase::Begin { at } if *at <= self.now => self.begin(),
            Phase::Fetch(_) => self.tick_fetch(),
            Phase::ResetDelay { reason, until } if *until <= self.now => {
                let reason = core::mem::take(reason);
                return self.await_leader(reason);
            }
            Phase::AwaitLeader(_) => return self.ask_for_leader(),
            Phase::Begin { .. } | Phase::ResetDelay { .. } | Phase::Ended => return,
        };
        self.check(result);
    }

    /// Handles a message from another server. The messages of the Raft protocol are dropped.
    pub fn receive(&mut self, message: Message) {
        let Message { from, to, term, lineage, body, .. } = message;
        let is_misrouted = to != self.config.id || from == to;
        if is_misrouted || matches!(self.phase, Phase::Ended) {
            return;
        }

        let RecoveryMessage { run, content } = match body {
            Body::Recovery(message) => *message,
            // An empty server greets the others before it creates a cluster. This server may have the only copy of the
            // data, so it must prevent that (fault M12). A greeting has no id of a recovery to repeat, so the response
            // has 0.
            _ if body.asks_for_greeting() => return self.send(from, 0, Content::Closed),
            _ => return,
        };

        let result = match content {
            // Another damaged server needs entries, which may be intact here.
            Content::Fetch { first, last } => {
                let entries = self.intact_entries(lineage, first, last);
                return self.send(from, run, Content::Entries { first, entries });
            }
            // Another host is about to begin a new lineage of this group. It must not, because this server will run the
            // old one again.
            Content::AskOpen => return self.send(from, run, Content::Open),
            // Only responses matter from here on. One to an earlier recovery of this server is out of date.
            _ if run != self.run_id() => return,
            Content::Entries { first, entries } => self.on_entries(from, lineage, first, entries),
            Content::Leading(leading) => self.on_leading(from, lineage, term, leading),
            Content::Following { leader, address } => return self.on_following(lineage, leader, address),
            // This server has no leader to name, and has not asked for the other three.
            Content::WhoLeads | Content::Closed | Content::GroupClosed | Content::Open => return,
        };
        self.check(result);
    }

    /// The next message to send.
    pub fn next_message(&mut self) -> Option<Message> {
        self.messages.pop_front()
    }

    /// The next line for the operator's log.
    pub fn next_notice(&mut self) -> Option<String> {
        self.notices.pop_front()
    }

    /// The servers to which messages go, with their addresses. A leader is added if a peer names it.
    #[must_use]
    pub const fn peers(&self) -> &BTreeMap<NodeId, PeerAddress> {
        &self.peers
    }

    /// The result, once the recovery has ended. Drop this value then, to release the storage.
    pub const fn take_outcome(&mut self) -> Option<Result<RecoveryOutcome, RecoveryError>> {
        self.outcome.take()
    }

    /// Chooses between a repair and a reset, and begins it.
    fn begin(&mut self) -> Result<(), RecoveryError> {
        if !self.lineage.is_known() {
            self.lineage = self.storage.lineage();
        }

        // The reason is cloned, because a lack of resources makes the work begin again.
        if let Some(reason) = self.reset_reason.clone() {
            return self.begin_reset(reason);
        }

        match self.storage.diagnose()? {
            Damage::Repairable { findings } => {
                let places = findings.len();
                self.notices.extend(findings);
                self.fetch_next_gap(places, BTreeMap::new())
            }
            Damage::Unrepairable { what } => self.begin_reset(what),
            // That reset has already waited for a leader.
            Damage::ResetInterrupted(former) => self.reset("an earlier reset was interrupted".into(), former),
        }
    }

    /// Handles the result of a step. A lack of resources, such as file descriptors, may pass, so the work begins again
    /// after a pause (fault D13). Any other error ends it.
    fn check(&mut self, result: Result<(), RecoveryError>) {
        match result {
            Ok(()) => {}
            Err(RecoveryError::Storage(StorageError::Exhausted { what })) => {
                self.notices.push_back(format!("{what}; trying again"));
                self.phase = Phase::Begin { at: self.now.saturating_add(self.timeouts(2)) };
            }
            Err(error) => self.end(Err(error)),
        }
    }

    fn end(&mut self, outcome: Result<RecoveryOutcome, RecoveryError>) {
        self.phase = Phase::Ended;
        self.outcome = Some(outcome);
    }

    /// Fails if there is no other server, from which the data could come back. `what` describes the damage.
    fn check_peers(&self, what: &str) -> Result<(), RecoveryError> {
        if self.peers.is_empty() {
            return Err(RecoveryError::NoPeers { what: what.into(), place: self.storage.place() });
        }
        Ok(())
    }

    /// Queues a message. `run` identifies the recovery that has asked: this one in a request, the peer's in a response.
    /// The term and the settings of this server are unknown, and no receiver compares them.
    fn send(&mut self, to: NodeId, run: u64, content: Content) {
        let message = Message::new(self.config.id, to, Term(0), content.into_body(run));
        self.messages.push_back(Message { lineage: self.lineage, from_incarnation: self.incarnation, ..message });
    }

    /// Returns the id of this recovery, which its requests carry and the responses repeat.
    fn run_id(&self) -> u64 {
        self.config.boot_id.unwrap_or(self.config.seed)
    }

    /// Converts a number of election timeouts to ticks.
    fn timeouts(&self, count: u64) -> u64 {
        count.saturating_mul(self.config.election_timeout_ticks.into())
    }
}

impl<S: ?Sized> fmt::Debug for Recovery<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Recovery").field("id", &self.config.id).field("now", &self.now).finish_non_exhaustive()
    }
}

impl fmt::Display for RecoveryOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Repaired { places, fetched } => {
                write!(f, "repaired: damage in {places} place{}", if *places == 1 { "" } else { "s" })?;
                fetched.iter().try_for_each(|(peer, count)| write!(f, "; {count} blocks from server {peer}"))
            }
            Self::Reset { reason, old_files, resets } => {
                write!(f, "reset: {reason}; the old files are in {old_files}")?;
                if *resets < 2 {
                    return Ok(());
                }
                write!(f, "; {resets} resets within a day: check the disk and the memory of this machine")
            }
        }
    }
}
