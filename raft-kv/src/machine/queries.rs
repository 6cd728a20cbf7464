//! Answers queries.

use serde::Serialize;

use super::store::{Store, StoredValue, owned_value};
use super::{KvMachine, count};
use crate::codec;
use crate::command::{QUERIES_MAX, Query, QueryReply, SCAN_BYTES_MAX, SCAN_PAIRS_MAX, SingleQuery, SingleReply};

impl KvMachine {
    /// Returns an encoded [`QueryReply`].
    pub(super) fn answer(&self, query: Query) -> Vec<u8> {
        let reply = self.store.answer(query, count(self.sessions.count()));
        reply.map_or_else(|queries| self.answer_several(queries), |reply: QueryReply| reply.encode())
    }

    #[inline]
    pub(super) fn answer_get(&self, key: &[u8]) -> BorrowedReply<'_> {
        BorrowedReply::Value { value: self.value(key).map(serde_bytes::Bytes::new) }
    }

    fn answer_several(&self, queries: Vec<SingleQuery>) -> Vec<u8> {
        if queries.len() > QUERIES_MAX {
            return QueryReply::Malformed { what: "too many queries: the limit is 1024".into() }.encode();
        }
        let (mut replies, mut bytes, mut pairs) = (Vec::with_capacity(queries.len()), 0_usize, 0_usize);
        for query in queries {
            let Ok(reply) = match query {
                Query::Get { key } => Ok(self.answer_get(&key)),
                // Many small pairs take far longer than one large value (fault P6).
                Query::Scan { .. } if count(pairs) >= SCAN_PAIRS_MAX.into() => break,
                query => self.store.answer(query, count(self.sessions.count())).map(BorrowedReply::Other),
            };
            if bytes > 0 && bytes.saturating_add(reply.bytes()) > SCAN_BYTES_MAX {
                break;
            }
            bytes = bytes.saturating_add(reply.bytes());
            if let BorrowedReply::Other(QueryReply::Page { pairs: page, .. }) = &reply {
                pairs = pairs.saturating_add(page.len());
            }
            replies.push(reply);
        }
        codec::encode(&QueryReply::Several { replies })
    }
}

impl Store {
    /// Returns the list of a [`Query::Several`] as the error, for the caller to answer.
    pub(super) fn answer<List, Replies>(&self, query: Query<List>, sessions: u64) -> Result<QueryReply<Replies>, List> {
        Ok(match query {
            Query::Get { key } => QueryReply::Value { value: self.get(&key).map(owned_value) },
            Query::Scan { prefix, after, limit } => self.scan(&prefix.unwrap_or_default(), after.as_deref(), limit),
            Query::Written { key } => {
                let stored = self.get(&key);
                let checksum = stored.map_or(0, StoredValue::checksum);
                QueryReply::Written { height: stored.map(|stored| stored.written.0), checksum }
            }
            Query::Size => QueryReply::Size { keys: count(self.pairs.len()), sessions },
            Query::Several { queries } => return Err(queries),
        })
    }
}

/// Has the encoding of a [`SingleReply`], whose first variant is `Value`, but does not copy the value.
#[derive(Serialize)]
pub(super) enum BorrowedReply<'a> {
    Value {
        value: Option<&'a serde_bytes::Bytes>,
    },
    #[serde(untagged)]
    Other(SingleReply),
}

impl BorrowedReply<'_> {
    fn bytes(&self) -> usize {
        match self {
            Self::Value { value } => value.map_or(0, |value| value.len()),
            Self::Other(reply) => reply.bytes(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Value;

    #[test]
    fn a_borrowed_value_is_encoded_like_an_owned_one() {
        for value in [None, Some(Value(Vec::new().into())), Some(Value(vec![7; 300].into()))] {
            let borrowed = BorrowedReply::Value { value: value.as_ref().map(|value| value.as_ref().into()) };
            assert_eq!(codec::encode(&borrowed), QueryReply::Value { value }.encode());
        }
    }
}
