//! Name lookups that may be slow (fault N13).
//!
//! The resolver of the system blocks, and cannot be cancelled. Each lookup therefore has a thread of its own, for which no
//! runtime waits at its end. All callers in the process share one lookup per name.

use std::collections::BTreeMap;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{io, thread};

use tokio::sync::watch;
use tokio::time::timeout;

use crate::sync::lock;

#[derive(Debug, Default)]
struct Lookup {
    is_running: bool,
    /// The result of the last successful lookup.
    addresses: Vec<SocketAddr>,
    error: Option<Arc<io::Error>>,
}

static LOOKUPS: Mutex<BTreeMap<String, watch::Sender<Lookup>>> = Mutex::new(BTreeMap::new());

/// Resolves `HOST:PORT`. If the name server is slow or fails, returns the previous addresses. They may be outdated, but the
/// handshake detects a wrong server.
pub(super) async fn lookup(address: &str) -> io::Result<Vec<SocketAddr>> {
    match address.parse() {
        Ok(address) => Ok(vec![address]),
        Err(_) => lookup_with(address, |address| Ok(address.to_socket_addrs()?.collect())).await,
    }
}

async fn lookup_with(
    address: &str,
    resolve: impl FnOnce(&str) -> io::Result<Vec<SocketAddr>> + Send + 'static,
) -> io::Result<Vec<SocketAddr>> {
    let shared = {
        let mut lookups = lock(&LOOKUPS);
        if lookups.len() >= NAMES_MAX {
            lookups.retain(|_, lookup| lookup.borrow().is_running);
        }
        lookups.entry(address.into()).or_default().clone()
    };
    if shared.send_if_modified(|lookup| !std::mem::replace(&mut lookup.is_running, true)) {
        let address = address.to_owned();
        let running = shared.clone();
        if let Err(error) =
            thread::Builder::new().name("lookup".into()).spawn(move || finish(&running, resolve(&address)))
        {
            finish(&shared, Err(error));
        }
    }
    let time_max = if shared.borrow().addresses.is_empty() { Duration::MAX } else { REFRESH_TIME_MAX };
    drop(timeout(time_max, shared.subscribe().wait_for(|lookup| !lookup.is_running)).await);
    match &*shared.borrow() {
        Lookup { addresses, error: Some(error), .. } if addresses.is_empty() => Err(io::Error::other(error.clone())),
        Lookup { addresses, .. } => Ok(addresses.clone()),
    }
}

fn finish(shared: &watch::Sender<Lookup>, result: io::Result<Vec<SocketAddr>>) {
    shared.send_modify(|lookup| {
        lookup.is_running = false;
        match result {
            Ok(addresses) => lookup.addresses = addresses,
            Err(error) => lookup.error = Some(error.into()),
        }
    });
}

/// A caller that has the previous addresses waits this long for new ones.
const REFRESH_TIME_MAX: Duration = Duration::from_millis(50);

const NAMES_MAX: usize = 1024;

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use futures_util::FutureExt as _;

    use super::*;

    fn addresses(last: u8) -> Vec<SocketAddr> {
        vec![([10, 0, 0, last], 1).into()]
    }

    #[tokio::test]
    async fn n13_callers_share_a_slow_lookup_that_outlives_the_first_of_them() {
        let (answer, answered) = mpsc::channel();
        assert!(lookup_with("shared:1", move |_| answered.recv().unwrap()).now_or_never().is_none());
        let mut second = Box::pin(lookup_with("shared:1", |_| Ok(addresses(2))));
        assert!((&mut second).now_or_never().is_none());
        answer.send(Ok(addresses(1))).unwrap();
        assert_eq!(second.await.unwrap(), addresses(1));
    }

    #[tokio::test]
    async fn n13_the_previous_addresses_are_used_while_the_name_server_fails() {
        let failing = |_: &str| Err(io::Error::other("no name server"));
        assert_eq!(lookup_with("moving:1", failing).await.unwrap_err().to_string(), "no name server");
        assert_eq!(lookup_with("moving:1", |_| Ok(addresses(1))).await.unwrap(), addresses(1));
        let (answer, answered) = mpsc::channel();
        assert_eq!(lookup_with("moving:1", move |_| answered.recv().unwrap()).await.unwrap(), addresses(1));
        answer.send(Ok(addresses(2))).unwrap();
        let moved = async { while lookup_with("moving:1", failing).await.unwrap() != addresses(2) {} };
        timeout(Duration::from_secs(10), moved).await.unwrap();
    }
}
