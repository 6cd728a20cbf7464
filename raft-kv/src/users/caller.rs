//! The sender of a request, and its place in a command or a query.

use std::borrow::Cow;

use raft_typed::codec::{self, CodecError};
use raft_typed::session::SessionCommand;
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
}

impl<'a> Caller<'a> {
    /// The name of the user that the caller claims to be.
    #[must_use]
    pub fn name(&self) -> Option<&str> {
        match self {
            Self::Anonymous | Self::Operator => None,
            Self::Certified { name } | Self::LoggedIn { name, .. } => Some(name),
        }
    }

    /// Appends the bytes that precede the operations or the queries of this caller. An anonymous one needs none.
    pub fn write_prefix(&self, out: &mut Vec<u8>) {
        if !matches!(self, Self::Anonymous) {
            codec::encode_into(&(MARKER, self), out);
        }
    }

    /// Copies the encoded queries of a remote client, and puts this caller before them.
    #[must_use]
    pub fn stamp_query(&self, query: &[u8]) -> Vec<u8> {
        self.stamp(&[], query)
    }

    /// Copies the encoded [`KvCommand`] of a remote client, and puts this caller before its operations.
    #[must_use]
    pub fn stamp_command(&self, command: &[u8]) -> Vec<u8> {
        split_command(command).map_or_else(|| command.to_vec(), |(head, operations)| self.stamp(head, operations))
    }

    /// Decodes a command in the log.
    pub fn decode_command(command: &'a [u8]) -> Result<(Self, KvCommand), CodecError> {
        let (head, mut operations) = split_command(command).unwrap_or((command, &[]));
        let caller = Self::take_prefix(&mut operations);
        Ok((caller, KvCommand::decode(&[head, operations].concat())?))
    }

    /// Removes the prefix from a request. A malformed one stays, and makes the request invalid.
    #[inline]
    pub(crate) fn take_prefix(request: &mut &'a [u8]) -> Self {
        if !request.starts_with(&MARKER) {
            return Self::Anonymous;
        }
        codec::decode_next::<([u8; 2], Self)>(request).map_or(Self::Anonymous, |(_, caller)| caller)
    }

    /// Only the first prefix counts, so a client that sends its own only makes its request invalid.
    fn stamp(&self, head: &[u8], request: &[u8]) -> Vec<u8> {
        if matches!(self, Self::Anonymous) && !request.starts_with(&MARKER) {
            return [head, request].concat();
        }
        let prefix_bytes = self.name().map_or(0, str::len) + PREFIX_BYTES;
        let mut stamped = Vec::with_capacity(head.len() + prefix_bytes + request.len());
        stamped.extend_from_slice(head);
        codec::encode_into(&(MARKER, self), &mut stamped);
        stamped.extend_from_slice(request);
        stamped
    }
}

/// Separates the part for the session from the operations, if the command has any.
fn split_command(command: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut operations = command;
    match codec::decode_next::<SessionCommand<()>>(&mut operations).ok()? {
        SessionCommand::OpenSession { .. } => None,
        SessionCommand::Write { .. } | SessionCommand::Direct { .. } => {
            command.split_at_checked(command.len() - operations.len())
        }
    }
}

/// Begins a prefix. As the length of a list, it is more than the store accepts.
const MARKER: [u8; 2] = [0xff; 2];

/// The longest prefix, without its name.
const PREFIX_BYTES: usize = 30;
