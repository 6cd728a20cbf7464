//! The sender of a request, and its place in a command or a query.
//!
//! Only the server that accepts a request sees the certificate or the token of its client, but each server must check
//! the permissions when it applies the command. So that server *stamps* the request: it inserts a *prefix* with the
//! [`Caller`], which the state machine removes again.
//!
//! ```text
//! command   head of the session │ ff ff │ caller │ operations
//! query                           ff ff │ caller │ queries
//!                                └─── prefix ───┘
//! ```
//!
//! A request without a prefix is anonymous. A client cannot forge a caller, because only the first prefix counts, and
//! that one is always the server's.

use std::borrow::Cow;

use raft_typed::codec::{self, CodecError};
use raft_typed::internals::{OperationId, SessionCommand};
use serde::{Deserialize, Serialize};

use super::password::parse_token;
use crate::command::KvCommand;

/// The sender of a request, as the server that accepts it has determined. Whether such a user exists is decided with
/// each request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Caller<'a> {
    /// A client with neither a token nor a certificate.
    #[default]
    Anonymous,
    /// A server or an operator of the cluster, who may do everything.
    Operator,
    /// The owner of a certificate.
    Certified {
        /// The name of the user.
        #[serde(borrow)]
        name: Cow<'a, str>,
    },
    /// The holder of a token.
    LoggedIn {
        /// The name of the user.
        #[serde(borrow)]
        name: Cow<'a, str>,
        /// The hash of the token's secret. It must match the user's [`PasswordHash`](super::PasswordHash).
        verifier: u128,
    },
    /// A client of a port that only passwords protect. Unlike the others, it may do nothing while users are off:
    /// otherwise everybody who can reach the port could use the store (fault N11).
    Exposed {
        /// As in [`LoggedIn`](Self::LoggedIn).
        #[serde(borrow)]
        name: Cow<'a, str>,
        /// `None` without a token.
        verifier: Option<u128>,
    },
}

impl Caller<'static> {
    /// The owner of a verified certificate with this name.
    #[must_use]
    pub fn certified(name: &str) -> Self {
        Self::Certified { name: name.to_owned().into() }
    }

    /// The holder of a token from [`PasswordHash::log_in`](super::PasswordHash::log_in). A malformed token gives an
    /// empty name, which matches no user.
    #[must_use]
    pub fn from_token(token: &[u8]) -> Self {
        let (name, verifier) = parse_token(token).unwrap_or_default();
        Self::LoggedIn { name: name.into(), verifier }
    }

    /// A client of a port that only passwords protect, with its token if it has sent one.
    #[must_use]
    pub fn exposed(token: Option<&[u8]>) -> Self {
        let Some(token) = token else { return Self::Exposed { name: String::new().into(), verifier: None } };
        let (name, verifier) = parse_token(token).unwrap_or_default();
        Self::Exposed { name: name.into(), verifier: Some(verifier) }
    }
}

impl<'a> Caller<'a> {
    /// The name of the user that the caller claims to be.
    #[must_use]
    pub fn name(&self) -> Option<&str> {
        match self {
            Self::Anonymous | Self::Operator | Self::Exposed { verifier: None, .. } => None,
            Self::Certified { name } | Self::LoggedIn { name, .. } | Self::Exposed { name, .. } => Some(name),
        }
    }

    /// Appends the bytes that precede the operations or the queries of this caller. An anonymous one needs none.
    pub fn write_prefix(&self, out: &mut Vec<u8>) {
        if !matches!(self, Self::Anonymous) {
            codec::encode_into(&(CALLER_TAG, self), out);
        }
    }

    /// Copies the encoded queries of a remote client, and puts this caller before them.
    #[must_use]
    pub fn stamp_query(&self, query: &[u8]) -> Vec<u8> {
        if self.needs_prefix(query) { self.stamp(&(), query, query.len()) } else { query.to_vec() }
    }

    /// Puts this caller before the operations in the encoded [`KvCommand`] of a remote client.
    ///
    /// A token also changes the upper half of the command's client, as a
    /// [certificate](raft_core::StateMachine::claim_command) does. So another user cannot get the stored replies of the
    /// session.
    #[must_use]
    pub fn stamp_command(&self, command: Vec<u8>) -> Vec<u8> {
        let mut operations = &command[..];
        // Decoding the head leaves the bytes after it in `operations`. A command with a malformed head is invalid for
        // any caller.
        let Ok(mut head) = codec::decode_next::<SessionCommand<()>>(&mut operations) else { return command };
        if !self.needs_prefix(operations) {
            return command;
        }

        // A session accepts only the client that has opened it. The highest 32 bits of the verifier become part of that
        // client's id, so the same id with another token is another client.
        if let Self::LoggedIn { verifier, .. } = self
            && let SessionCommand::OpenSession { client, .. }
            | SessionCommand::Write { request: OperationId { client, .. }, .. } = &mut head
        {
            *client ^= ((verifier >> 96) as u64) << 32;
        }

        match head {
            // This command has no operations, so it needs no prefix.
            SessionCommand::OpenSession { .. } => [&head.encode(), operations].concat(),
            SessionCommand::Write { .. } | SessionCommand::Direct { .. } => {
                self.stamp(&head, operations, command.len())
            }
        }
    }

    /// Decodes a command in the log, and returns its caller and the command without the prefix.
    pub fn decode_command(command: &'a [u8]) -> Result<(Self, KvCommand), CodecError> {
        let mut operations = command;
        let head = codec::decode_next::<SessionCommand<()>>(&mut operations)?.encode();
        let caller = Self::take_prefix(&mut operations);
        Ok((caller, KvCommand::decode(&[&head, operations].concat())?))
    }

    /// Removes the prefix from a request, and returns its caller. A malformed prefix stays, and makes the request
    /// invalid.
    #[inline]
    pub(crate) fn take_prefix(request: &mut &'a [u8]) -> Self {
        if !request.starts_with(&CALLER_TAG) {
            return Self::Anonymous;
        }
        codec::decode_next::<([u8; 2], Self)>(request).map_or(Self::Anonymous, |(_, caller)| caller)
    }

    /// Whether the server must put a prefix before this request.
    ///
    /// An anonymous caller needs one only if the client has sent a prefix of its own, which would otherwise be
    /// accepted. Behind the server's prefix, it only makes the request invalid.
    fn needs_prefix(&self, request: &[u8]) -> bool {
        !matches!(self, Self::Anonymous) || request.starts_with(&CALLER_TAG)
    }

    /// Returns `head`, the prefix of this caller, and `request`, in one allocation. `bytes` is the size of the head and
    /// the request.
    fn stamp(&self, head: &impl Serialize, request: &[u8], bytes: usize) -> Vec<u8> {
        let mut stamped = Vec::with_capacity(bytes + self.name().map_or(0, str::len) + PREFIX_BYTES);
        codec::encode_into(&(head, CALLER_TAG, self), &mut stamped);
        stamped.extend_from_slice(request);
        stamped
    }
}

/// The first bytes of a prefix. A request without a prefix begins with the length of an
/// [`InlineList`](crate::store::InlineList), and no list has this length.
const CALLER_TAG: [u8; 2] = [0xff; 2];

/// The longest prefix, without its name.
const PREFIX_BYTES: usize = 30;
