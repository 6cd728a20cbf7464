//! Our own protocol: [`KvClient`](crate::KvClient), and the server's side of its watches and proofs.

pub(crate) mod client;
pub(crate) mod error;
pub(crate) mod extension;
pub(crate) mod long_poll;
#[allow(missing_docs, reason = "its types are private without the feature `internals`")]
pub(crate) mod proofs;
pub(crate) mod verified_head;
