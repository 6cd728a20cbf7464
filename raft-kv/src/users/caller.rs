//! The sender of a request, and its place in a command or a query.

use std::borrow::Cow;

use raft_typed::codec::{self, CodecError};
use raft_typed::session::{OperationId, SessionCommand};
use serde::{Deserialize, Serialize};

use super::password::parse_token;
use crate::command::KvCommand;

/// The sender of a request, as the server that accepts it has determined. Whether such a user exists is decided with each request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Caller<'a> {
    /// It has neither a token nor a certificate.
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
    /// A client of a port that only passwords protect. Unlike the others, it may do nothing while users are off (fault N11).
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

    /// The holder of a token from [`PasswordHash::log_in`](super::PasswordHash::log_in). A malformed token matches no user.
    #[must_use]
    pub fn from_token(token: &[u8]) -> Self {
        let (name, verifier) = parse_token(token).unwrap_or_default();
        Self::LoggedIn { name: name.into(), verifier }
    }

    /// A client of a port that only passwords protect.
    #[must_use]
    pub fn exposed(token: Option<&[u8]>) -> Self {
        let (name, verifier) = token.map(|token| parse_token(token).unwrap_or_default()).unzip();
        Self::Exposed { name: name.unwrap_or_default().into(), verifier }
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
    /// A token also changes the upper half of the command's client, as a [certificate](raft_typed::session::claim_session) does. So
    /// another user cannot get the stored replies of the session.
    #[must_use]
    pub fn stamp_command(&self, command: Vec<u8>) -> Vec<u8> {
        let mut operations = &command[..];
        let Ok(mut head) = codec::decode_next::<SessionCommand<()>>(&mut operations) else { return command };
        if !self.needs_prefix(operations) {
            return command;
        }
        if let Self::LoggedIn { verifier, .. } = self
            && let SessionCommand::OpenSession { client, .. }
            | SessionCommand::Write { request: OperationId { client, .. }, .. } = &mut head
        {
            *client ^= ((verifier >> 96) as u64) << 32;
        }
        match head {
            SessionCommand::OpenSession { .. } => [&head.encode(), operations].concat(),
            SessionCommand::Write { .. } | SessionCommand::Direct { .. } => {
                self.stamp(&head, operations, command.len())
            }
        }
    }

    /// Decodes a command in the log.
    pub fn decode_command(command: &'a [u8]) -> Result<(Self, KvCommand), CodecError> {
        let mut operations = command;
        let head = codec::decode_next::<SessionCommand<()>>(&mut operations)?.encode();
        let caller = Self::take_prefix(&mut operations);
        Ok((caller, KvCommand::decode(&[&head, operations].concat())?))
    }

    /// Removes the prefix from a request. A malformed one stays, and makes the request invalid.
    #[inline]
    pub(crate) fn take_prefix(request: &mut &'a [u8]) -> Self {
        if !request.starts_with(&CALLER_TAG) {
            return Self::Anonymous;
        }
        codec::decode_next::<([u8; 2], Self)>(request).map_or(Self::Anonymous, |(_, caller)| caller)
    }

    /// Only the first prefix counts, so a client that sends its own only makes its request invalid.
    fn needs_prefix(&self, request: &[u8]) -> bool {
        !matches!(self, Self::Anonymous) || request.starts_with(&CALLER_TAG)
    }

    /// `bytes` is the size of the head and the request.
    fn stamp(&self, head: &impl Serialize, request: &[u8], bytes: usize) -> Vec<u8> {
        let mut stamped = Vec::with_capacity(bytes + self.name().map_or(0, str::len) + PREFIX_BYTES);
        codec::encode_into(&(head, CALLER_TAG, self), &mut stamped);
        stamped.extend_from_slice(request);
        stamped
    }
}

/// Begins a prefix. No [`InlineList`](crate::store::InlineList) has this length.
const CALLER_TAG: [u8; 2] = [0xff; 2];

/// The longest prefix, without its name.
const PREFIX_BYTES: usize = 30;
