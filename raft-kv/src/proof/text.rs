//! Serializes heads and proofs: in hexadecimal for text formats such as JSON, and as bytes for binary formats.

use base16ct::lower as hex;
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
        let bytes = hex::decode_vec(&text).ok().and_then(|bytes| bytes.try_into().ok());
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
            serializer.serialize_str(&hex::encode_string(payload))
        } else {
            payload.serialize(serializer)
        }
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
        if !deserializer.is_human_readable() {
            return Bytes::deserialize(deserializer);
        }
        let bytes = hex::decode_vec(String::deserialize(deserializer)?).map(Bytes::from);
        bytes.map_err(|_| D::Error::custom("the payload is not lower-case hexadecimal"))
    }
}
