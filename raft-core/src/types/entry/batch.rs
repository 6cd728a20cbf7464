//! The encoding of a *batch*: several commands in one log entry, so that the costs per entry are paid only once.
//!
//! The server that accepts the commands, their *origin*, collects them in a [`Batch`] and numbers it. The leader adds
//! its time. Each server later reads the commands with [`Commands`], to apply them.
//!
//! ```text
//!   payload:   BatchHeader (36 bytes) │ Stamp (21 bytes) │ command │ command │ ...
//!   command:   length (4 bytes) │ Condition (12 bytes, only if the highest bit of the length is set) │ bytes
//! ```
//!
//! All numbers are little-endian. A batch reserves the space for the header and the stamp, so they can be written after
//! the commands. The header has 8 more bytes if its origin has a large id (`id_encoding.rs`).

use alloc::vec::Vec;
use core::ops::Range;

use bytes::{Buf, BufMut, Bytes};

use crate::types::{Entry, LogIndex, NodeId, Payload, Term};

/// Encodes the commands of one log entry. No server has numbered this batch, so it is never dropped as a copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch(Vec<u8>);

/// Decodes the commands of one log entry. Stops at an incomplete command.
#[derive(Clone, Debug)]
pub struct Commands<'a> {
    rest: &'a [u8],
    /// `false` if the payload is too short to be a batch. It then has no commands.
    has_header: bool,
}

/// Identifies a batch, so that it applies once and in order (`origins.rs`). All zeros in a batch without an origin.
///
/// A *start* is one run of the origin's process, up to its next restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BatchHeader {
    /// The server that has accepted the commands.
    pub(crate) origin: NodeId,
    /// Its [`Config::boot_id`](crate::Config::boot_id).
    pub(crate) boot_id: u64,
    /// An index that the origin knew to be committed in this start. It orders the starts, which boot ids cannot.
    pub(crate) since: LogIndex,
    /// The number of the batch in this start, from 1.
    pub(crate) number: u64,
    /// The lowest number that the origin awaited when it sent this copy. Lower numbers are applied or abandoned.
    pub(crate) floor: u64,
}

/// The leader's part of a batch: its time and its version. Through the log, all servers get the same values
/// (`apply_state.rs`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Stamp {
    /// Nanoseconds on the leader's monotonic clock since its election, without those that it has discounted.
    pub(crate) since_election: u64,
    /// Nanoseconds since 1970, by the median of the voters' wall clocks.
    pub(crate) unix: u64,
    /// Becomes the active version if this is the first batch of the cluster, or if the batch `activates` it.
    pub(crate) version: u32,
    /// The batch is the activation of `version`.
    pub(crate) activates: bool,
    /// The batch marks a restore or a forced recovery. It has no commands, and sets no version.
    pub(crate) recovers: bool,
    /// If this batch sets or activates a version, the servers
    /// [adopt the new rules](crate::StateMachine::adopt_new_rules) from here on.
    pub(crate) adopts_new_rules: bool,
}

/// A requirement of one command. Every server skips a command whose condition does not hold at its entry, without
/// decoding it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Condition {
    /// This version or a later one must be active.
    pub(crate) version: u32,
    /// The entry must have this term, so that the command does not apply under a later leader (fencing). `None` is
    /// encoded as 0, a term that has no entries.
    pub(crate) term: Option<Term>,
}

impl Default for Batch {
    fn default() -> Self {
        Self::with_capacity(0)
    }
}

impl Batch {
    /// The size of a payload without commands, unless its origin has a large id.
    pub(crate) const HEADER_LEN: usize = BatchHeader::LEN + Stamp::LEN;

    /// The size of the largest command. A larger length would set the bit [`HAS_CONDITION`].
    pub(crate) const COMMAND_BYTES_MAX: u32 = HAS_CONDITION - 1;

    /// Returns the size of a payload from this origin without commands.
    pub(crate) const fn header_len(origin: NodeId) -> usize {
        if origin.is_large() { Self::HEADER_LEN + NodeId::LONG_FORM_EXTRA_LEN } else { Self::HEADER_LEN }
    }

    /// Creates an empty batch with room for this many bytes of commands. Its header and its stamp are zero.
    pub(crate) fn with_capacity(command_bytes: usize) -> Self {
        let mut bytes = Vec::with_capacity(Self::HEADER_LEN.saturating_add(command_bytes));
        bytes.resize(Self::HEADER_LEN, 0);
        Self(bytes)
    }

    /// Adds a command. Returns `false`, and adds nothing, if it has 2 GiB or more.
    pub fn push(&mut self, command: &[u8]) -> bool {
        self.push_with(None, command)
    }

    /// Like [`push`](Self::push), for a command that may have a condition.
    pub(crate) fn push_with(&mut self, condition: Option<Condition>, command: &[u8]) -> bool {
        let Ok(length @ ..=Self::COMMAND_BYTES_MAX) = u32::try_from(command.len()) else { return false };
        self.0.reserve(Self::counted_bytes(command));
        match condition {
            None => self.0.extend_from_slice(&length.to_le_bytes()),
            Some(Condition { version, term }) => {
                self.0.put_u32_le(length | HAS_CONDITION);
                self.0.put_u32_le(version);
                self.0.put_u64_le(term.unwrap_or_default().0);
            }
        }
        self.0.extend_from_slice(command);
        true
    }

    /// Encoded size of a command, in bytes.
    #[must_use]
    pub const fn counted_bytes(command: &[u8]) -> usize {
        command.len().saturating_add(size_of::<u32>())
    }

    /// Encoded size of the commands, in bytes.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.0.len().saturating_sub(Self::HEADER_LEN)
    }

    /// Whether there are no commands.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The commands.
    #[must_use]
    pub fn commands(&self) -> Commands<'_> {
        Commands::of(&self.0)
    }

    /// Returns the payload of a log entry with these commands.
    #[must_use]
    pub fn into_payload(mut self) -> Bytes {
        // A batch begins with the capacity of the previous one, which may have been much larger. The payload keeps its
        // allocation, but the limits of the log count only its length.
        self.0.shrink_to(self.0.len().saturating_mul(2));
        self.0.into()
    }

    /// Like [`into_payload`](Self::into_payload), but first fills in the header and the stamp.
    pub(crate) fn into_numbered_payload(mut self, header: &BatchHeader, stamp: &Stamp) -> Bytes {
        header.write(&mut self.0);
        stamp.write(&mut self.0);
        self.into_payload()
    }
}

impl BatchHeader {
    /// The usual encoded size: 4 bytes for the origin, and 8 for each other field.
    const LEN: usize = 36;

    /// Returns the size of the header with which `payload` begins.
    const fn len_in(payload: &[u8]) -> usize {
        match payload {
            // A batch without an origin has a header of zeros, while a large id follows only four of them.
            [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, ..] => Self::LEN,
            [0, 0, 0, 0, ..] => Self::LEN + NodeId::LONG_FORM_EXTRA_LEN,
            _ => Self::LEN,
        }
    }

    /// Decodes the header of a payload. Returns `None` if the batch has no origin, or if the payload is too short.
    pub(crate) fn of(mut payload: &[u8]) -> Option<Self> {
        let origin = NodeId::decode(&mut payload).filter(|origin| *origin != NodeId(0))?;
        let mut field = || payload.try_get_u64_le().ok();
        let header = Self { origin, boot_id: field()?, since: LogIndex(field()?), number: field()?, floor: field()? };
        // An origin numbers its batches from 1.
        if header.number > 0 { Some(header) } else { None }
    }

    pub(crate) fn of_entry(entry: &Entry) -> Option<Self> {
        let Payload::Command(payload) = &entry.payload else { return None };
        Self::of(payload)
    }

    /// Puts this header and `stamp` into a batch that is sent again. The payload may be shared with an earlier message,
    /// so a change needs a copy. That is avoided if both are already there.
    pub(crate) fn replace_in(&self, payload: &mut Bytes, stamp: &Stamp) {
        let is_unchanged = Self::of(payload) == Some(*self) && Stamp::of(payload) == *stamp;
        if !is_unchanged {
            *payload = Batch(payload.to_vec()).into_numbered_payload(self, stamp);
        }
    }

    /// Replaces the header of `payload`, which has this origin or none.
    fn write(&self, payload: &mut Vec<u8>) {
        if self.origin.is_large() && Self::len_in(payload) == Self::LEN {
            payload.splice(..0, [0; NodeId::LONG_FORM_EXTRA_LEN]);
        }
        let Some(mut header) = payload.get_mut(..Batch::header_len(self.origin)) else { return };
        self.origin.encode_into(&mut header);
        for field in [self.boot_id, self.since.0, self.number, self.floor] {
            header.put_u64_le(field);
        }
    }
}

impl Stamp {
    /// The encoded size: 8 bytes for each of the two times, 4 for the version, and 1 for the flags.
    const LEN: usize = 21;

    // The bits of the flags.
    const ACTIVATES: u8 = 1;
    const RECOVERS: u8 = 2;
    const ADOPTS_NEW_RULES: u8 = 4;

    /// Returns the place of the stamp in `payload`. The commands follow it.
    const fn range_in(payload: &[u8]) -> Range<usize> {
        let start = BatchHeader::len_in(payload);
        start..start + Self::LEN
    }

    /// Decodes the stamp of a payload. It is all zeros if the payload is too short.
    pub(crate) fn of(payload: &[u8]) -> Self {
        let Some(mut stamp) = payload.get(Self::range_in(payload)) else { return Self::default() };
        let since_election = stamp.get_u64_le();
        let unix = stamp.get_u64_le();
        let version = stamp.get_u32_le();
        let flags = stamp.get_u8();
        Self {
            since_election,
            unix,
            version,
            activates: flags & Self::ACTIVATES != 0,
            recovers: flags & Self::RECOVERS != 0,
            adopts_new_rules: flags & Self::ADOPTS_NEW_RULES != 0,
        }
    }

    /// Returns the payload with this stamp. Copies the payload only if it is shared.
    pub(crate) fn put_on(&self, payload: Bytes) -> Bytes {
        let mut payload = Vec::from(payload);
        self.write(&mut payload);
        payload.into()
    }

    fn write(&self, payload: &mut [u8]) {
        let Some(mut stamp) = payload.get_mut(Self::range_in(payload)) else { return };
        stamp.put_u64_le(self.since_election);
        stamp.put_u64_le(self.unix);
        stamp.put_u32_le(self.version);
        let activates = if self.activates { Self::ACTIVATES } else { 0 };
        let recovers = if self.recovers { Self::RECOVERS } else { 0 };
        let adopts_new_rules = if self.adopts_new_rules { Self::ADOPTS_NEW_RULES } else { 0 };
        stamp.put_u8(activates | recovers | adopts_new_rules);
    }
}

impl<'a> Commands<'a> {
    /// Decodes the payload of a log entry.
    #[must_use]
    pub const fn of(payload: &'a [u8]) -> Self {
        match payload.split_at_checked(Stamp::range_in(payload).end) {
            Some((_, rest)) => Self { rest, has_header: true },
            None => Self { rest: payload, has_header: false },
        }
    }

    /// The bytes after the commands that were returned. If any remain after the last command, the payload is invalid.
    #[must_use]
    pub const fn remainder(&self) -> &'a [u8] {
        self.rest
    }

    /// Returns the next command and its condition. Returns `None` at the end, and at an incomplete command, which stays
    /// in the [`remainder`](Self::remainder).
    #[inline]
    pub(crate) fn next_with_condition(&mut self) -> Option<(Option<Condition>, &'a [u8])> {
        if !self.has_header {
            return None;
        }
        let (prefix, mut rest) = self.rest.split_first_chunk()?;
        let prefix = u32::from_le_bytes(*prefix);

        let mut condition = None;
        if prefix & HAS_CONDITION != 0 {
            let version = rest.try_get_u32_le().ok()?;
            let term = rest.try_get_u64_le().ok()?;
            let term = if term > 0 { Some(Term(term)) } else { None };
            condition = Some(Condition { version, term });
        }

        let length = usize::try_from(prefix & !HAS_CONDITION).ok()?;
        let (command, rest) = rest.split_at_checked(length)?;
        self.rest = rest;
        Some((condition, command))
    }

    pub(crate) fn with_conditions(&mut self) -> impl Iterator<Item = (Option<Condition>, &'a [u8])> {
        core::iter::from_fn(|| self.next_with_condition())
    }
}

/// Returns the bytes of each command. This includes the commands that the servers have skipped, because their version
/// was not active or their leader was deposed.
impl<'a> Iterator for Commands<'a> {
    type Item = &'a [u8];

    fn next(&mut self) -> Option<&'a [u8]> {
        self.next_with_condition().map(|(_, command)| command)
    }
}

/// Set in the length of a command if a [`Condition`] follows. So a command without one needs no extra byte.
const HAS_CONDITION: u32 = 1 << 31;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn encoded_commands_are_decoded_unchanged(
            commands in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..20), 0..10),
        ) {
            let mut batch = Batch::default();
            let mut counted_bytes = 0;
            for command in &commands {
                prop_assert!(batch.push(command));
                counted_bytes += Batch::counted_bytes(command);
            }
            prop_assert_eq!((batch.len(), batch.is_empty()), (counted_bytes, commands.is_empty()));
            prop_assert!(batch.commands().eq(&commands));
            prop_assert!(Commands::of(&batch.into_payload()).eq(&commands));
        }

        #[test]
        fn invalid_bytes_decode_to_commands_that_they_contain(bytes in prop::collection::vec(0_u8..2, 0..99)) {
            let total: usize = Commands::of(&bytes).take(bytes.len() + 1).map(Batch::counted_bytes).sum();
            prop_assert!(total <= bytes.len());
        }
    }

    #[test]
    fn conditions_and_the_stamp_are_decoded_unchanged() {
        let conditions = [(2, None), (0, Some(Term(7)))].map(|(version, term)| Some(Condition { version, term }));
        let commands = [(conditions[0], &b"one"[..]), (None, b"two"), (conditions[1], b"")];
        let mut batch = Batch::default();
        assert!(commands.iter().all(|(condition, command)| batch.push_with(*condition, command)));
        let stamp =
            Stamp { since_election: 1, unix: 2, version: 3, activates: true, recovers: true, adopts_new_rules: true };
        let payload = stamp.put_on(batch.into_payload());
        assert!(Commands::of(&payload).with_conditions().eq(commands));
        assert_eq!(Stamp::of(&payload), stamp);
    }

    #[test]
    fn the_header_of_any_origin_leaves_the_stamp_and_the_commands_intact() {
        for origin in [1, u32::MAX.into(), 1 << 32, u64::MAX].map(NodeId) {
            let mut batch = Batch::default();
            assert!(batch.push(b"one"));
            let mut header = BatchHeader { origin, boot_id: 0, since: LogIndex(2), number: 3, floor: 1 };
            let mut payload = batch.into_numbered_payload(&header, &Stamp::default());

            // The origin sends the batch again, and the leader stamps it.
            header.floor = 3;
            header.replace_in(&mut payload, &Stamp::default());
            let stamp = Stamp { since_election: 4, unix: 5, version: 6, activates: true, ..Stamp::default() };
            let payload = stamp.put_on(payload);

            assert_eq!((BatchHeader::of(&payload), Stamp::of(&payload)), (Some(header), stamp));
            assert!(Commands::of(&payload).eq([b"one"]));
            assert_eq!(payload.len(), Batch::header_len(origin) + Batch::counted_bytes(b"one"));
        }
    }

    #[test]
    fn a_batch_with_an_empty_command_is_not_empty() {
        let mut batch = Batch::default();
        assert!(batch.is_empty());
        assert!(batch.push(b""));
        assert!(!batch.is_empty());
    }
}
