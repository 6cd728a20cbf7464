//! Our own protocol: [`KvClient`](crate::KvClient), and the server's side of its logins and watches.

pub(crate) mod client;
pub(crate) mod error;
pub(crate) mod extension;
pub(crate) mod long_poll;
pub(crate) mod request;
