//! A server of the key-value store.

use std::net::SocketAddr;

use raft_kv::KvMachine;
use raft_net_tcp::{Inbox, Options, Raft, Raw, ServerError, Tcp};

use crate::extension;
use crate::history_limit::limit_history;
use crate::local::LocalStore;
#[cfg(feature = "redis")]
use crate::serve_redis;

/// Starts a server with the block log that [serves watches and proofs](crate::serve_watches_and_proofs), and returns at once, as
/// [`Builder::spawn`](raft_net_tcp::Builder::spawn) does. With `redis_port`, it also serves Redis clients on
/// that port of its own IP address, which needs the feature `redis`.
pub fn spawn(
    mut options: Options,
    redis_port: Option<u16>,
    password: Option<String>,
) -> Result<(Raft<Raw<KvMachine>>, Tcp), ServerError> {
    // The commands of this state machine are short.
    options.raft.apply_on_event_loop = true;
    let tcp = Tcp::new(options.tcp);
    let opened = tcp.clone();
    let transport = move |inbox: Inbox| {
        let transport = opened.open(inbox.clone())?;
        let store = LocalStore::new(inbox.clone());
        extension::extend(&opened, &store);
        let limited = store.clone();
        inbox.spawn(|| limit_history(limited));
        if let (Some(port), Some(own)) = (redis_port, opened.local_address()) {
            serve_redis(&opened, &inbox, SocketAddr::new(own.ip(), port), password.as_deref())?;
        }
        Ok(transport)
    };
    Ok((Raft::builder(options.raft).storage(options.files).transport(transport).spawn(Raw::default())?, tcp))
}

#[cfg(not(feature = "redis"))]
fn serve_redis(_: &Tcp, _: &Inbox, _: SocketAddr, _: Option<&str>) -> Result<(), &'static str> {
    Err("this server was built without a port for Redis clients: enable the feature `redis` of raft-net-kv")
}
