use std::io::Cursor;

use raft_core::machine::{LogTime, TimeGap};
use raft_core::{StateMachine as _, Term};
use sha2::{Digest as _, Sha256};

use super::*;
use crate::command::KeyRange;
use crate::users::{Access, Permission, UserQuery, UserReply};

/// The script beside it lists its contents.
const SNAPSHOT: &[u8] = include_bytes!("../../../tests/etcd/snapshot.db");
const PAGE_BYTES: usize = 4096;

fn import(file: &[u8]) -> Result<KvMachine, ImportError> {
    KvMachine::from_etcd_snapshot(Cursor::new(file), None, [7; 16], |_| ())
}

/// The snapshot with other bytes at an offset, and a correct checksum.
fn changed(at: usize, bytes: &[u8]) -> Vec<u8> {
    let mut file = SNAPSHOT[..SNAPSHOT.len() - 32].to_vec();
    file[at..at + bytes.len()].copy_from_slice(bytes);
    [&file[..], &Sha256::digest(&file)[..]].concat()
}

fn value_offset(key: &str) -> usize {
    SNAPSHOT.windows(key.len()).position(|it| it == key.as_bytes()).unwrap() + key.len()
}

fn revision(number: u8, mark: &str) -> Vec<u8> {
    [&u64::from(number).to_be_bytes()[..], b"_", &[0; 8], mark.as_bytes()].concat()
}

/// Its lease is 9.
fn pair(key: &[u8], value_bytes: usize, revision: u8) -> Vec<u8> {
    let header = |tag: u8, len: usize| [tag << 3 | 2, len as u8 | 0x80, (len >> 7) as u8 | 0x80, (len >> 14) as u8];
    let numbers = [2 << 3, revision, 3 << 3, revision, 4 << 3, 1, 6 << 3, 9];
    [&header(1, key.len()), key, &numbers, &header(5, value_bytes), &vec![0; value_bytes]].concat()
}

#[test]
fn the_newest_pairs_keep_their_revisions_versions_and_leases() {
    let mut percentages = Vec::new();
    let machine =
        KvMachine::from_etcd_snapshot(Cursor::new(SNAPSHOT), None, [7; 16], |it| percentages.push(it)).unwrap();
    assert!(percentages.is_sorted() && percentages.contains(&50) && percentages.ends_with(&[100]));
    let expected = [
        ("compacted", "new", [2, 3, 2], None),
        ("again", "new", [6, 6, 1], None),
        ("empty", "", [7, 7, 1], None),
        ("leased7", "v", [8, 8, 1], Some(7)),
        ("leased-7", "v", [9, 9, 1], Some(-7)),
        ("large", &"0".repeat(5000), [10, 10, 1], None),
        ("changed", "3", [11, 13, 3], None),
    ];
    assert_eq!((machine.len(), machine.status().revision), (expected.len(), 15));
    for (key, value, numbers, lease) in expected {
        let stored = machine.store.get(Literal::key_of_bytes(key.as_bytes()).as_raw()).unwrap();
        let RecordMeta { create_revision, mod_revision, version, lifetime } = stored.meta();
        assert_eq!(stored.owned_value(), Value::of_bytes(value.as_bytes()), "{key}");
        assert_eq!([create_revision, mod_revision, version], numbers, "{key}");
        assert_eq!(lifetime.lease().map(|id| id.0.cast_signed()), lease, "{key}");
    }
    let mut restored = KvMachine::default();
    restored.restore(&mut machine.snapshot().into_bytes().unwrap()[..].into()).unwrap();
    assert_eq!(restored.digest(), import(SNAPSHOT).unwrap().digest());
}

#[test]
fn users_keep_their_passwords_and_roles_and_stay_on_or_off() {
    let users = import(SNAPSHOT).unwrap().store.users;
    let names = |names: &[&str]| Ok(UserReply::Names(names.iter().map(ToString::to_string).collect()));
    assert_eq!(users.answer(&UserQuery::Users), names(&["alice", "certificate", "root"]));
    assert_eq!(users.answer(&UserQuery::User { user: "alice".into() }), names(&["app"]));
    let granted = [("changed", "", Access::Read), ("leased", "leasee", Access::Write), ("x", "\0", Access::ReadWrite)]
        .map(|(key, end, access)| Permission { keys: KeyRange::of_etcd(key.as_bytes(), end.as_bytes()), access });
    assert_eq!(users.answer(&UserQuery::Role { role: "app".into() }), Ok(UserReply::Permissions(granted.into())));
    let hash = users.password("alice").unwrap();
    assert!(hash.log_in("alice", b"secret").is_some() && hash.log_in("alice", b"root").is_none());
    assert!(users.is_enabled() && users.password("certificate").is_none());
    assert!(!import(&changed(value_offset("authEnabled"), &[0])).unwrap().users().is_enabled());
}

#[test]
fn an_imported_lease_expires_after_its_whole_ttl() {
    let mut machine = import(SNAPSHOT).unwrap();
    for (seconds, gap, keys) in [(0, Some(TimeGap::Election), 7), (599, None, 7), (600, None, 5)] {
        machine.advance(LogIndex(2), LogTime { now: Duration::from_secs(seconds), unix: Duration::ZERO, gap });
        assert_eq!(machine.len(), keys);
    }
}

#[test]
fn k2_an_import_continues_above_a_revision_that_only_a_compaction_records() {
    let high = 1_u64 << 60;
    for name in ["finishedCompactRev", "scheduledCompactRev"] {
        let mut machine = import(&changed(value_offset(name), &high.to_be_bytes())).unwrap();
        machine.advance(LogIndex(2), LogTime { gap: Some(TimeGap::Recovery(Term(7))), ..LogTime::default() });
        assert!(machine.status().compact_revision > high + 1);
    }
}

#[test]
fn d16_a_cut_or_damaged_snapshot_of_etcd_is_refused() {
    assert!(matches!(import(b"a backup of this store"), Err(ImportError::OtherFormat)));
    for at in (0..SNAPSHOT.len()).step_by(512).flat_map(|at| [at, at + 31, at + 32]).skip(1) {
        let mut damaged = SNAPSHOT.to_vec();
        let Some(byte) = damaged.get_mut(at) else { break };
        *byte ^= 1;
        assert!(matches!(import(&damaged), Err(ImportError::Damaged(_))), "byte {at}");
        assert!(matches!(import(&SNAPSHOT[..at]), Err(ImportError::Damaged(_))), "cut at {at}");
    }
}

#[test]
fn n1_cycles_and_huge_numbers_in_a_snapshot_of_etcd_are_refused() {
    let id = SNAPSHOT.chunks(PAGE_BYTES).position(|page| page[8..10] == [1, 0]).unwrap();
    let branch = id * PAGE_BYTES;
    let last_child = branch + 16 * usize::from(SNAPSHOT[branch + 10]) + 8;
    let leaf = usize::from(SNAPSHOT[last_child]) * PAGE_BYTES;
    for (at, bytes, expected) in [
        (last_child, &[id as u8][..], "used twice"),
        (branch + 24, &[SNAPSHOT[last_child]], "not in order"),
        (last_child, &[0xff; 8], "outside"),
        (branch + 10, &[0xff; 2], "invalid"),
        (branch + 12, &[0xff; 4], "outside"),
        (leaf + 20, &[0xff; 12], "invalid"),
        (leaf + 24, &[19], "a page is invalid"),
        (24, &[0; 4], "page size"),
        (24, &[0xff; 4], "outside"),
    ] {
        let error = import(&changed(at, bytes)).unwrap_err().to_string();
        assert!(error.contains(expected), "{at}: {error}");
    }
}

#[test]
fn only_current_pairs_must_fit_the_limits_and_the_quota() {
    let mut importer = Importer::new(Some(2 << 20));
    let mut number = 100;
    let mut add = |key: &[u8], value_bytes, mark| {
        number -= 1;
        importer.add_change(&revision(number, mark), &pair(key, value_bytes, number)).map_err(|it| it.to_string())
    };
    for (key, mark) in [(b"a", ""), (b"b", "t")] {
        add(key, 0, mark).unwrap();
        add(key, TEXT_BYTES_MAX + 1, "").unwrap();
    }
    assert!(add(b"c\n", TEXT_BYTES_MAX + 1, "").unwrap_err().starts_with(r#"the key "c\n" has 2 bytes"#));
    assert!(add(&[b'k'; KEY_BYTES_MAX], 0, "").unwrap_err().contains("has 65536 bytes"));
    add(&[b'k'; KEY_BYTES_MAX - 1], TEXT_BYTES_MAX, "").unwrap();
    assert!(add(b"d", TEXT_BYTES_MAX, "").unwrap_err().contains("3 keys already exceed the quota of 2 MiB"));
}

#[test]
fn a_bumped_revision_adds_no_key_and_a_key_without_its_lease_stays() {
    let mut importer = Importer::new(None);
    importer.add_change(&revision(99, ""), &[]).unwrap();
    importer.add_change(&revision(2, ""), &pair(b"k", 1, 2)).unwrap();
    let lifetimes: Vec<_> = importer.store.pairs.iter().map(|(_, slot)| slot.stored.lifetime()).collect();
    assert_eq!((importer.store.revision(), lifetimes), (99, vec![Lifetime::Permanent]));
}
