//! Connects to a name with several addresses, of which some may be dead (Happy Eyeballs, RFC 8305).
//!
//! A dead address often does not respond at all, so trying one address after another would cost a whole timeout for
//! each. Instead, the attempts begin a short time apart and run concurrently, and the first success wins. A client
//! races its routes to a server in the same way, with [`first_success`].
//!
//! The connector of `hyper-util` would try the addresses of one family in sequence, and add an HTTP stack to the
//! library.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::lookup::lookup;

/// Opens a TCP connection to `HOST:PORT`, but not to the `excluded` addresses of the host. Returns the address too.
///
/// While no address responds, each second begins another round with a new lookup, because the server may have moved.
/// Earlier rounds continue, because the round trip may be long.
pub(crate) async fn connect_tcp(address: &str, excluded: &[SocketAddr]) -> io::Result<(TcpStream, SocketAddr)> {
    let mut rounds = FuturesUnordered::new();
    for _ in 0..ROUNDS_MAX {
        let mut addresses = lookup(address).await?;
        addresses.retain(|address| !excluded.contains(address));
        rounds.push(connect_to_first(addresses));
        // The first round that ends decides, also with an error. Only silence leads to another round.
        if let Ok(Some(result)) = timeout(ROUND_INTERVAL, rounds.next()).await {
            return result;
        }
    }
    Err(io::ErrorKind::TimedOut.into())
}

/// Connects to the first of `addresses` that accepts, and returns the socket and that address.
///
/// If all fail, a refused connection takes precedence over other errors, because it shows that the machine runs.
async fn connect_to_first(addresses: Vec<SocketAddr>) -> io::Result<(TcpStream, SocketAddr)> {
    race(addresses, |error| error.kind() != io::ErrorKind::ConnectionRefused).await
}

/// Opens and closes a connection to the first of `addresses` that accepts.
///
/// Reports a refusal only if all of them refuse, because a running server may listen on just one.
pub(crate) async fn probe_addresses(addresses: Vec<SocketAddr>) -> io::Result<()> {
    race(addresses, |error| error.kind() == io::ErrorKind::ConnectionRefused).await.map(drop)
}

/// Connects to the first of `addresses` that accepts. If all fail, prefers an error that is not `is_minor`.
async fn race(addresses: Vec<SocketAddr>, is_minor: fn(&io::Error) -> bool) -> io::Result<(TcpStream, SocketAddr)> {
    let connect = |address: SocketAddr| async move {
        let socket = TcpStream::connect(address).await?;
        socket.set_nodelay(true).map(|()| (socket, address))
    };
    let attempts: Vec<_> = addresses.into_iter().map(connect).collect();
    first_success(attempts, ATTEMPT_DELAY).await.map_err(|errors| {
        // `false` sorts first.
        let error = errors.into_iter().min_by_key(is_minor);
        error.unwrap_or_else(|| io::Error::other("the name has no address"))
    })
}

/// Returns the result of the first attempt that succeeds, and cancels the others. If all fail, returns their errors.
///
/// The attempts begin in order: each one after `delay`, or as soon as an earlier one fails.
pub(crate) async fn first_success<T, E>(
    attempts: Vec<impl Future<Output = Result<T, E>>>,
    delay: Duration,
) -> Result<T, Vec<E>> {
    let mut waiting = attempts.into_iter();
    let mut running = FuturesUnordered::new();
    let mut errors = Vec::new();
    loop {
        running.extend(waiting.next());
        let until_next_attempt = if waiting.len() > 0 { delay } else { Duration::MAX };
        match timeout(until_next_attempt, running.next()).await {
            Ok(Some(Ok(success))) => return Ok(success),
            Ok(Some(Err(error))) => errors.push(error),
            // No attempt runs, and none was left to begin.
            Ok(None) => return Err(errors),
            // The delay has passed, so the next attempt joins the running ones.
            Err(_) => {}
        }
    }
}

/// The time between the starts of two attempts. RFC 8305 recommends this value.
pub(crate) const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// The time after which a silent name is looked up again. It is also the initial retransmission timeout of TCP (RFC
/// 6298).
const ROUND_INTERVAL: Duration = Duration::from_secs(1);

/// Limits the wait for a silent host to 5 s, plus the time of the lookups.
const ROUNDS_MAX: u32 = 5;

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    #[tokio::test]
    async fn n13_dead_addresses_of_a_name_are_skipped() {
        let [refusing, silent] = [(); 2].map(|()| TcpSocket::new_v4().unwrap());
        [&refusing, &silent].iter().for_each(|socket| socket.bind(([127, 0, 0, 1], 0).into()).unwrap());
        // Once its backlog is full, the system drops the packets of further connections.
        let silent = silent.listen(0).unwrap();
        let _backlog = TcpStream::connect(silent.local_addr().unwrap()).await.unwrap();
        let working = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addresses = [silent.local_addr(), refusing.local_addr(), working.local_addr()].map(Result::unwrap);
        let connected = timeout(Duration::from_secs(10), connect_to_first(addresses.into())).await;
        assert_eq!(connected.unwrap().unwrap().1, addresses[2]);
    }

    #[tokio::test]
    async fn a_probe_reports_a_refusal_only_if_all_addresses_refuse() {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let refusing = socket.local_addr().unwrap();
        // TCP has no route to a multicast address, so the attempt fails without a packet.
        let unreachable = SocketAddr::from(([224, 0, 0, 1], 1));
        for (addresses, is_refused) in
            [([refusing, refusing], true), ([refusing, unreachable], false), ([unreachable, refusing], false)]
        {
            let error = probe_addresses(addresses.into()).await.unwrap_err();
            assert_eq!(error.kind() == io::ErrorKind::ConnectionRefused, is_refused, "{addresses:?}: {error}");
        }
    }
}
