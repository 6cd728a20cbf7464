//! A load balancer, or a slow link, in front of ports on this machine.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::{sleep, spawn};
use std::time::{Duration, Instant};

#[derive(Clone, Default)]
pub struct Proxy {
    /// In each direction of each connection.
    pub time_per_byte: Duration,
    pub round_trip: Duration,
    /// The sum of both directions.
    pub bytes: Arc<AtomicUsize>,
}

impl Proxy {
    /// Forwards each new connection to the next of these ports. Returns its own address, whose host is in no certificate.
    pub fn forward(&self, ports: impl IntoIterator<Item = u16>) -> String {
        let (listener, ports) = (TcpListener::bind("127.0.0.2:0").unwrap(), Vec::from_iter(ports));
        let (address, proxy) = (listener.local_addr().unwrap().to_string(), self.clone());
        spawn(move || {
            for (near, port) in listener.incoming().flatten().zip(ports.iter().cycle()) {
                let Ok(far) = TcpStream::connect(("127.0.0.1", *port)) else { continue };
                proxy.copy(near.try_clone().unwrap(), far.try_clone().unwrap());
                proxy.copy(far, near);
            }
        });
        address
    }

    fn copy(&self, mut source: TcpStream, mut sink: TcpStream) {
        let (proxy, (sender, in_flight)) = (self.clone(), mpsc::channel::<(Instant, Vec<u8>)>());
        sink.set_nodelay(true).unwrap();
        spawn(move || {
            let mut buffer = vec![0; 16 << 10];
            while let Ok(count @ 1..) = source.read(&mut buffer) {
                proxy.bytes.fetch_add(count, Ordering::Relaxed);
                sleep(proxy.time_per_byte * count as u32);
                drop(sender.send((Instant::now() + proxy.round_trip / 2, buffer[..count].to_vec())));
            }
        });
        spawn(move || {
            for (due, bytes) in in_flight {
                sleep(due.saturating_duration_since(Instant::now()));
                drop(sink.write_all(&bytes));
            }
            drop(sink.shutdown(Shutdown::Write));
        });
    }
}
