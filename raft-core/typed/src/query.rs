//! Queries of remote clients.
//!
//! A caller in the server's process reads the state with a closure. A remote client cannot send a closure, so it sends
//! a value that implements [`Query`]. The server receives only bytes, and must know which type to decode. The
//! application therefore names that type in a [`Queries`] constant.

use std::any::type_name;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::encoding::{NO_QUERIES, NO_REPLY, TypedError, UNKNOWN, encode, encode_command};
use crate::value::receive;

/// A question that a remote client asks about the state of the application `A`. Use an enum for several questions.
///
/// ```
/// use raft_typed::{Application, Queries, Query};
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Clone, Serialize, Deserialize)]
/// struct Names(Vec<String>);
///
/// #[derive(Serialize, Deserialize)]
/// struct Contains(String);
///
/// impl Query<Names> for Contains {
///     type Answer = bool;
///
///     fn answer(self, names: &Names) -> bool {
///         names.0.contains(&self.0)
///     }
/// }
///
/// impl Application for Names {
///     type Command = String;
///     type Reply = ();
///
///     const QUERIES: Queries<Self> = Queries::of::<Contains>();
///
///     fn apply(&mut self, name: String) {
///         self.0.push(name);
///     }
/// }
/// ```
pub trait Query<A>: Serialize + DeserializeOwned {
    /// The answer to the question.
    type Answer: Serialize + DeserializeOwned;

    /// Answers the question from the current state.
    fn answer(self, state: &A) -> Self::Answer;
}

/// Names the type of an application's queries: the value of [`Application::QUERIES`](super::Application::QUERIES).
#[derive(Debug)]
pub struct Queries<A> {
    /// Decodes a query, and returns its encoded answer.
    answer: fn(&A, &[u8]) -> Bytes,
    /// Returns the name of the queries' type. `None` if the application has no queries.
    type_name: Option<fn() -> &'static str>,
}

impl<A> Queries<A> {
    /// The application has no queries. Each one fails with [`TypedError::NoQueries`].
    pub const NONE: Self = Self { answer: |_, _| Bytes::from_static(NO_QUERIES), type_name: None };

    /// Declares that the queries have the type `Q`.
    #[must_use]
    pub const fn of<Q: Query<A>>() -> Self {
        let answer = |state: &A, query: &[u8]| {
            let Ok(query) = receive::decode_checked::<Q>(query) else { return Bytes::from_static(UNKNOWN) };
            encode(&query.answer(state)).map_or(Bytes::from_static(NO_REPLY), Bytes::from)
        };
        Self { answer, type_name: Some(type_name::<Q>) }
    }

    /// Encodes a query on the client, if it has the declared type.
    pub(super) fn encode<Q: Query<A>>(&self, query: &Q) -> Result<Vec<u8>, TypedError> {
        let Some(declared_type_name) = self.type_name else { return Err(TypedError::NoQueries) };
        let expected = declared_type_name();
        // The encoding has no names of types. A server could decode the bytes of another type as the declared one, and
        // answer a different question.
        if expected != type_name::<Q>() {
            return Err(TypedError::OtherQuery { expected });
        }
        encode_command(query)
    }

    /// Answers an encoded query on the server. A failure is a reserved reply, which `decode` turns into an error.
    pub(super) fn answer(&self, state: &A, query: &[u8]) -> Bytes {
        (self.answer)(state, query)
    }
}
