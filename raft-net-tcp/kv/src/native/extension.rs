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
    extend(tcp, &LocalStore::new(inbox.clone()), &[]);
}

pub(crate) fn extend(tcp: &Tcp, store: &LocalStore, etcd_urls: &[String]) {
    let etcd_urls = format!("{ETCD_URLS}{}", etcd_urls.join(" "));
    let (polls, proofs) = (LongPolls::new(store.clone()), Proofs::start(&store.inbox));
    tcp.extend(move |request| {
        let (poll, proofs, proof_request) = (polls.respond(request), proofs.clone(), codec::decode(request).ok());
        let urls = (request == ETCD_URLS.as_bytes()).then(|| etcd_urls.clone());
        async move {
            match (poll, urls) {
                (Some(poll), _) => poll.await,
                (_, Some(urls)) => Ok(urls.into()),
                _ => proofs.respond(proof_request).await,
            }
        }
    });
}

/// Another server sends this to learn the URLs for etcd clients. The response repeats it, followed by the URLs with spaces between them.
pub(crate) const ETCD_URLS: &str = "etcd urls ";
