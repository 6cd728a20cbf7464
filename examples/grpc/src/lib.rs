//! The parts of the service that its benchmark uses too.

use std::io;
use std::path::Path;

use tonic::transport::{Certificate, ClientTlsConfig, Identity, ServerTlsConfig};

pub mod glue;

/// The code for `counter.proto`.
pub mod proto {
    tonic::include_proto!("counter");
}

/// Reads `ca.pem`, `NAME.pem` and `NAME.key`. Both sides of a connection need a certificate from that authority.
pub fn load_tls(dir: &Path, name: &str) -> io::Result<(ClientTlsConfig, ServerTlsConfig)> {
    let read = |file: &str| {
        let path = dir.join(file);
        std::fs::read(&path).map_err(|error| io::Error::other(format!("{}: {error}", path.display())))
    };
    let authority = Certificate::from_pem(read("ca.pem")?);
    let own = Identity::from_pem(read(&format!("{name}.pem"))?, read(&format!("{name}.key"))?);
    Ok((
        ClientTlsConfig::new().ca_certificate(authority.clone()).identity(own.clone()),
        ServerTlsConfig::new().client_ca_root(authority).identity(own),
    ))
}
