//! Resolves host names for `race.rs`, so that a slow or failing name server does not prevent connections (fault N13).
//!
//! The resolver of the system blocks, and cannot be cancelled. Each lookup therefore has a thread of its own; a Tokio
//! runtime would wait for its blocking threads when it shuts down. All callers in the process share one lookup per
//! name, so retries do not pile up threads, and a lookup that outlasts one caller still serves the next.

use std::collections::BTreeMap;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::sync::Arc;
use std::time::Duration;
use std::{io, thread};

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;

/// The state of the lookups of one name.
#[derive(Debug, Default)]
struct Lookup {
    /// Whether a thread is resolving the name now.
    is_running: bool,
    /// The result of the last successful lookup.
    addresses: Vec<SocketAddr>,
    /// The error of the last lookup, if that has failed.
    error: Option<Arc<io::Error>>,
}

/// The lookups by `HOST:PORT`. Callers wait on the channel for the end of a lookup.
static LOOKUPS: Mutex<BTreeMap<String, watch::Sender<Lookup>>> = Mutex::new(BTreeMap::new());

/// Resolves `HOST:PORT`. If the name server is slow or fails, returns the previous addresses. They may be outdated, but
/// the handshake detects a wrong server.
pub(crate) async fn lookup(address: &str) -> io::Result<Vec<SocketAddr>> {
    match address.parse() {
        Ok(address) => Ok(vec![address]),
        Err(_) => lookup_with(address, resolve_by_system).await,
    }
}

/// Resolves `HOST:PORT`, however long that takes. After a success, [`lookup`] returns no earlier addresses.
pub(crate) async fn refresh(address: &str) -> io::Result<()> {
    if address.parse::<SocketAddr>().is_ok() { Ok(()) } else { refresh_with(address, resolve_by_system).await }
}

/// Like [`lookup`] for a name, with `resolve` as the blocking resolver.
async fn lookup_with(
    address: &str,
    resolve: impl FnOnce(&str) -> io::Result<Vec<SocketAddr>> + Send + 'static,
) -> io::Result<Vec<SocketAddr>> {
    let shared = begin(address, resolve);
    // Without previous addresses, there is nothing to fall back on, so only the caller's own deadline ends the wait.
    let time_max = if shared.borrow().addresses.is_empty() { Duration::MAX } else { REFRESH_TIME_MAX };
    drop(timeout(time_max, shared.subscribe().wait_for(|lookup| !lookup.is_running)).await);
    match &*shared.borrow() {
        Lookup { addresses, error: Some(error), .. } if addresses.is_empty() => Err(io::Error::other(error.clone())),
        Lookup { addresses, .. } => Ok(addresses.clone()),
    }
}

/// Like [`refresh`] for a name, with `resolve` as the blocking resolver.
async fn refresh_with(
    address: &str,
    resolve: impl FnOnce(&str) -> io::Result<Vec<SocketAddr>> + Send + 'static,
) -> io::Result<()> {
    let shared = begin(address, resolve);
    drop(shared.subscribe().wait_for(|lookup| !lookup.is_running).await);
    shared.borrow().error.clone().map_or(Ok(()), |error| Err(io::Error::other(error)))
}

/// Begins a lookup unless one is running, and returns the state of this name.
fn begin(
    address: &str,
    resolve: impl FnOnce(&str) -> io::Result<Vec<SocketAddr>> + Send + 'static,
) -> watch::Sender<Lookup> {
    let shared = {
        let mut lookups = LOOKUPS.lock();
        // Limits the memory. Running lookups stay, so that no name gets a second thread.
        if lookups.len() >= NAMES_MAX {
            lookups.retain(|_, lookup| lookup.borrow().is_running);
        }
        lookups.entry(address.into()).or_default().clone()
    };

    // The test and the change are atomic, so only one of several concurrent callers starts a thread.
    let starts_lookup = shared.send_if_modified(|lookup| {
        let was_idle = !lookup.is_running;
        lookup.is_running = true;
        was_idle
    });
    if starts_lookup {
        let address = address.to_owned();
        let running = shared.clone();
        let spawned = thread::Builder::new().name("lookup".into()).spawn(move || finish(&running, resolve(&address)));
        if let Err(error) = spawned {
            finish(&shared, Err(error));
        }
    }
    shared
}

fn resolve_by_system(address: &str) -> io::Result<Vec<SocketAddr>> {
    Ok(address.to_socket_addrs()?.collect())
}

/// Stores the result of a lookup, and wakes the callers. A failure keeps the previous addresses.
fn finish(shared: &watch::Sender<Lookup>, result: io::Result<Vec<SocketAddr>>) {
    shared.send_modify(|lookup| {
        lookup.is_running = false;
        match result {
            Ok(addresses) => {
                lookup.addresses = addresses;
                lookup.error = None;
            }
            Err(error) => lookup.error = Some(error.into()),
        }
    });
}

/// A caller that has the previous addresses waits this long for new ones. It is enough for a nearby name server, and is
/// the delay of each connection while that server hangs.
const REFRESH_TIME_MAX: Duration = Duration::from_millis(50);

/// At this number of names, the stored results are discarded. That is far more than the servers of a cluster.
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

    #[tokio::test]
    async fn m10_a_refresh_does_not_fall_back_on_previous_addresses() {
        let failing = |_: &str| Err(io::Error::other("no name server"));
        lookup_with("replaced:1", |_| Ok(addresses(1))).await.unwrap();
        refresh_with("replaced:1", failing).await.unwrap_err();
        refresh_with("replaced:1", |_| Ok(addresses(2))).await.unwrap();
        assert_eq!(lookup_with("replaced:1", failing).await.unwrap(), addresses(2));
    }
}
