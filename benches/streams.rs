//! One server of `benches/compare streams`, which is built with `examples/grpc`. Its arguments are its id, the base port,
//! a directory, the directory of the certificates, and `tcp` or `grpc`. Both use mutual TLS.

use std::path::Path;

use anyhow::{Result, bail};
use grpc_counter::glue::{RaftService, streams};
use grpc_counter::load_tls;
use grpc_counter::proto::raft_server::RaftServer;
use raft_net_tcp::{Options, Tls};
use tonic::transport::Server;

mod callers;

#[tokio::main]
async fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().collect();
    let [_, id, base_port, dir, certs, transport] = &arguments[..] else { bail!("run benches/compare") };
    let id: u32 = id.parse()?;
    let base_port: u32 = base_port.parse()?;
    let address = |id: u32| format!("127.0.0.1:{}", base_port + id);
    let mut options = Options::new(id, (1..=3).map(|id| (id, address(id))), dir);

    if transport == "grpc" {
        let (client_tls, server_tls) = load_tls(Path::new(certs), &format!("server-{id}"))?;
        let streams = streams(client_tls);
        options.tcp.streams = Some(streams.clone());
        let router = Server::builder().tls_config(server_tls)?.add_service(RaftServer::new(RaftService(streams)));
        tokio::spawn(router.serve(address(id).parse()?));
    } else {
        options.tcp.tls = Some(Tls::from_files(&Path::new(certs).join(format!("server-{id}.pem")))?);
    }
    callers::serve(options).await
}
