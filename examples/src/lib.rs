//! The program `raftkv`. It parses options and commands, and connects the other crates.
//!
//! [`cli`] selects a subcommand. Each has a module: [`demo`], [`server`], [`client`] and [`chain`]. They share [`common`].
//!
//! Comments cite known faults of consensus systems by an id, such as "fault E11". `raft-core/tests/faults.md` in the
//! repository explains each id.

use tokio::runtime::{Builder, Runtime};

pub mod chain;
pub mod cli;
pub mod client;
pub mod common;
pub mod demo;
pub mod server;

use common::http_server::serve_http;

pub(crate) fn runtime() -> Result<Runtime, String> {
    let runtime = Builder::new_current_thread().enable_all().build();
    runtime.map_err(|error| format!("the Tokio runtime could not be created: {error}"))
}
