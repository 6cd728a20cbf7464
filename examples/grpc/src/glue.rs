//! Carries each of Raft's connections in one bidirectional gRPC call, with mutual TLS.

use std::error::Error;
use std::io;
use std::iter::successors;
use std::net::SocketAddr;
use std::pin::Pin;

use raft_net_tcp::port::CertificateOwner;
use raft_net_tcp::raft_core::NodeId;
use raft_net_tcp::{OtherSide, Streams};
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, duplex, join};
use tokio_stream::{Stream, StreamExt as _};
use tokio_util::io::{ReaderStream, StreamReader};
use tonic::transport::{ClientTlsConfig, Endpoint};
use tonic::{Request, Response, Status, Streaming};

use crate::proto::raft_client::RaftClient;
use crate::proto::{Chunk, raft_server};

/// Returns the streams of a server or a client that has this certificate.
pub fn streams(tls: ClientTlsConfig) -> Streams {
    Streams::new(move |address: String, server: Option<NodeId>| {
        // Only server 3 has the name `server-3` in its certificate, and only servers have a host name in theirs.
        let (tls, other_side) = match server {
            Some(id) => {
                (tls.clone().domain_name(format!("server-{id}")), OtherSide::Verified(CertificateOwner::Server(id)))
            }
            None => (tls.clone(), OtherSide::Trusted),
        };
        async move {
            // Each stream gets a channel, and therefore a connection, of its own.
            let endpoint = Endpoint::from_shared(format!("https://{address}")).and_then(|it| it.tls_config(tls));
            let channel = endpoint.map_err(io_error)?.connect().await.map_err(|error| dial_error(&address, error))?;
            let (writer, outgoing) = outgoing();
            let response = RaftClient::new(channel).open(outgoing).await.map_err(io_error)?;
            Ok((stream(response.into_inner(), writer), other_side))
        }
    })
}

/// The gRPC service that passes the calls of other servers and of clients to Raft.
pub struct RaftService(pub Streams);

#[tonic::async_trait]
impl raft_server::Raft for RaftService {
    type OpenStream = Pin<Box<dyn Stream<Item = Result<Chunk, Status>> + Send>>;

    async fn open(&self, request: Request<Streaming<Chunk>>) -> Result<Response<Self::OpenStream>, Status> {
        let owner = owner(&request).ok_or_else(|| Status::permission_denied("the certificate gives no access"))?;
        let from = request.remote_addr();
        let (writer, outgoing) = outgoing();
        let accepted = self.0.accept(stream(request.into_inner(), writer), OtherSide::Verified(owner), from);
        accepted.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(Response::new(Box::pin(outgoing.map(Ok))))
    }
}

/// Reads a name such as `server-3`, `operator` or `client-7` from the certificate that tonic has verified.
fn owner<T>(request: &Request<T>) -> Option<CertificateOwner> {
    let chain = request.peer_certs()?;
    webpki::EndEntityCert::try_from(chain.first()?).ok()?.valid_dns_names().find_map(CertificateOwner::parse)
}

/// Returns a writer, and the chunks that are written to it.
fn outgoing() -> (DuplexStream, impl Stream<Item = Chunk>) {
    let (writer, reader) = duplex(1 << 18);
    (writer, ReaderStream::with_capacity(reader, 1 << 16).map_while(Result::ok).map(|data| Chunk { data }))
}

fn stream(incoming: Streaming<Chunk>, writer: DuplexStream) -> impl AsyncRead + AsyncWrite {
    join(StreamReader::new(incoming.map(|chunk| chunk.map(|it| it.data).map_err(io_error))), writer)
}

/// Tells Raft that the server is stopped if its connection was refused. A host name may have several addresses, and
/// tonic only reports the error of one, so that proves nothing.
fn dial_error(address: &str, error: tonic::transport::Error) -> io::Error {
    let error = io_error(error);
    if address.parse::<SocketAddr>().is_ok() { error } else { io::Error::other(error) }
}

/// Returns an error with the kind and the text of the underlying one.
fn io_error(error: impl Error + 'static) -> io::Error {
    let causes = || successors(Some(&error as &dyn Error), |&cause| cause.source());
    let kind = causes().find_map(|cause| cause.downcast_ref()).map_or(io::ErrorKind::Other, io::Error::kind);
    io::Error::new(kind, causes().last().map(ToString::to_string).unwrap_or_default())
}
