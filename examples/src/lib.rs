//! The programs `server`, `client`, `cluster` and `chain`. They parse options and commands, and connect the other
//! crates.
//!
//! | program | modules |
//! |---|---|
//! | `server` | [`server`], [`settings`] (options), [`server_console`] (blocks as text), [`monitoring`] |
//! | `client` | [`client`], [`client_command`] (parser), [`execute`], [`watchdog`] (for `lock`) |
//! | `client bench` | [`mod@bench`], [`load_generator`] |
//! | `cluster`, the demo | [`cluster`], [`processes`], [`web`] (its live page) |
//! | `chain` | [`chain`] |
//!
//! Comments cite known faults of consensus systems by an id, such as "fault E11". `docs/FAULTS.md` in the repository
//! explains each id.

use tokio::runtime::{Builder, Runtime};

pub mod bench;
pub mod certs;
pub mod chain;
pub mod client;
pub mod client_command;
pub mod cluster;
pub mod execute;
mod http_server;
pub mod load_generator;
pub mod monitoring;
pub mod options;
pub mod processes;
pub mod server;
pub mod server_console;
pub mod settings;
mod signals;
pub mod terminal;
pub mod watchdog;
pub mod web;

use http_server::serve_http;

pub(crate) fn runtime() -> Result<Runtime, String> {
    let runtime = Builder::new_current_thread().enable_all().build();
    runtime.map_err(|error| format!("the Tokio runtime could not be created: {error}"))
}
