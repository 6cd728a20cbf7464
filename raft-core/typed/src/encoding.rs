//! Encodes and decodes commands, queries, replies and initial states, and defines the reserved replies.

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::value::order::Order;
use crate::value::{encoder, receive, send};
use crate::{Application, state};

/// A value that cannot be encoded or decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TypedError {
    /// The type refuses to be serialized, or the value would be decoded to another one.
    #[error("the value cannot be encoded: {0}")]
    Encode(String),
    /// The bytes have another type.
    #[error("this program and the servers use different types: {0}")]
    Decode(String),
    /// The server cannot decode this command or query.
    #[error("the server does not know this command or query: upgrade all servers first")]
    Unknown,
    /// The command was applied, or the query answered, but the result cannot be sent.
    #[error("the reply is larger than 2 MiB, or its type refuses to be serialized")]
    NoReply,
    /// The command was not applied, or the query not answered.
    #[error("the servers have no initial state yet: submit it first")]
    NoInitialState,
    /// The query was not answered.
    #[error("the application accepts no queries: set `Application::QUERIES`")]
    NoQueries,
    /// The query was not sent.
    #[error("`QUERIES` names only the type `{expected}`: use one enum for all queries")]
    OtherQuery {
        /// The type of the application's queries.
        expected: &'static str,
    },
}

/// Encodes a value, such as a reply or an answer. It must not be larger than 2 MiB.
pub fn encode<T: Serialize + ?Sized>(value: &T) -> Result<Vec<u8>, TypedError> {
    let mut encoded = Vec::with_capacity(128);
    encode_into(value, &mut encoded)?;
    Ok(encoded)
}

/// Like [`encode`], but appends to `buffer`. After an error, `buffer` is unchanged.
pub fn encode_into<T: Serialize + ?Sized>(value: &T, buffer: &mut Vec<u8>) -> Result<(), TypedError> {
    let start = buffer.len();
    let reason = match encoder::append(value, buffer) {
        Ok(_) if buffer.len() - start <= ENCODED_BYTES_MAX => return Ok(()),
        Ok(_) => TOO_LARGE.into(),
        Err(error) => error.to_string(),
    };
    buffer.truncate(start);
    Err(TypedError::Encode(reason))
}

/// Encodes a command or a query. Fails if it would be decoded to another value, because the servers would then apply a
/// command that the caller never sent (fault A4).
///
/// Unlike [`encode`], this has no size limit. The server that accepts a command checks its own
/// [limit](raft_core::replica::Limits::max_command_bytes).
pub fn encode_command<C: Serialize + DeserializeOwned>(command: &C) -> Result<Vec<u8>, TypedError> {
    encode_command_after(&[], command)
}

/// Encodes the command that gives a machine from [`Typed::without_initial_state`](crate::Typed::without_initial_state)
/// its state. Only the first such command in the log has an effect. The state must not be larger than 2 MiB.
pub fn encode_initial_state<A: Application>(state: &A) -> Result<Vec<u8>, TypedError> {
    let mut encoded = Vec::new();
    state::write(state, Order::Ignored, state::state_hash(state, Order::Ignored), &mut encoded)
        .map_err(|error| TypedError::Encode(error.to_string()))?;
    if encoded.len() > ENCODED_BYTES_MAX {
        return Err(TypedError::Encode(format!("{TOO_LARGE}: `import` it once, and pass an empty state to `start`")));
    }
    state::check_copy::<A>(&mut &encoded[..]).map_err(TypedError::Encode)?;
    Ok([&[INITIAL_STATE], &encoded[..]].concat())
}

/// Decodes the result of [`encode`]. It skips unknown fields, so that a client can read the replies of newer servers.
///
/// A server reports a failure with a reserved reply, which this function returns as an error.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, TypedError> {
    match bytes {
        UNKNOWN => Err(TypedError::Unknown),
        NO_REPLY => Err(TypedError::NoReply),
        NO_QUERIES => Err(TypedError::NoQueries),
        NO_INITIAL_STATE => Err(TypedError::NoInitialState),
        _ => receive::decode_known_fields(bytes).map_err(|error| TypedError::Decode(error.to_string())),
    }
}

/// Like [`encode_command`], but puts `prefix` before the command.
pub(crate) fn encode_command_after<C: Serialize + DeserializeOwned>(
    prefix: &[u8],
    command: &C,
) -> Result<Vec<u8>, TypedError> {
    let mut encoded = Vec::with_capacity(COMMAND_BYTES_TYPICAL);
    encoded.extend_from_slice(prefix);
    send::append(command, &mut encoded).map_err(|error| TypedError::Encode(error.to_string()))?;
    Ok(encoded)
}

/// Replaces a reply that is too large for a session by [`NO_REPLY`].
#[inline]
pub(crate) fn limit_reply(reply: Bytes) -> Bytes {
    if is_too_large(&reply) { Bytes::from_static(NO_REPLY) } else { reply }
}

/// Whether sessions and the command digest record [`NO_REPLY`] instead of this reply.
pub(crate) const fn is_too_large(reply: &[u8]) -> bool {
    reply.len() > ENCODED_BYTES_MAX
}

/// The initial capacity of a command's buffer. Most commands fit, and then need only one allocation.
const COMMAND_BYTES_TYPICAL: usize = 512;

// No encoded value begins with the byte 0xc1 (`value/token.rs`). So the following tags cannot be confused with a
// command or a reply of the application.

/// The first byte of the command that contains the initial state.
pub(crate) const INITIAL_STATE: u8 = 0xc1;

/// The reply to a command or query that the server cannot decode.
pub(crate) const UNKNOWN: &[u8] = &[0xc1];

/// The reply in place of one that cannot be encoded, or is too large.
pub(crate) const NO_REPLY: &[u8] = &[0xc1, 0xc1];

/// The reply to commands and queries before the initial state.
pub(crate) const NO_INITIAL_STATE: &[u8] = &[0xc1, 0xc1, 0xc1];

/// The reply to a query if the application has none.
pub(crate) const NO_QUERIES: &[u8] = &[0xc1, 0xc1, 0xc1, 0xc1];

/// The size limit of an encoded answer, an initial state, and a reply in a session or the command digest. Those replies
/// are replicated state, so the limit must be the same in every release, and can't be an option.
pub const ENCODED_BYTES_MAX: usize = 2 << 20;

const TOO_LARGE: &str = "it is larger than 2 MiB";
