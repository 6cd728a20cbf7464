//! One server of a cluster: see `server --help`.

use std::process::ExitCode;

use clap::Parser as _;
use raft_examples::common::settings;
use raft_examples::common::terminal::finish;
use raft_examples::server;
use raft_examples::server::certs;

fn main() -> ExitCode {
    let arguments: Vec<_> = std::env::args_os().collect();
    if let [_, command, rest @ ..] = &arguments[..]
        && command == "certs"
    {
        // clap shows the first argument as the name of the program.
        let arguments = std::iter::once("server certs".into()).chain(rest.iter().cloned());
        return finish("server certs", certs::run(&certs::CertsArgs::parse_from(arguments)));
    }
    server::main(&settings::parse(arguments))
}
