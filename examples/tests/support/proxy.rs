//! A load balancer, or a slow link, in front of ports on this machine.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, mpsc};
use std::thread::{sleep, spawn};
use std::time::{Duration, Instant};

/// Forwards connections without loss. By default, it has no delay and no limit.
#[derive(Clone, Default)]
pub struct Proxy {
    round_trip: Duration,
    connect_time: Duration,
    kbit_per_second: Arc<AtomicUsize>,
    bytes: Arc<AtomicUsize>,
}

impl Proxy {
    pub fn with_round_trip(round_trip: Duration) -> Self {
        Self { round_trip, ..Self::default() }
    }

    /// Like a sidecar, it accepts a connection at once, but needs a round trip to reach the other side.
    pub fn like_a_tunnel(self) -> Self {
        Self { connect_time: self.round_trip, ..self }
    }

    /// Forwards each new connection to the next of these ports. Returns its own address, whose host is in no certificate.
    pub fn forward(&self, ports: impl IntoIterator<Item = u16>) -> String {
        let listener = TcpListener::bind("127.0.0.2:0").unwrap();
        let ports = Vec::from_iter(ports);
        let address = listener.local_addr().unwrap().to_string();
        let proxy = self.clone();
        spawn(move || {
            for (near, &port) in listener.incoming().flatten().zip(ports.iter().cycle()) {
                let proxy = proxy.clone();
                spawn(move || {
                    sleep(proxy.connect_time);
                    let Ok(far) = TcpStream::connect(("127.0.0.1", port)) else { return };
                    proxy.copy(near.try_clone().unwrap(), far.try_clone().unwrap());
                    proxy.copy(far, near);
                });
            }
        });
        address
    }

    /// Applies to each direction of each connection, also if it is already open.
    pub fn set_kbit_per_second(&self, limit: usize) {
        self.kbit_per_second.store(limit, Relaxed);
    }

    /// The number of bytes that were forwarded, in both directions.
    pub fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }

    fn copy(&self, mut source: TcpStream, mut sink: TcpStream) {
        let proxy = self.clone();
        let (sender, in_flight) = mpsc::channel::<(Instant, Vec<u8>)>();
        drop(sink.set_nodelay(true));
        spawn(move || {
            let mut buffer = vec![0; 1 << 16];
            loop {
                let limit = proxy.kbit_per_second.load(Relaxed);
                // Each piece needs 8 ms, so the bytes arrive steadily.
                let piece = if limit == 0 { buffer.len() } else { buffer.len().min(limit) };
                let Ok(count @ 1..) = source.read(&mut buffer[..piece]) else { break };
                sleep(Duration::from_micros((count * 8000).checked_div(limit).unwrap_or(0) as u64));
                proxy.bytes.fetch_add(count, Relaxed);
                if sender.send((Instant::now() + proxy.round_trip / 2, buffer[..count].to_vec())).is_err() {
                    break;
                }
            }
        });
        spawn(move || {
            for (due, bytes) in in_flight {
                sleep(due.saturating_duration_since(Instant::now()));
                if sink.write_all(&bytes).is_err() {
                    break;
                }
            }
            drop(sink.shutdown(Shutdown::Write));
        });
    }
}
