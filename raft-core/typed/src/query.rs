//! Queries of remote clients.

use std::any::type_name;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{NO_QUERIES, NO_REPLY, TypedError, UNKNOWN, encode, encode_command};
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
    answer: fn(&A, &[u8]) -> Bytes,
    type_name: Option<fn() -> &'static str>,
}

impl<A> Queries<A> {
    /// Each query fails with [`TypedError::NoQueries`].
    pub const NONE: Self = Self { answer: |_, _| Bytes::from_static(NO_QUERIES), type_name: None };

    /// The queries have the type `Q`.
    #[must_use]
    pub const fn of<Q: Query<A>>() -> Self {
        let answer = |state: &A, query: &[u8]| {
            let Ok(query) = receive::decode_checked::<Q>(query) else { return Bytes::from_static(UNKNOWN) };
            encode(&query.answer(state)).map_or(Bytes::from_static(NO_REPLY), Bytes::from)
        };
        Self { answer, type_name: Some(type_name::<Q>) }
    }

    /// A query of another type is refused here, because a server could decode its bytes as the named type.
    pub(super) fn encode<Q: Query<A>>(&self, query: &Q) -> Result<Vec<u8>, TypedError> {
        let expected = self.type_name.ok_or(TypedError::NoQueries)?();
        if expected != type_name::<Q>() {
            return Err(TypedError::OtherQuery { expected });
        }
        encode_command(query)
    }

    pub(super) fn answer(&self, state: &A, query: &[u8]) -> Bytes {
        (self.answer)(state, query)
    }
}
