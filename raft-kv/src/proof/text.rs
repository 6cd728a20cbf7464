//! Serializes heads and proofs: in hexadecimal for text formats such as JSON, and as bytes for binary formats.

use bytes::Bytes;
use raft_core::{Digest, LogIndex, Term};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::ChainHead;
use crate::block::Block;

/// A head with its id. Deserializing checks the id.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct HeadText {
    height: u64,
    #[serde(with = "digest")]
    hash: Digest,
    #[serde(with = "digest")]
    root: Digest,
    #[serde(with = "digest")]
    id: Digest,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Block", deny_unknown_fields)]
pub(super) struct BlockText {
    height: LogIndex,
    term: Term,
    kind: u8,
    #[serde(with = "digest")]
    prev_hash: Digest,
    #[serde(with = "digest")]
    hash: Digest,
    #[serde(with = "payload")]
    payload: Bytes,
}

#[derive(Serialize, Deserialize)]
#[serde(transparent)]
struct DigestText(#[serde(with = "digest")] Digest);

impl From<ChainHead> for HeadText {
    fn from(head: ChainHead) -> Self {
        Self { height: head.height.0, hash: head.hash, root: head.root, id: head.id() }
    }
}

impl TryFrom<HeadText> for ChainHead {
    type Error = String;

    fn try_from(text: HeadText) -> Result<Self, String> {
        let head = Self { height: LogIndex(text.height), hash: text.hash, root: text.root };
        if head.id() == text.id {
            return Ok(head);
        }
        Err(format!("the head at block {} was changed: its id is {}, not {}", head.height, head.id(), text.id))
    }
}

mod digest {
    use super::*;

    pub(super) fn serialize<S: Serializer>(digest: &Digest, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() { serializer.collect_str(digest) } else { digest.serialize(serializer) }
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Digest, D::Error> {
        if !deserializer.is_human_readable() {
            return Digest::deserialize(deserializer);
        }
        let text = String::deserialize(deserializer)?;
        let bytes = from_hex(&text).and_then(|bytes| bytes.try_into().ok());
        bytes
            .map(Digest)
            .ok_or_else(|| D::Error::custom(format!("not a hash of 64 lower-case hexadecimal digits: {text}")))
    }
}

pub(super) mod digests {
    use super::*;

    pub(in super::super) fn serialize<S: Serializer>(digests: &[Digest], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(digests.iter().copied().map(DigestText))
    }

    pub(in super::super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Digest>, D::Error> {
        Ok(Vec::<DigestText>::deserialize(deserializer)?.into_iter().map(|text| text.0).collect())
    }
}

mod payload {
    use super::*;

    pub(super) fn serialize<S: Serializer>(payload: &Bytes, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            serializer.serialize_str(&to_hex(payload))
        } else {
            payload.serialize(serializer)
        }
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
        if !deserializer.is_human_readable() {
            return Bytes::deserialize(deserializer);
        }
        let bytes = from_hex(&String::deserialize(deserializer)?).map(Bytes::from);
        bytes.ok_or_else(|| D::Error::custom("the payload is not lower-case hexadecimal"))
    }
}

fn to_hex(bytes: &[u8]) -> String {
    let digit = |nibble: u8| char::from_digit(nibble.into(), 16);
    bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]).filter_map(digit).collect()
}

/// Refuses upper-case digits.
fn from_hex(text: &str) -> Option<Vec<u8>> {
    let digit = |digit: u8| match digit {
        b'0'..=b'9' => Some(digit.wrapping_sub(b'0')),
        b'a'..=b'f' => Some(digit.wrapping_sub(b'a').wrapping_add(10)),
        _ => None,
    };
    let (pairs, rest) = text.as_bytes().as_chunks::<2>();
    let byte = |[high, low]: &[u8; 2]| Some(digit(*high)? << 4 | digit(*low)?);
    pairs.iter().map(byte).collect::<Option<Vec<u8>>>().filter(|_| rest.is_empty())
}
