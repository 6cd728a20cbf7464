//! The items that only the other crates of this repository need.
//! They are not a part of the API: any release may change them.

pub use crate::codec::byte_field::ByteField;
pub use crate::encoding::ENCODED_BYTES_MAX;
pub use crate::session::command::{
    DIRECT_PREFIX, OUTSTANDING_MAX, OperationId, SessionCommand, SessionReply, client_id, session_id,
};
pub use crate::session::writer::{AppliedWrite, SessionError, SessionWriter};
pub use crate::value::hash::reply_hash;

pub mod digest {
    pub use crate::codec::digest::{deserialize, serialize};
}
