//! The requests of a [`KvClient`](crate::KvClient) to one particular server.

use raft_net_tcp::{Inbox, Tcp};
use raft_typed::codec;

use crate::local::LocalStore;
use crate::native::long_poll::LongPolls;
use crate::native::proofs::Proofs;

/// Lets the server with this inbox serve the watches of a [`KvClient`](crate::KvClient), and prove its chain.
///
/// For proofs, its storage must be [`BlockFiles`](raft_net_tcp::BlockFiles), and must have every block since the first: log compaction
/// must keep them in the archive.
pub fn serve_watches_and_proofs(tcp: &Tcp, inbox: &Inbox) {
    extend(tcp, &LocalStore::new(inbox.clone()), None);
}

pub(crate) fn extend(tcp: &Tcp, store: &LocalStore, etcd_port: Option<u16>) {
    let (polls, proofs) = (LongPolls::new(store.clone()), Proofs::start(&store.inbox));
    tcp.extend(move |request| {
        let (poll, proofs, proof_request) = (polls.respond(request), proofs.clone(), codec::decode(request).ok());
        let port = etcd_port.filter(|_| request == ETCD_PORT.as_bytes());
        async move {
            match (poll, port) {
                (Some(poll), _) => poll.await,
                (_, Some(port)) => Ok(format!("{ETCD_PORT}{port}").into()),
                _ => proofs.respond(proof_request).await,
            }
        }
    });
}

/// Another server sends this to learn the port for etcd clients. The response repeats it, followed by the port in decimal.
pub(crate) const ETCD_PORT: &str = "etcd port ";
