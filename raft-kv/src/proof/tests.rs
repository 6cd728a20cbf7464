//! Compares the tree and its proofs with naive implementations of the definitions in RFC 6962.

use bytes::Bytes;
use proptest::prelude::*;
use raft_core::Term;

use super::*;
use raft_typed::codec;

fn sha(parts: &[&[u8]]) -> Digest {
    Digest(Sha256::digest(parts.concat()).into())
}

/// MTH, §2.1.
fn naive_root(hashes: &[Digest]) -> Digest {
    match hashes {
        [] => sha(&[]),
        [only] => sha(&[&[0], &only.0]),
        _ => {
            let (left, right) = hashes.split_at(split(hashes.len()));
            sha(&[&[1], &naive_root(left).0, &naive_root(right).0])
        }
    }
}

/// PATH, §2.1.1.
fn naive_path(at: usize, hashes: &[Digest]) -> Vec<Digest> {
    if hashes.len() == 1 {
        return Vec::new();
    }
    let (left, right) = hashes.split_at(split(hashes.len()));
    let (mut path, other) = match at.checked_sub(left.len()) {
        None => (naive_path(at, left), right),
        Some(at) => (naive_path(at, right), left),
    };
    path.push(naive_root(other));
    path
}

/// SUBPROOF, §2.1.2.
fn naive_subproof(size: usize, hashes: &[Digest], is_whole: bool) -> Vec<Digest> {
    if size == hashes.len() {
        return if is_whole { Vec::new() } else { vec![naive_root(hashes)] };
    }
    let (left, right) = hashes.split_at(split(hashes.len()));
    let (mut path, other) = match size.checked_sub(left.len()).filter(|rest| *rest > 0) {
        None => (naive_subproof(size, left, is_whole), right),
        Some(rest) => (naive_subproof(rest, right, false), left),
    };
    path.push(naive_root(other));
    path
}

/// The largest power of two less than `len`.
fn split(len: usize) -> usize {
    len.next_power_of_two() / 2
}

type Chain = (Vec<Block>, Tree, Vec<ChainHead>);

pub(super) fn chain(len: u64) -> Chain {
    let mut tree = Tree::keeping_nodes();
    let mut small = Tree::new();
    let mut blocks = Vec::new();
    let mut heads = Vec::new();
    let mut prev_hash = Digest([0; 32]);
    for height in 0..len {
        let term = Term(1 + height / 3);
        let height = LogIndex(height);
        let kind = 1;
        let payload = Bytes::from(format!("payload {height}"));
        let hash = prev_hash.link(height, term, kind, &payload);
        tree.push(&hash);
        small.push(&hash);
        assert_eq!(small.head(), tree.head());
        heads.extend(tree.head());
        blocks.push(Block { height, term, kind, prev_hash, hash, payload });
        prev_hash = hash;
    }
    (blocks, tree, heads)
}

/// Checks the root of `head`, and both kinds of proof from the blocks at these heights to it.
fn assert_matches_the_rfc((blocks, tree, heads): &Chain, head: usize, heights: impl IntoIterator<Item = usize>) {
    let hashes: Vec<Digest> = blocks[..=head].iter().map(|block| block.hash).collect();
    let head = &heads[head];
    assert_eq!(head.root, naive_root(&hashes), "{} blocks", hashes.len());
    for height in heights {
        let proof = tree.prove_block(&blocks[height], head).unwrap();
        assert_eq!(proof.path, naive_path(height, &hashes));
        assert_eq!(proof.verify_for(&head.id()), Ok(()));
        let proof = tree.prove_prefix(&heads[height], head).unwrap();
        assert_eq!(proof.path, naive_subproof(height + 1, &hashes, true));
        assert_eq!(proof.verify_for(&heads[height].id()), Ok(()));
    }
}

fn is_valid(text: &[u8], trusted: &Digest) -> bool {
    match serde_json::from_slice(text) {
        Ok(Proof::Block(proof)) => proof.verify_for(trusted).is_ok(),
        Ok(Proof::Prefix(proof)) => proof.verify_for(trusted).is_ok(),
        Err(_) => false,
    }
}

#[test]
fn all_proofs_of_small_chains_match_the_rfc() {
    let chain = chain(33);
    (0..33).for_each(|head| assert_matches_the_rfc(&chain, head, 0..=head));
}

/// The expected values were computed with Python's hashlib. They must never change.
#[test]
fn roots_and_ids_are_the_documented_hashes() {
    let mut tree = Tree::new();
    assert_eq!((tree.head(), tree.size()), (None, 0));
    (0..3).for_each(|byte| tree.push(&Digest([byte; 32])));
    let head = tree.head().unwrap();
    assert_eq!(head.root.to_string(), ROOT);
    assert_eq!(head.id().to_string(), ID);
    let text = serde_json::to_string(&head).unwrap();
    assert_eq!(text, format!(r#"{{"height":2,"hash":"{}","root":"{ROOT}","id":"{ID}"}}"#, "02".repeat(32)));
}

const ROOT: &str = "ba8d94b7fbcecae7b81c4c80574fe24734a6917bf9c1ecd66ff3e0c34ead4620";
const ID: &str = "6e18e4b113de92d568b63b7831cd9b70c0b8253af0d097fe6d999cd68c11afe3";

/// A path of RFC 6962 may be valid for trees of several sizes.
#[test]
fn the_id_of_a_head_covers_its_height() {
    let (blocks, tree, heads) = chain(7);
    let mut proof = tree.prove_block(&blocks[0], &heads[6]).unwrap();
    proof.head.height = LogIndex(7);
    assert_eq!(proof.verify(), Ok(()), "the path is also valid for this height");
    assert!(matches!(proof.verify_for(&heads[6].id()), Err(ProofError::OtherHead { .. })));
}

#[test]
fn proofs_have_a_compact_binary_encoding() {
    let (blocks, tree, heads) = chain(9);
    let block = tree.prove_block(&blocks[3], &heads[8]).unwrap();
    let prefix = tree.prove_prefix(&heads[4], &heads[8]).unwrap();
    let bytes = codec::encode(&block);
    assert_eq!(codec::decode::<BlockProof>(&bytes), Ok(block.clone()));
    assert_eq!(codec::decode::<PrefixProof>(&codec::encode(&prefix)), Ok(prefix));
    assert!(bytes.len() < 500, "{} bytes: the text has {}", bytes.len(), serde_json::to_vec(&block).unwrap().len());
    let mut changed = bytes;
    changed[0] ^= 1;
    assert!(codec::decode::<BlockProof>(&changed).is_err(), "the id of the head no longer matches");
}

#[test]
fn impossible_proofs_are_errors() {
    let (blocks, tree, heads) = chain(6);
    let mut other = Tree::keeping_nodes();
    (0..9).for_each(|byte| other.push(&Digest([byte; 32])));
    let others = other.head().unwrap();
    assert_eq!(Tree::new().prove_block(&blocks[0], &heads[0]), Err(ProofError::NoNodes));
    assert_eq!(tree.prove_prefix(&heads[2], &others), Err(ProofError::OtherChain { height: LogIndex(8) }));
    assert_eq!(other.prove_prefix(&heads[2], &others), Err(ProofError::OtherChain { height: LogIndex(2) }));
    let height = LogIndex(4);
    let head = LogIndex(3);
    assert_eq!(tree.prove_block(&blocks[4], &heads[3]), Err(ProofError::NotInChain { height, head }));
    let wrong_way = ProofError::NotOlder { older: LogIndex(5), newer: LogIndex(1) };
    assert_eq!(tree.prove_prefix(&heads[5], &heads[1]), Err(wrong_way));
    let other_block = Block { payload: Bytes::from_static(b"another"), hash: Digest([9; 32]), ..blocks[2].clone() };
    let height = LogIndex(2);
    let head = LogIndex(5);
    assert_eq!(tree.prove_block(&other_block, &heads[5]), Err(ProofError::NotInChain { height, head }));
}

#[test]
fn a_forked_chain_cannot_be_proved() {
    let (_, tree, heads) = chain(12);
    let mut fork = Tree::keeping_nodes();
    let mut forked = Vec::new();
    for height in 0..12_u8 {
        fork.push(&if height == 4 { Digest([9; 32]) } else { heads[usize::from(height)].hash });
        forked.extend(fork.head());
    }
    for (older, newer) in [(5, 11), (7, 11), (4, 5), (3, 4)] {
        let honest = tree.prove_prefix(&heads[older], &heads[newer]).unwrap();
        let mut lie = PrefixProof { newer: forked[newer], ..honest };
        assert!(lie.verify_for(&heads[older].id()).is_err() || older == 3);
        lie.path = fork.prove_prefix(&forked[older], &forked[newer]).unwrap().path;
        assert_eq!(lie.verify_for(&heads[older].id()).is_ok(), older == 3, "the chains differ from block 4 on");
    }
}

#[test]
fn every_changed_byte_makes_a_proof_invalid() {
    let (blocks, tree, heads) = chain(7);
    let block = Proof::Block(tree.prove_block(&blocks[2], &heads[6]).unwrap());
    let prefix = Proof::Prefix(tree.prove_prefix(&heads[2], &heads[6]).unwrap());
    for (proof, trusted) in [(block, heads[6].id()), (prefix, heads[2].id())] {
        let text = serde_json::to_vec(&proof).unwrap();
        assert!(is_valid(&text, &trusted));
        for at in 0..text.len() {
            for other in (0..8).map(|bit| text[at] ^ 1 << bit).chain([b'0', b'9', b'f', b'F', b' ', b'"']) {
                let mut changed = text.clone();
                changed[at] = other;
                assert!(other == text[at] || !is_valid(&changed, &trusted), "byte {at} as {}", other as char);
            }
        }
    }
}

#[test]
fn extreme_heights_never_panic() {
    let (blocks, tree, heads) = chain(3);
    for height in [u64::MAX, 1 << 63, (1 << 63) - 1, HEIGHT_END, HEIGHT_END - 1] {
        let head = ChainHead { height: LogIndex(height), ..heads[2] };
        let path = vec![Digest([1; 32]); 62];
        let block = Block { height: LogIndex(height), ..blocks[2].clone() };
        for block in [block, blocks[2].clone()] {
            assert!(BlockProof { head, block, path: path.clone() }.verify().is_err());
        }
        assert!(PrefixProof { older: heads[1], newer: head, path: path.clone() }.verify().is_err());
        assert!(PrefixProof { older: head, newer: ChainHead { root: head.hash, ..head }, path }.verify().is_err());
        assert!(tree.prove_prefix(&heads[1], &head).is_err() && tree.prove_block(&blocks[0], &head).is_err());
    }
}

proptest! {
    #[test]
    fn proofs_of_longer_chains_match_the_rfc(len in 1_usize..400, heights: [prop::sample::Index; 2]) {
        assert_matches_the_rfc(&chain(len as u64), len - 1, heights.map(|height| height.index(len)));
    }

    #[test]
    fn a_proof_file_can_be_parsed_and_any_change_makes_it_invalid(
        len in 1_u64..40, at in any::<prop::sample::Index>(), byte in any::<prop::sample::Index>(),
        other in 0x21_u8..0x7f,
    ) {
        let (blocks, tree, heads) = chain(len);
        let (older, head) = (at.get(&heads), *heads.last().unwrap());
        let block = Proof::Block(tree.prove_block(at.get(&blocks), &head).unwrap());
        let prefix = Proof::Prefix(tree.prove_prefix(older, &head).unwrap());
        for (proof, trusted) in [(block, head.id()), (prefix, older.id())] {
            let mut text = serde_json::to_vec(&proof).unwrap();
            prop_assert_eq!(serde_json::from_slice::<Proof>(&text).unwrap(), proof);
            let byte = byte.index(text.len());
            let is_same = text[byte] == other;
            text[byte] = other;
            prop_assert_eq!(is_valid(&text, &trusted), is_same);
        }
    }

    #[test]
    fn no_text_causes_a_panic(
        text in ".{0,60}", path in prop::collection::vec(any::<[u8; 32]>(), 0..9), height in any::<u64>(),
    ) {
        let _ = is_valid(text.as_bytes(), &Digest([0; 32]));
        let (_, _, heads) = chain(2);
        let (path, newer) = (path.into_iter().map(Digest).collect(), ChainHead { height: LogIndex(height), ..heads[1] });
        let proof = PrefixProof { older: heads[0], newer, path };
        prop_assert!(proof.verify().is_err() || height == 1);
    }
}
