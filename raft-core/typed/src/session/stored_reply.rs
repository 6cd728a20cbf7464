//! The compact form in which a session stores a reply.
//!
//! A session keeps the reply to each write until the client acknowledges it, so that it can answer a retry. Most
//! replies are short, and are never needed again. They are therefore copied into the session's list, and keep no
//! allocation alive. A long reply shares its buffer with the one that is sent to the client.

use std::ops::Deref;

use bytes::Bytes;

/// An encoded [`SessionReply`](super::SessionReply).
///
/// Invariant: `Long` has more than [`SHORT_BYTES_MAX`]. In `Short`, the bytes after the first `len` are zero. So equal
/// replies have equal representations.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum StoredReply {
    Short { len: u8, bytes: [u8; SHORT_BYTES_MAX] },
    Long(Bytes),
}

/// The longest reply that is stored inline. With `len` and the tag of the enum, it takes 64 bytes. The head of a reply
/// has 45 bytes with the hash of its block, which leaves 17 for the outcome.
const SHORT_BYTES_MAX: usize = 62;

impl StoredReply {
    /// Returns the reply. A short one is copied, and a long one is shared.
    pub(super) fn to_bytes(&self) -> Bytes {
        match self {
            Self::Short { .. } => Bytes::copy_from_slice(self),
            Self::Long(reply) => reply.clone(),
        }
    }
}

impl From<&Bytes> for StoredReply {
    fn from(reply: &Bytes) -> Self {
        let mut bytes = [0; SHORT_BYTES_MAX];
        // `get_mut` fails if the reply does not fit inline.
        match (u8::try_from(reply.len()), bytes.get_mut(..reply.len())) {
            (Ok(len), Some(short)) => {
                short.copy_from_slice(reply);
                Self::Short { len, bytes }
            }
            _ => Self::Long(reply.clone()),
        }
    }
}

impl Deref for StoredReply {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Short { len, bytes } => bytes.get(..usize::from(*len)).unwrap_or_default(),
            Self::Long(reply) => reply,
        }
    }
}

#[cfg(test)]
mod tests {

    use raft_core::Digest;

    use super::*;
    use crate::session::SessionReply;

    #[test]
    fn a_stored_reply_has_the_same_bytes() {
        for len in [0, 1, SHORT_BYTES_MAX - 1, SHORT_BYTES_MAX, SHORT_BYTES_MAX + 1, 1000] {
            let reply = Bytes::from(vec![7; len]);
            let stored = StoredReply::from(&reply);
            assert_eq!((&*stored, stored.to_bytes()), (&*reply, reply.clone()));
            assert_eq!(matches!(stored, StoredReply::Short { .. }), len <= SHORT_BYTES_MAX);
        }
    }

    #[test]
    fn a_short_outcome_is_stored_inline() {
        let reply = SessionReply::Done { outcome: [7_u8; 17], height: 1, hash: Some(Digest([7; 32])) };
        assert!(matches!(StoredReply::from(&reply.encode().into()), StoredReply::Short { .. }));
    }
}
