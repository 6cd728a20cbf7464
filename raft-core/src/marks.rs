//! Coverage marks (feature `marks`): count how often each subtle branch is taken, in this crate and in `raft-kv`.
//!
//! A branch calls `mark!(Name)`, and the list in this file describes each name. An id in parentheses, such as "D1", is
//! a fault in `raft-core/tests/faults.md`.
//!
//! A count of 0 after a simulation shows that it no longer reaches that branch. The counts are global to the process.

use core::sync::atomic::{AtomicU64, Ordering};

/// One count per mark, in the order of `Mark::ALL`.
static COUNTS: [AtomicU64; Mark::ALL.len()] = [const { AtomicU64::new(0) }; Mark::ALL.len()];

/// Counts one execution of a marked branch.
pub fn hit(mark: Mark) {
    if let Some(count) = COUNTS.get(mark as usize) {
        count.fetch_add(1, Ordering::Relaxed);
    }
}

/// Each mark, and how often its branch was taken since the last [`reset`].
pub fn all() -> impl Iterator<Item = (&'static str, u64)> {
    Mark::ALL.iter().map(|mark| (mark.name(), mark.hits()))
}

/// Sets all counts to 0.
pub fn reset() {
    COUNTS.iter().for_each(|count| count.store(0, Ordering::Relaxed));
}

impl Mark {
    /// How often the branch was taken since the last [`reset`].
    #[must_use]
    pub fn hits(self) -> u64 {
        COUNTS.get(self as usize).map_or(0, |count| count.load(Ordering::Relaxed))
    }
}

// Defines the enum `Mark` from a list of names, each with its description.
macro_rules! marks {
    ($($name:ident $what:literal)*) => {
        /// A subtle branch.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Mark {
            $(#[doc = $what] $name,)*
        }

        impl Mark {
            /// All marks, grouped by file.
            pub const ALL: &[Self] = &[$(Self::$name),*];

            /// The name, as in `mark!`.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$name => stringify!($name),)*
                }
            }

            /// Description of the branch.
            #[must_use]
            pub const fn what(self) -> &'static str {
                match self {
                    $(Self::$name => $what,)*
                }
            }
        }
    };
}

marks! {
    OldTermAnswered "A message with an older term is answered with the current term."
    LeaderProtected "A vote request with a higher term is ignored, because there is an active leader (E11)."

    PreVoteLate "A pre-vote response arrives after its round has ended (E7)."
    SuccessionBegun "A follower starts a pre-vote early, because its leader has stopped (E16)."
    SuccessorAccepted "A survivor gives up its early pre-vote for that of a better one (E16)."
    SuccessorAsksAgain "The best survivor repeats its early pre-vote, because a worse one has begun its own (E16)."
    VoteGranted "A vote is granted."
    ElectionLost "A candidate can no longer reach a quorum."

    CheckQuorumStepDown "A leader steps down, because it receives no responses from a quorum (E9)."
    DiskStallStepDown "A leader steps down, because its disk makes no progress (E14)."

    UncommittedLimit "A proposal is refused, because too many bytes are uncommitted."
    ProposalDuringTransfer "A proposal is refused during a leadership transfer (E13)."
    AcknowledgementStale "An acknowledgement contains nothing new."
    RejectionRewinds "A rejection moves a follower's next index back to its hint."
    RejectionStale "A stale rejection is ignored (L6)."
    ConflictTruncated "Entries that conflict with the leader's are truncated."
    GapRefused "An append is rejected, because the log ends before `prev_log_index`."

    TruncatedWhileWriting "Entries are truncated while they are being written (L5)."
    ApplyLimit "A range of entries to apply ends at the size limit."

    MessageHeld "A message waits for a write (E2, D5)."
    MessageReplaced "A newer message replaces one of the same kind that waits for a write."
    AcknowledgementsCoalesced "Several acknowledgements are merged into one."

    JointLeft "The cluster leaves a joint configuration."
    ChangeRolledBack "A configuration entry is truncated, and the previous configuration becomes active again (M2)."
    ChangeInProgress "A membership change is refused, because another one is in progress (M4)."
    ChangeBeforeCommit "A membership change is refused, because the leader has not committed an entry of its term (M1)."
    LearnerPromoted "Learners have caught up and become voters."
    CatchUpRound "New voters have not caught up in time, and another round begins."
    RemovedFollowerInformed "A leader sends a follower the committed entry that removes it (M7)."
    WriteEndedByRemoval "A removed server refuses a write that it has already sent (M7)."
    RemovedLeaderLeaves "A leader that is no longer a voter transfers leadership (M7)."

    TimeoutNowSent "The target of a leadership transfer is up-to-date and receives `TimeoutNow`."
    TimeoutNowTaken "A server campaigns because of a `TimeoutNow`."
    TransferAborted "A leadership transfer is aborted after an election timeout (E13)."
    TransferTargetRemoved "A leadership transfer is aborted, because its target is no longer a voter."

    ReadByLease "A read is served by lease."
    ReadForwarded "A follower's read index request waits for a heartbeat round."
    ReadIndexWithoutRound "A leader responds to a read index request at once."
    UnacknowledgedCommitAnnounced "An append announces a commit that a follower awaits, before its acknowledgement."
    RoundPipelined "A leader begins a heartbeat round while another one is in flight."
    RequestPipelined "A follower begins a read index request while another one is in flight."
    ForwardedResent "A follower sends its read index request again."
    ForwardedTimedOut "A follower's read index request times out."
    ForwardedElsewhere "A follower's read index request fails, because the leader or the term has changed."
    ForwardedAnswerStale "A read index response matches no pending request (R2)."
    ForwardedLags "A follower's read fails, because its log is too far behind."

    ReceivingReported "A server reports that parts of a large message arrive."
    ProbeWithoutEntries "A probe has no entries, because the next one is large."
    SnapshotSent "A follower needs a snapshot, and its first chunk is due."
    SnapshotWaitsForDisk "A snapshot is not sent yet, because it is not durable."
    SnapshotContinued "A follower has received a chunk, and the transfer continues."
    SnapshotUnneeded "A snapshot is ignored, because the log already contains its last entry (S1)."
    ChunkMismatch "A chunk with an unexpected offset is refused, with the expected offset (S4)."
    ReceivingRestarted "A chunk of another snapshot or leader arrives while a snapshot is being received (S4)."
    SnapshotOvertaken "A received snapshot is dropped, because the log has reached its last entry in the meantime."
    SnapshotInstalledOver "A received snapshot is installed over a log that contains its last entry."
    OwnSnapshotAborted "This server stops creating a snapshot, because it receives one from the leader."
    SnapshotReplacesLog "A received snapshot replaces the whole log (S2)."

    OtherDiskDropped "A message from another disk than the member's is dropped (M10)."
    DiskReplaced "An empty disk greets in place of a silent member, whose progress is reset (M10)."
    IncarnationsRecorded "A leader records the incarnations of members in the configuration (M10)."

    SeatVacated "A leader vacates the seat of a voter that has lost its disk (M10)."

    FoundingPromised "A disk promises the first configuration of a cluster (M12)."
    ClusterFounded "A server writes the configuration that all of its disks have promised (M12)."
    LineageAdopted "An empty server takes over the lineage of a peer (M12)."
    OtherLineageRefused "A server refuses a peer of another lineage (M13)."
    CopyAccepted "A server has brought a copy of its files up to date (D10)."

    StateDecided "The leader appends the result of a comparison of the states to the log (I12)."
    BacklogContinues "A server has more batches to send than one poll takes."
    BatchResent "An origin sends a batch again."
    CopyConfirmed "A leader receives a copy of a batch in its log, and confirms it again."
    ReplyLost "A received snapshot covers a batch of this server (S7)."
    UnknownOutcome "A client receives an unknown outcome, because its command was cancelled after it was sent."
    DryRunFailed "The dry run before an activation fails (V5)."
    Migrated "A state machine migrates its state to a new version."
    UpgradeDiffers "A leader refuses an activation, because the members have different states (V4)."
    VersionRefused "A command in the log is skipped, because its version is not active (V2)."
    WriteFenced "A command in the log is skipped, because its origin no longer leads."
    TimerEntry "A leader appends an entry without commands, for a timer."
    DatabaseCompacted "The log is compacted up to a flushed database, without a snapshot (S12)."
    DatabaseSnapshot "A snapshot of a database begins, because a follower or a backup needs it."
    DatabaseHasEntries "Committed entries are not applied, because the database already has them (S12)."

    SessionExpired "A write of an unknown or expired session is refused."
    SessionEvicted "The oldest session is removed to open a new one (C2)."
    DuplicateAnswered "A repeated write receives the stored reply (C1)."
    StaleWrite "A write is refused, because its reply was acknowledged or is no longer stored."
    SwapRefused "A compare-and-swap finds another value than expected."
    StateRestored "The key-value state is restored from a snapshot (C3, S6)."
    ChangeRestored "A change in the history of the store is restored from a snapshot."
    ChangeUndone "A change is undone, because its command fails."
    HistoryTrimmed "The oldest revision is removed, because the history exceeds its limit."
    LeaseExpired "A lease expires, and its keys are deleted."
    KeyExpired "A key is deleted at its deadline."
    EarlierRecordRead "A read follows the history of a key to an earlier revision."
    RangeSliced "A range read ends at the limit of work, and names its next slice (P6)."
    EventsPaged "A page of events ends at the limit of work (P6)."
    WatcherBehind "A watcher asks for events that the history no longer has."

    GroupRests "An idle group may skip ticks."
    BusyGroupRests "A group of a busy host may get its ticks after later inputs."

    TornTailCut "A torn write at the end of the log is overwritten with zeros when the log is opened (D1)."
    DamageFound "Damage is found when a log is opened (D2)."
    TruncationRead "A truncation is replayed when a log is opened."
    InstallRead "The installation of a snapshot is replayed when a log is opened."
    SegmentBegun "The log continues in a new segment."
    SpareTaken "The new segment uses a preallocated or recycled file."
    SegmentNotBegun "A segment file exists without a valid header, after a crash or because of damage (D2)."
    TruncatedUnsynced "Blocks are truncated that may not be durable yet."
    FullDiskLoses "A message is dropped, because the disk has no space for its content (D6)."
    LogPoisoned "A write or sync of the log has failed (D3)."
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mark_names_are_unique() {
        let unique = |mark: &Mark| Mark::ALL.iter().filter(|other| other.name() == mark.name()).count() == 1;
        assert!(Mark::ALL.iter().all(unique));
        assert_eq!(all().count(), COUNTS.len());
    }
}
