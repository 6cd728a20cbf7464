//! Flips every bit of a directory (faults D1, D2). Each flip must be detected, or make no difference, or remove the
//! last write, for which there is no evidence.
//!
//! ```text
//! .ci/long block_log    # every bit of 70 KiB
//! ```

use std::ops::Range;

use super::segments::SPARE;
use super::*;

struct TestDirectory {
    options: LogOptions,
    files: Files,
    whole: LogModel,
    without_last: LogModel,
    /// The bytes of the last write.
    last: (String, Range<usize>),
}

/// Several segments, some in reused files, and an installed snapshot in several chunks with blocks before it.
fn directory() -> TestDirectory {
    let blocks = |count| (0..count).map(|n| LogOperation::Append(vec![(u64::from(n % 5 == 4), 40 * n % 700)]));
    let mut steps = vec![LogOperation::HardState(3, 2)];
    steps.extend(blocks(60).chain([snapshot(20, 5_000, 2, 4)]).chain(blocks(50)));
    steps.extend([LogOperation::Truncate(3), LogOperation::HardState(9, 1), snapshot(30, 14_000, 5, 10)]);
    steps.extend(blocks(70).chain(appends(&[100])));
    TestDirectory::after(create(segments_of(8 << 10)), &steps)
}

#[derive(Debug, Default)]
struct FlipCounts {
    flipped: u64,
    refused: u64,
    found_by_reading: u64,
    no_difference: u64,
    last_write_lost: u64,
}

impl TestDirectory {
    fn after(mut log: Log, steps: &[LogOperation]) -> Self {
        let mut writer = WriterModel::of(read(&log));
        let mut before_last = None;
        for step in steps {
            before_last = Some((writer.model.clone(), log.segments.last().name(), end(&log)));
            for op in writes(&log, step) {
                writer.write(&mut log, op);
                sync(&mut log);
                log.disk_mut().sync();
            }
        }
        let (without_last, file, start) = before_last.unwrap();
        assert_eq!(file, log.segments.last().name(), "the last write does not begin a segment");
        let last = (file, start..end(&log));
        Self { options: log.options, files: log.disk().contents(), whole: writer.model, without_last, last }
    }

    /// Whether this byte is in the spare or the seal, or among the old frames or zeros after the last frame of a segment.
    fn is_unused(&self, name: &str, at: usize) -> bool {
        let start = |number| u64::from_le_bytes(self.files[&segment_name(number)][20..28].try_into().unwrap()) as usize;
        match segment_number(name) {
            Some(_) if name == self.last.0 => at >= self.last.1.end,
            Some(number) => at >= start(number + 1) - start(number) + SEGMENT_HEADER_LEN,
            None => name == SPARE || name == SEAL,
        }
    }

    fn segments(&self) -> usize {
        self.files.keys().filter_map(|name| segment_number(name)).count()
    }

    fn bytes(&self) -> usize {
        self.files.values().map(Vec::len).sum()
    }

    fn flip(&self, first: usize, step: usize) -> FlipCounts {
        let mut counts = FlipCounts::default();
        let mut bit = first;
        for (name, bytes) in &self.files {
            while bit < bytes.len() * 8 {
                self.flip_one(name, bit, &mut counts);
                bit += step;
            }
            bit -= bytes.len() * 8;
        }
        println!("{counts:?} of {} bytes in {} files", self.bytes(), self.files.len());
        counts
    }

    fn flip_one(&self, name: &str, bit: usize, counts: &mut FlipCounts) {
        counts.flipped += 1;
        let mut disk = MemDisk::from_files(self.files.clone());
        disk.corrupt(name, |bytes| bytes[bit / 8] ^= 1 << (bit % 8));
        let log = match open_or_create(disk, DISK, self.options) {
            Ok(log) => log,
            Err(OpenError::Storage(StorageError::Damaged { .. })) => {
                counts.refused += 1;
                return;
            }
            Err(error) => panic!("bit {bit} of {name}: {error}"),
        };
        match LogModel::read(&log) {
            Ok(found) if self.is_unused(name, bit / 8) => {
                assert_eq!(found, self.whole, "bit {bit} of {name}");
                counts.no_difference += 1;
            }
            Ok(found) => {
                assert_eq!(found, self.without_last, "bit {bit} of {name}");
                let (file, range) = &self.last;
                assert!(file == name && range.contains(&(bit / 8)), "bit {bit} of {name} is known to be durable");
                counts.last_write_lost += 1;
            }
            Err(StorageError::Damaged { .. }) => {
                self.read_around_damage(&log, &format!("bit {bit} of {name}"));
                counts.found_by_reading += 1;
            }
            Err(error) => panic!("bit {bit} of {name}: {error}"),
        }
    }

    fn read_around_damage(&self, log: &BlockLog<MemDisk>, what: &str) {
        let (first, last) = (log.first_index(), log.last_index());
        let blocks = log.entries(first, last, usize::MAX).unwrap();
        assert!(self.whole.blocks.iter().map(|(entry, _)| entry).eq(&blocks), "{what}");
        let index = log.snapshot_meta().unwrap().last_included_index;
        let state = &self.whole.state;
        let read = |at: usize| log.snapshot_chunk(index, at as u64, 100);
        let parts: Vec<_> = (0..state.len()).step_by(100).map(|at| (at, read(at))).collect();
        assert!(parts.iter().any(|(_, part)| part.is_err()) && parts.iter().any(|(_, part)| part.is_ok()), "{what}");
        for (at, part) in parts {
            match part {
                Ok(part) => assert_eq!(part, state[at..state.len().min(at + 100)], "{what}"),
                Err(error) => assert!(matches!(error, StorageError::Damaged { .. }), "{what}: {error}"),
            }
        }
    }
}

#[test]
fn d2_a_flipped_bit_is_detected_or_harmless() {
    let directory = TestDirectory::after(files::small(), &appends(&[1]));
    assert!(directory.bytes() < 16_600 && directory.segments() > 2);
    let stride = raft_suite::internals::stride();
    let counts = directory.flip(0, 7 * stride);
    let FlipCounts { refused, found_by_reading, no_difference, last_write_lost, .. } = counts;
    assert!(refused + found_by_reading > 1_400 / stride as u64, "{counts:?}");
    assert!(no_difference.min(last_write_lost) > 15 / stride as u64, "{counts:?}");
}

#[test]
fn a_flipped_bit_never_gives_a_wrong_result() {
    let directory = directory();
    let segments = directory.segments();
    assert!(segments >= 5 && (72_100..82_600).contains(&directory.bytes()), "{segments}, {}", directory.bytes());
    assert_eq!(directory.whole.state.len(), 14_000);
    assert!(directory.whole.last().height > LogIndex(170));
    let counts = directory.flip(3, 577);
    let FlipCounts { flipped, refused, found_by_reading, no_difference, .. } = counts;
    assert!(flipped > 800 && refused > 300 && found_by_reading > 130 && no_difference > 30, "{counts:?}");
    let (name, range) = &directory.last;
    let mut last = FlipCounts::default();
    (range.start * 8..range.end * 8)
        .step_by(7 * raft_suite::internals::stride())
        .for_each(|bit| directory.flip_one(name, bit, &mut last));
    assert_eq!((last.last_write_lost, last.refused), (last.flipped, 0));
}

#[test]
#[ignore = "minutes: see above"]
fn every_bit_of_the_directory() {
    let directory = directory();
    let counts = directory.flip(0, 1);
    assert_eq!(counts.flipped, directory.bytes() as u64 * 8);
    assert!(counts.last_write_lost > 500 && counts.found_by_reading == 14_000 * 8, "{counts:?}");
}
