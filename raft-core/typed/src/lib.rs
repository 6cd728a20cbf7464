//! Replicates a Rust type, using ordinary Rust types for its commands and replies too.
//!
//! Raft's [`StateMachine`](raft_core::StateMachine) works with raw bytes. With this crate, you implement
//! [`Application`] instead, and [`Typed`] turns your type into a state machine. It decodes commands, encodes replies,
//! writes snapshots and hashes the state so that the servers can compare their copies. If your state doesn't fit in
//! memory, implement [`Database`]. The [`session`] module makes sure that a remote client's write is applied only once,
//! even if the client retries it.
//!
//! ```
//! use raft_core::{LogIndex, StateMachine, Term};
//! use raft_core::machine::Position;
//! use raft_typed::{Application, Typed, decode, encode};
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Clone, Default, Serialize, Deserialize)]
//! struct Counter {
//!     count: u64,
//! }
//!
//! #[derive(Serialize, Deserialize)]
//! struct Add(u64);
//!
//! impl Application for Counter {
//!     type Command = Add;
//!     type Reply = u64;
//!
//!     fn apply(&mut self, Add(amount): Add) -> u64 {
//!         self.count = self.count.saturating_add(amount);
//!         self.count
//!     }
//! }
//!
//! let mut machine = Typed::new(Counter::default());
//! let at = Position { index: LogIndex(1), term: Term(1), number: 0, digest: None };
//! assert_eq!(decode::<u64>(&machine.apply(&at, &encode(&Add(3))?))?, 3);
//! assert_eq!(machine.application().count, 3);
//! # Ok::<(), raft_typed::TypedError>(())
//! ```
//!
//! # Changing the types
//!
//! This section explains how to change your types when you upgrade your program. A *release* is a build of your
//! program, and the *active version* is the version under which the cluster applies commands. An operator activates a
//! new version once every server is running a release that supports it.
//!
//! Because the encoding always includes the names of fields and variants, a new version of your program can read the
//! old version's log and snapshots. Follow these rules when you make a change:
//!
//! * You can add variants, and you can add fields as long as they have `#[serde(default)]`. To remove a field, turn it
//!   into an `Option` with `default` and `skip_serializing_if`, and clear it in [`Application::migrate`]. The old
//!   release still needs the field until that migration runs.
//! * Increase [`Application::VERSION`], and use [`Application::version_of`] to specify which commands need the new
//!   version. The cluster refuses those commands until every server has been upgraded and the new version has been
//!   activated.
//! * If you add a field to an existing command or query, make it an `Option`. An old server ignores the field as long
//!   as it's `None`, but with any other value, the command needs the new version. A few values have the same encoding
//!   as `None`, so only `version_of` can tell them apart from it: `()`, a unit struct, and a `Some(None)` that a
//!   `deserialize_with` function reads from JSON's `null`.
//! * Inside a type that uses `tag`, `untagged` or `flatten`, serde passes the new field's `None` on to the old type. A
//!   tuple or a struct with `deny_unknown_fields` then rejects it, and a flattened map collects it. In these places,
//!   mark the new field with `#[serde(default, skip_serializing_if = "Option::is_none")]`.
//!
//! If a server can't decode a command, a variant or a value, it doesn't skip it. Instead, the server stops, reports
//! which entry it couldn't decode and keeps its files. It does the same if its types would drop data from a command or
//! a state, which serde does silently in types that use `tag`, `untagged`, `flatten` or `other`. There are two
//! exceptions:
//!
//! * An old release drops unknown fields from a state that was written by a release with a higher version. This is what
//!   makes a rollback possible, so don't use a new field until its version is active. To rename a field, keep its
//!   stored name with `#[serde(rename)]`. If the stored name changes, the old release refuses the state until you give
//!   it an `alias` for the new name. It recognizes a renamed field by a struct that has an unknown field and lacks one
//!   that the old release writes. That doesn't work if the old release writes the field's default as `None` or omits
//!   it, so a rollback drops such a renamed field like a new one.
//! * The search for dropped data is bounded, so it can miss something if many values arrive under an `alias` or change
//!   their type. In that case, only `version_of` keeps a command from reaching an old server.
//!
//! # Supported types
//!
//! Any type that works with JSON works here, and so do NaN, `Some(None)` and maps with any type of key. Because the
//! state is decoded from a stream, its types can't borrow a `&str` from the input.
//!
//! The crate checks that values come back unchanged when they're decoded. A command that would decode to a different
//! value is refused before it reaches the log, and a state with the same problem doesn't get a snapshot. However, this
//! check only sees what `Serialize` writes. It can't see a field marked `skip` or `skip_serializing`, and it can't
//! distinguish between variants of a nested untagged enum that have the same content.
//!
//! # Comparison of the servers' states
//!
//! To detect whether their states have diverged, the servers compare a [digest](raft_core::StateMachine::digest). It
//! covers every command and its reply, as well as everything that `Serialize` writes for the state. The state itself is
//! only compared between releases with the same [`Application::VERSION`], so increase the version whenever you change
//! the types in your state.
//!
//! In the state, the comparison covers the order of every `Vec`, `VecDeque`, `LinkedList`, array and slice, at any
//! depth. It does the same for the ordered collections of `arrayvec`, `im`, `imbl`, `indexmap`, `smallvec` and
//! `tinyvec`, and for `serde_json::Value`. It ignores the order of other collections, such as `HashSet`, `HashMap` and
//! `BinaryHeap`, and of all collections in replies. A cluster that hasn't
//! [adopted the new rules](raft_core::StateMachine::adopt_new_rules) yet only starts comparing the order when you next
//! activate a version.
//!
//! A type that serializes a copy of itself may be writing a set as a list, so the order is ignored wherever the
//! serializer can't rule out a copy. To compare it in these places, define [`Application::checksum`]:
//!
//! * Inside a type with `into`, a field with `with` or `serialize_with`, or a collection from any other crate that
//!   serializes its elements one by one or by value.
//! * Inside a collection, `Box` or `Arc` that is itself the content of a `transparent` type, a flattened field, or a
//!   newtype variant with `untagged` or with `tag` alone.
//! * Inside an *indirect* value whose type has `rename`, `transparent` or a flattened field, or whose variant is a
//!   newtype with `tag` alone, a tuple or struct with `content`, or a newtype or tuple with `untagged`. A value is
//!   indirect if it's an element, key or value of a collection, or the content of a `Box`, `Arc` or `Cow`. Its
//!   fields aren't indirect, and neither is the state itself.
//!
//! If your own code copies a set into a string or a `Vec<u8>`, sort the copy. Otherwise, equal states can have
//! different hashes.
//!
//! A field in the state counts as absent if it's zero, `false`, `None` or empty. The bit pattern of a NaN isn't
//! compared.
//!
//! Until its version is active, a new release must return the same replies as the old one. Otherwise, it computes a
//! different digest and halts. If you add a field to a reply, make it an `Option` and leave it as `None` until the new
//! version is active. This is safe because fields that are `None` aren't compared.

mod application;
pub mod codec;
mod command_digest;
mod database;
mod encoding;
#[doc(hidden)]
pub mod internals;
mod machine;
mod position;
mod query;
mod replicated;
pub mod session;
mod state;
mod value;

pub use application::Application;
pub use database::{Cause, Database, MetadataRow, OnDisk};
pub use encoding::{TypedError, decode, encode, encode_command, encode_initial_state, encode_into};
pub use machine::Typed;
pub use position::LogPosition;
pub use query::{Queries, Query};
pub use replicated::{Raw, Replicated};
