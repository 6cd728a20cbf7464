//! Code that several subcommands use.

pub mod block_text;
pub(crate) mod cluster_name;
pub(crate) mod escape;
pub(crate) mod http_server;
pub mod lines;
pub mod options;
pub(crate) mod signals;
pub mod system;
pub mod terminal;
pub(crate) mod values;
