use raft_core::storage::{WriteId, WriteOp};
use raft_core::{Configuration, Digest, Entry, NodeId, Payload, Storage, Term};

use super::*;
use crate::block_log::tests::fixture::*;
use crate::block_log::tests::traced_disk::TracedDisk;

fn append(log: &mut Log, payloads: &[Payload]) {
    let entries = payloads.iter().zip(log.last_index().0 + 1..);
    let entry =
        |(payload, index): (&Payload, u64)| Entry { index: LogIndex(index), term: Term(1), payload: payload.clone() };
    write(log, WriteOp::Append { entries: entries.map(entry).collect(), digests: None }).unwrap();
}

/// Five durable blocks, of which the second is a membership block, and a snapshot of block 3 in two chunks.
fn filled() -> Log {
    let mut log = create(LONG);
    let members = Payload::Configuration(Configuration::new([NodeId(7)]).to_bytes().into());
    let noop = Payload::Noop;
    let later = Payload::Configuration(servers().to_bytes().into());
    append(&mut log, &[noop.clone(), members, noop.clone(), later, noop]);
    let meta = describe(&log, 3);
    for part in [chunk(&meta, 0, b"the first", false), chunk(&meta, 9, b"the second", true)] {
        write(&mut log, part).unwrap();
        log.disk_mut().sync();
    }
    log.persisted().unwrap();
    log
}

#[test]
fn d9_snapshot_chunks_are_verified_when_they_are_read() {
    let mut log = filled();
    for installed in [false, true] {
        if installed {
            write(&mut log, install(3, Some(3))).unwrap();
            log.disk_mut().sync();
        }
        let stored =
            if installed { Some(&log.contents.snapshots.installed) } else { log.contents.snapshots.receiving.as_ref() };
        let SnapshotFile { file, state_at, chunks: pieces, .. } = stored.unwrap().clone();
        assert_eq!(log.snapshot_chunk(LogIndex(3), 4, 10).unwrap(), "first".to_owned() + "the s");
        for (piece, other) in [(pieces[0], 9..19), (pieces[1], 0..9)] {
            let begin = (state_at + piece.offset) as usize;
            for at in begin..begin + piece.len {
                log.disk_mut().corrupt(&file, |bytes| bytes[at] ^= 0x40);
                let read = |from: u64, len| log.snapshot_chunk(LogIndex(3), from, len);
                assert!(matches!(read(piece.offset, 1), Err(StorageError::Damaged { .. })), "byte {at}");
                assert!(matches!(read(0, 19), Err(StorageError::Damaged { .. })), "byte {at}");
                assert_eq!(read(other.start, 9).unwrap(), b"the firstthe second"[other.start as usize..][..9]);
                log.disk_mut().corrupt(&file, |bytes| bytes[at] ^= 0x40);
            }
        }
    }
}

#[test]
fn the_chain_continues_from_the_hash_of_the_snapshot() {
    let mut log = filled();
    let far = SnapshotMeta { digest: Some(Digest([6; 32])), ..describe(&log, 90) };
    write(&mut log, chunk(&far, 0, b"far", true)).unwrap();
    write(&mut log, install(90, None)).unwrap();
    append(&mut log, &[Payload::Noop, Payload::Noop]);
    log.disk_mut().sync();
    for log in [open(log.disk().clone(), LONG).unwrap(), log] {
        assert_eq!(
            (log.snapshot_meta(), log.first_index(), log.last_index()),
            (Ok(far.clone()), LogIndex(91), LogIndex(92))
        );
        let blocks: Vec<_> = log.blocks(LogIndex(91)).map(Result::unwrap).collect();
        assert!(blocks.iter().all(crate::log::Block::is_intact));
        assert_eq!((blocks[0].prev_hash, blocks[1].prev_hash), (Digest([6; 32]), blocks[0].hash));
        assert_eq!(log.block(LogIndex(0)).unwrap(), log.genesis().block(), "the genesis is always known");
        let first = LogIndex(91);
        assert_eq!(log.block(LogIndex(90)), Err(StorageError::Compacted { index: LogIndex(90), first }));
        assert_eq!(log.snapshot_chunk(LogIndex(90), 0, 9).unwrap(), "far");
    }
}

#[test]
fn membership_blocks_are_read_from_memory() {
    let mut log = filled();
    let first = (LogIndex(2), Configuration::new([NodeId(7)]));
    let later = (LogIndex(4), servers());
    let asked = |log: &mut Log| {
        log.disk_mut().fail_reads(true);
        let answer = log.configurations();
        log.disk_mut().fail_reads(false);
        answer.unwrap()
    };
    assert_eq!(asked(&mut log), [first, later.clone()]);
    write(&mut log, install(3, Some(2))).unwrap();
    assert_eq!(asked(&mut log), std::slice::from_ref(&later), "block 2 is in the tail, and covered");
    log.disk_mut().sync();
    let mut log = open(log.into_disk(), LONG).unwrap();
    assert_eq!((asked(&mut log), log.first_index()), (vec![later], LogIndex(2)));
    write(&mut log, WriteOp::Truncate(LogIndex(4))).unwrap();
    assert_eq!(asked(&mut log), []);
}

#[test]
fn s3_an_uninstalled_snapshot_is_gone_after_a_restart() {
    let mut log = open(filled().into_disk(), LONG).unwrap();
    let index = LogIndex(3);
    let snapshot = describe(&log, 3);
    assert_eq!(log.snapshot_chunk(index, 0, 9), Err(StorageError::NoSnapshot { index, offset: 0 }));
    let refused = |answer| matches!(answer, Err(StorageError::OutOfOrder { .. }));
    assert!(refused(write(&mut log, install(3, None))));
    assert!(refused(write(&mut log, chunk(&snapshot, 9, b"the second", true))));
    write(&mut log, chunk(&snapshot, 0, b"next", true)).unwrap();
    write(&mut log, install(3, Some(4))).unwrap();
    log.disk_mut().sync();
    assert_eq!(open(log.into_disk(), LONG).unwrap().snapshot_chunk(index, 0, 9).unwrap(), "next");
}

#[test]
fn a_snapshot_is_not_kept_in_memory() {
    const CHUNK: usize = 256 << 10;
    let mut log = create_on(TracedDisk::default(), LONG);
    let meta = describe(&log, 9);
    let zeros = Bytes::from(vec![0; CHUNK]);
    for number in 0..256 {
        write(&mut log, chunk(&meta, number * CHUNK, &zeros, number == 255)).unwrap();
    }
    write(&mut log, install(9, None)).unwrap();
    log.disk_mut().mem.sync();
    assert_eq!(log.persisted(), Ok(WriteId(257)));
    assert!(log.disk().len(&snapshot_name(LogIndex(9))).unwrap() > 256 * CHUNK as u64);
    assert!(log.disk().write_bytes_max < CHUNK + 3_000 && log.buffer.capacity() <= 3 * CHUNK);
    assert_eq!(
        (log.contents.snapshots.installed.chunks.len(), log.pending_writes.len(), log.unsynced.len()),
        (256, 0, 0)
    );
    for (offset, len, reads) in
        [(0, CHUNK, 1), (7 * CHUNK, CHUNK, 1), (CHUNK / 2, CHUNK, 2), (255 * CHUNK, 2 * CHUNK, 1)]
    {
        log.disk().read_lengths.borrow_mut().clear();
        let read = log.snapshot_chunk(LogIndex(9), offset as u64, len).unwrap();
        assert_eq!(read.len(), len.min(256 * CHUNK - offset));
        assert_eq!(*log.disk().read_lengths.borrow(), vec![CHUNK; reads], "from {offset}");
    }
}
