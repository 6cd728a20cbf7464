//! The format of a backup file: how it is written, read and verified.
//!
//! A backup is a sequence of frames. Each has the length and the CRC-32C of its body, in four little-endian bytes each,
//! and a [`BackupSection`] as its body:
//!
//! ```text
//!   Begin, Snapshot (a chunk) ..., Entries ..., End
//! ```
//!
//! A *block* is a log entry, and its *height* is its index. In a storage with a *hash chain*, the hash of each block
//! covers the one before it. The *end mark* is the last section, and names the block at which the backup must end.
//!
//! A backup that was sent as a stream also has a *trailer*, as `etcdctl snapshot save` requires: zeros up to a multiple
//! of 512 bytes, and then the SHA-256 of all earlier bytes.
//!
//! A backup that lacks a part must never be restored as complete (fault D16). There are three checks:
//!
//! * The checksum of a frame detects damage within it.
//! * The checksum in the end mark detects frames that are missing, repeated, reordered or from another backup.
//! * The blocks must be consecutive up to the height in the end mark. If the storage has a hash chain, they must also
//!   lead to the hash there. The server reports both separately from the blocks, so this also detects blocks that were
//!   wrong before they reached the file.

use std::io::{BufReader, Read, Write};

use raft_core::error::RestoreError;
use raft_core::machine::SnapshotReader;
use raft_core::storage::SnapshotChunk;
use raft_core::{Bytes, Configuration, Digest, Entry, GroupId, LogIndex, Payload, Storage, Term};
use raft_typed::codec;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::BackupError;

/// The body of one frame.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum BackupSection {
    /// The first section, with the version of the format.
    Begin { format: u32 },
    /// The next chunk of the snapshot. A backup of a server without a snapshot has none.
    Snapshot(Box<SnapshotChunk>),
    /// The next entries after the snapshot.
    Entries {
        /// Hash of the block before the first entry.
        previous: Option<Digest>,
        entries: Vec<Entry>,
    },
    /// The last section, with the SHA-256 of all earlier frames.
    End(EndMark, Digest),
}

/// The point in the log of a group at which a backup ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EndMark {
    pub(crate) group: GroupId,
    /// The height of the last block.
    pub(crate) last: LogIndex,
    /// Hash of the last block, if the blocks form a chain by [`link`].
    pub(crate) hash: Option<Digest>,
    /// Whether the backup may lack completed writes, because the server had no leader or was blocked by a panic.
    pub(crate) may_be_old: bool,
}

/// Writes sections as frames. It does not check them, so the caller must [`read`] the result back.
pub(crate) struct BackupWriter<W> {
    out: W,
    checksum: Checksum,
}

/// Encodes a backup with a trailer. A stream cannot be read back, so this checks each section.
pub(crate) struct StreamEncoder {
    /// Its buffer has the bytes that have not been returned yet.
    writer: BackupWriter<Vec<u8>>,
    position: ReadPosition,
}

/// The SHA-256 and the length of all bytes of a file up to some point.
#[derive(Default)]
struct Checksum {
    hasher: Sha256,
    length: usize,
}

/// The state machine that checks the order of the sections: what the sections so far have contained.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReadPosition {
    BeforeBegin,
    AfterBegin,
    /// Within the snapshot that ends at block `index`. Its next chunk must begin at byte `offset`.
    InSnapshot {
        index: LogIndex,
        offset: u64,
    },
    /// The file is complete up to this block, by its snapshot or its entries. `hash` is `None` without a hash chain.
    AfterBlock {
        height: LogIndex,
        hash: Option<Digest>,
    },
}

impl BackupSection {
    /// The last configuration in this section.
    pub(crate) fn newest_members(&self) -> Option<Configuration> {
        let members = |entry: &Entry| match &entry.payload {
            Payload::Configuration(bytes) => Configuration::from_bytes(bytes),
            _ => None,
        };
        match self {
            Self::Snapshot(chunk) => Some(chunk.meta.configuration.clone()),
            Self::Entries { entries, .. } => entries.iter().rev().find_map(members),
            Self::Begin { .. } | Self::End(..) => None,
        }
    }
}

impl<W: Write> BackupWriter<W> {
    /// Writes the first section of a backup to `out`.
    pub(crate) fn begin(out: W) -> Result<Self, BackupError> {
        let mut writer = Self { out, checksum: Checksum::default() };
        writer.write(&BackupSection::Begin { format: FORMAT })?;
        Ok(writer)
    }

    /// Writes one section as a frame.
    pub(crate) fn write(&mut self, section: &BackupSection) -> Result<(), BackupError> {
        let body = codec::encode(section);
        let length = u32::try_from(body.len()).map_err(|_| damaged("a block is too large for a frame"))?;
        let header = [length, crc_fast::crc32_iscsi(&body)].map(u32::to_le_bytes);
        self.checksum.add_frame(header.as_flattened(), &body);
        self.out.write_all(header.as_flattened())?;
        Ok(self.out.write_all(&body)?)
    }

    /// Writes the end mark, and flushes.
    pub(crate) fn finish(mut self, end: EndMark) -> Result<(), BackupError> {
        self.write(&BackupSection::End(end, self.checksum.digest()))?;
        Ok(self.out.flush()?)
    }
}

impl StreamEncoder {
    pub(crate) fn new() -> Result<Self, BackupError> {
        Ok(Self { writer: BackupWriter::begin(Vec::new())?, position: ReadPosition::AfterBegin })
    }

    /// Checks that `section` continues the backup, and returns the next bytes of the file.
    pub(crate) fn encode(&mut self, section: &BackupSection) -> Result<Vec<u8>, BackupError> {
        self.position = self.position.after(section)?;
        self.writer.write(section)?;
        Ok(std::mem::take(&mut self.writer.out))
    }

    /// Returns the end mark with the zeros of the trailer, and the checksum that follows them.
    pub(crate) fn finish(mut self, end: EndMark) -> Result<(Vec<u8>, Digest), BackupError> {
        let end = self.encode(&BackupSection::End(end, self.writer.checksum.digest()))?;
        let (zeros, checksum) = self.writer.checksum.trailer();
        Ok(([end, zeros].concat(), checksum))
    }
}

impl Checksum {
    fn add_frame(&mut self, header: &[u8], body: &[u8]) {
        self.hasher.update(header);
        self.hasher.update(body);
        self.length = self.length.wrapping_add(header.len()).wrapping_add(body.len());
    }

    fn digest(&self) -> Digest {
        Digest(self.hasher.clone().finalize().into())
    }

    /// Returns the two parts of the trailer that would follow here: the zeros, and the checksum that includes them.
    fn trailer(mut self) -> (Vec<u8>, Digest) {
        // The distance to the next multiple. The wrapping is harmless, because the alignment is a power of two.
        let zeros = vec![0; self.length.wrapping_neg() % TRAILER_ALIGNMENT];
        self.hasher.update(&zeros);
        (zeros, self.digest())
    }
}

/// Reads a whole backup, and returns its end mark. Passes the sections before that to `handle`. They are verified only
/// when this returns successfully.
pub(crate) fn read(
    file: impl Read,
    mut handle: impl FnMut(BackupSection) -> Result<(), BackupError>,
) -> Result<EndMark, BackupError> {
    let mut file = BufReader::new(file);
    let mut position = ReadPosition::BeforeBegin;
    let mut checksum = Checksum::default();
    loop {
        let (header, body) = read_frame(&mut file).map_err(|error| match (&position, error) {
            // If even the first frame is invalid, the file is more likely of another kind than damaged.
            (ReadPosition::BeforeBegin, BackupError::Damaged { .. }) => {
                damaged("it does not begin like one. If it is compressed, unpack it")
            }
            (_, error) => error,
        })?;
        let section = codec::decode(&body).map_err(|error| damaged(error.to_string()))?;
        position = position.after(&section)?;

        // The checksum in the end mark excludes the frame of the mark, but that in the trailer includes it.
        if let BackupSection::End(end, expected) = section {
            if expected != checksum.digest() {
                return Err(damaged("its content does not have the checksum in its end mark"));
            }
            checksum.add_frame(&header, &body);
            check_trailer(file, checksum)?;
            return Ok(end);
        }

        checksum.add_frame(&header, &body);
        handle(section)?;
    }
}

/// Returns a reader for the bytes of the snapshot, in a file that [`read`] has verified and that has one.
pub(crate) fn read_snapshot<'a>(file: impl Read + 'a) -> SnapshotReader<'a> {
    let mut file = BufReader::new(file);
    let mut is_done = false;
    SnapshotReader::new(move || {
        while !is_done {
            let (_, body) = read_frame(&mut file).map_err(RestoreError::new)?;
            if let Ok(BackupSection::Snapshot(chunk)) = codec::decode(&body) {
                is_done = chunk.done;
                // The reader would take an empty chunk for the end of the snapshot.
                if !chunk.data.is_empty() {
                    return Ok(chunk.data);
                }
            }
        }
        Ok(Bytes::new())
    })
}

/// Checks that the rest of the file is either empty or the right trailer. `checksum` covers all bytes before it.
fn check_trailer(file: impl Read, checksum: Checksum) -> Result<(), BackupError> {
    let (mut trailer, checksum) = checksum.trailer();
    trailer.extend(checksum.0);

    // One more byte shows whether anything follows the trailer.
    let mut rest = Vec::new();
    file.take(trailer.len() as u64 + 1).read_to_end(&mut rest)?;
    if rest.is_empty() || rest == trailer { Ok(()) } else { Err(damaged("there is data after its end mark")) }
}

/// Reads one frame and verifies its checksum. Returns the header and the body.
fn read_frame(file: &mut impl Read) -> Result<(Vec<u8>, Vec<u8>), BackupError> {
    let header = read_bytes(file, 8)?;
    let ([length, checksum], _) = header.as_chunks() else { return Err(damaged("its end is missing")) };
    let body = read_bytes(file, u32::from_le_bytes(*length))?;
    let is_intact = crc_fast::crc32_iscsi(&body) == u32::from_le_bytes(*checksum);
    if is_intact { Ok((header, body)) } else { Err(damaged("a frame has a wrong checksum")) }
}

/// Reads exactly `count` bytes. The buffer grows with the bytes that arrive, so that a damaged length cannot allocate
/// more memory than the file has bytes.
fn read_bytes(file: &mut impl Read, count: u32) -> Result<Vec<u8>, BackupError> {
    let mut bytes = Vec::new();
    file.take(count.into()).read_to_end(&mut bytes)?;
    if bytes.len() == count as usize { Ok(bytes) } else { Err(damaged("its end is missing")) }
}

impl ReadPosition {
    /// Returns the position after `section`, or an error if the section cannot follow here.
    fn after(self, section: &BackupSection) -> Result<Self, BackupError> {
        match (self, section) {
            // `Begin` comes first, and only once.
            (Self::BeforeBegin, BackupSection::Begin { format: FORMAT }) => Ok(Self::AfterBegin),
            (Self::BeforeBegin, BackupSection::Begin { format }) => Err(BackupError::Format { format: *format }),
            (Self::BeforeBegin, _) => Err(damaged("its beginning is missing")),
            (_, BackupSection::Begin { .. }) => Err(damaged("it has a second beginning")),

            // A snapshot must be complete before anything else follows.
            (_, BackupSection::Snapshot(chunk)) => self.after_chunk(chunk),
            (Self::InSnapshot { .. }, _) => Err(damaged("the end of its snapshot is missing")),

            // Without a snapshot, the entries begin at block 1, and only the section has the hash before them. All
            // later hashes are computed here, so that a wrong entry changes the last one.
            (Self::AfterBegin, BackupSection::Entries { previous, entries }) => chain(LogIndex(0), *previous, entries),
            (Self::AfterBlock { height, hash }, BackupSection::Entries { entries, .. }) => chain(height, hash, entries),

            // The blocks must have reached the height in the end mark, and its hash if it has one.
            (Self::AfterBegin, BackupSection::End(..)) => Err(damaged("it has no blocks")),
            (Self::AfterBlock { height, .. }, BackupSection::End(end, _)) if height != end.last => {
                Err(damaged(format!("its last block is {height}, but should be {}", end.last)))
            }
            (Self::AfterBlock { height, hash }, BackupSection::End(end, _))
                if end.hash.is_some() && hash != end.hash =>
            {
                Err(damaged(format!("block {height} does not have the hash in its end mark")))
            }
            (Self::AfterBlock { .. }, BackupSection::End(..)) => Ok(self),
        }
    }

    /// Returns the position after a chunk. It must begin the snapshot directly after `Begin`, or continue it.
    fn after_chunk(self, chunk: &SnapshotChunk) -> Result<Self, BackupError> {
        let index = chunk.meta.last_included_index;
        let offset = chunk.offset;
        let expected = if offset == 0 { Self::AfterBegin } else { Self::InSnapshot { index, offset } };
        if self != expected {
            return Err(damaged("a chunk of its snapshot is missing or out of place"));
        }

        let hash = chunk.meta.digest;
        let offset = offset.saturating_add(chunk.data.len() as u64);
        Ok(if chunk.done { Self::AfterBlock { height: index, hash } } else { Self::InSnapshot { index, offset } })
    }
}

/// Returns the position after `entries`, which must be consecutive and follow the block with this height and hash.
fn chain(mut height: LogIndex, mut hash: Option<Digest>, entries: &[Entry]) -> Result<ReadPosition, BackupError> {
    for entry in entries {
        if entry.index != height.next() {
            return Err(damaged(format!("block {} follows block {height}", entry.index)));
        }
        height = entry.index;
        hash = hash.map(|previous| link(&previous, entry));
    }
    Ok(ReadPosition::AfterBlock { height, hash })
}

/// Whether this file format can verify the hash chain of `storage`: whether the storage hashes a sample entry as
/// [`link`] does. Any other chain is treated like none.
pub(crate) fn has_known_chain(storage: &dyn Storage) -> bool {
    let previous = Digest([0; 32]);
    let entry = Entry { index: LogIndex(1), term: Term(1), payload: Payload::Noop };
    storage.link(&previous, &entry) == Some(link(&previous, &entry))
}

/// Returns the hash of `entry`, given the hash of the entry before it.
pub(crate) fn link(previous: &Digest, entry: &Entry) -> Digest {
    previous.link(entry.index, entry.term, entry.payload.kind(), entry.payload.bytes())
}

pub(crate) fn damaged(what: impl Into<String>) -> BackupError {
    BackupError::Damaged { what: what.into() }
}

/// The version of the format. Raise it whenever the encoding of a section changes: other versions are refused.
const FORMAT: u32 = 11;

/// `etcdctl` expects the length of a snapshot to be a multiple of this, plus the 32 bytes of the SHA-256.
const TRAILER_ALIGNMENT: usize = 512;

#[cfg(test)]
mod tests {
    use raft_core::storage::SnapshotMeta;
    use raft_core::{Configuration, NodeId};

    use super::*;

    /// Three chunks if the snapshot covers blocks, then three blocks. `data` distinguishes backups.
    fn sections(snapshot: u64, data: u8) -> (Vec<BackupSection>, LogIndex, Option<Digest>) {
        let mut hash = Digest([1; 32]);
        let meta = SnapshotMeta {
            last_included_index: LogIndex(snapshot),
            digest: Some(hash),
            ..SnapshotMeta::genesis(Configuration::new([NodeId(1)]))
        };
        let chunk = |offset| SnapshotChunk { meta: meta.clone(), offset, data: vec![data].into(), done: offset == 2 };
        let mut sections: Vec<_> =
            (0..3).filter(|_| snapshot > 0).map(|offset| BackupSection::Snapshot(chunk(offset).into())).collect();
        for index in (snapshot + 1..=snapshot + 3).map(LogIndex) {
            let entry = Entry { index, term: Term(1), payload: Payload::Command(vec![data].into()) };
            let previous = hash;
            hash = link(&previous, &entry);
            sections.push(BackupSection::Entries { previous: Some(previous), entries: vec![entry] });
        }
        (sections, LogIndex(snapshot + 3), Some(hash))
    }

    fn frames((sections, last, hash): (Vec<BackupSection>, LogIndex, Option<Digest>)) -> Vec<Vec<u8>> {
        let mut bytes = Vec::new();
        let mut writer = BackupWriter::begin(&mut bytes).unwrap();
        sections.iter().for_each(|section| writer.write(section).unwrap());
        writer.finish(EndMark { group: GroupId(0), last, hash, may_be_old: false }).unwrap();
        let mut rest = &bytes[..];
        std::iter::from_fn(|| Some(rest.split_off(..8 + u32::from_le_bytes(*rest.first_chunk()?) as usize)?.to_vec()))
            .collect()
    }

    fn verify(frames: &[Vec<u8>]) -> Result<LogIndex, BackupError> {
        read(&frames.concat()[..], |_| Ok(())).map(|end| end.last)
    }

    #[test]
    fn d16_a_backup_with_a_missing_repeated_moved_or_foreign_frame_is_refused() {
        for snapshot in [0, 7] {
            let good = frames(sections(snapshot, 1));
            let other = frames(sections(snapshot, 2));
            assert_eq!(verify(&good).unwrap(), LogIndex(snapshot + 3));
            for (at, to) in (0..good.len()).flat_map(|at| (0..good.len()).map(move |to| (at, to))) {
                let mut changed: [_; 5] = std::array::from_fn(|_| good.clone());
                changed[0].drain(at.min(to)..=at.max(to));
                changed[1].insert(to + 1, good[at].clone());
                changed[2].swap(at, to);
                changed[3][to] = other[at].clone();
                changed[4][at].push(0);
                for (change, frames) in changed.iter().enumerate().filter(|(_, frames)| **frames != good) {
                    let result = verify(frames);
                    assert!(matches!(result, Err(BackupError::Damaged { .. })), "{change}, {at}, {to}: {result:?}");
                }
            }
        }
    }

    /// The checksum of the file is correct in these cases.
    #[test]
    fn d16_sections_that_were_wrong_before_they_were_written_are_refused() {
        let (good, last, hash) = sections(7, 1);
        let (other, ..) = sections(7, 2);
        for at in 0..good.len() {
            let mut incomplete = good.clone();
            incomplete.remove(at);
            assert!(verify(&frames((incomplete.clone(), last, hash))).is_err(), "without section {at}");
            assert!(verify(&frames((incomplete, last, None))).is_err(), "without section {at} and a hash chain");
        }
        let mixed = [&good[..4], &other[4..5], &good[5..]].concat();
        let error = verify(&frames((mixed, last, hash))).unwrap_err().to_string();
        assert!(error.ends_with("block 10 does not have the hash in its end mark"), "{error}");
    }

    #[test]
    fn d16_a_changed_byte_is_reported_as_damage() {
        let good = frames(sections(7, 1)).concat();
        for at in 0..good.len() {
            let mut changed = good.clone();
            changed[at] ^= 0x10;
            assert!(matches!(verify(&[changed]), Err(BackupError::Damaged { .. })), "byte {at}");
        }
    }

    #[test]
    fn d16_a_stream_has_the_trailer_of_etcd_and_is_checked_like_a_file() {
        let (sections, last, hash) = sections(7, 1);
        let encode = |sections: &[BackupSection]| {
            let mut encoder = StreamEncoder::new().unwrap();
            let bytes: Vec<u8> = sections.iter().flat_map(|section| encoder.encode(section).unwrap()).collect();
            encoder
                .finish(EndMark { group: GroupId(0), last, hash, may_be_old: false })
                .map(|(end, checksum)| [[bytes, end].concat(), checksum.0.into()])
        };
        assert!(encode(&sections[..5]).is_err());
        let parts = encode(&sections).unwrap();
        assert_eq!((parts[0].len() % 512, &Sha256::digest(&parts[0])[..]), (0, &parts[1][..]));
        assert_eq!(verify(&parts).unwrap(), last);
        let good = parts.concat();
        assert!(verify(&[good.clone(), vec![0]]).is_err() && verify(&[good[..good.len() - 1].into()]).is_err());
        for at in 0..good.len() {
            let mut changed = good.clone();
            changed[at] ^= 0x10;
            assert!(verify(&[changed]).is_err(), "byte {at}");
        }
    }

    #[test]
    fn a_backup_of_an_older_format_is_refused() {
        let mut bytes = Vec::new();
        BackupWriter { out: &mut bytes, checksum: Checksum::default() }
            .write(&BackupSection::Begin { format: 1 })
            .unwrap();
        assert!(matches!(verify(&[bytes]), Err(BackupError::Format { format: 1 })));
    }
}
