//! A TCP proxy with limited bandwidth.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// Forwards connections without loss. The limit applies to each direction of each connection. At first there is none.
#[derive(Clone, Default)]
pub struct NarrowLink {
    kbit_per_second: Arc<AtomicU64>,
    bytes: Arc<AtomicU64>,
}

impl NarrowLink {
    /// Returns a port whose connections cross this link and end at `target`.
    pub fn forward_to(&self, target: u16) -> u16 {
        let (listener, link) = (TcpListener::bind("127.0.0.1:0").unwrap(), self.clone());
        let port = listener.local_addr().unwrap().port();
        std::thread::spawn(move || {
            for near in listener.incoming().flatten() {
                let Ok(far) = TcpStream::connect(("127.0.0.1", target)) else { continue };
                for (source, sink) in [(near.try_clone().unwrap(), far.try_clone().unwrap()), (far, near)] {
                    let link = link.clone();
                    std::thread::spawn(move || link.copy(&source, &sink));
                }
            }
        });
        port
    }

    /// Also applies to open connections.
    pub fn set_kbit_per_second(&self, limit: u64) {
        self.kbit_per_second.store(limit, Relaxed);
    }

    /// The number of bytes that have crossed the link, in both directions.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Relaxed)
    }

    fn copy(&self, mut source: &TcpStream, mut sink: &TcpStream) {
        let _ = sink.set_nodelay(true);
        let (mut buffer, mut free_at) = (vec![0; 1 << 16], Instant::now());
        loop {
            let limit = self.kbit_per_second.load(Relaxed);
            // Each piece needs 8 ms, so the bytes arrive steadily.
            let piece = if limit == 0 { buffer.len() } else { buffer.len().min(limit as usize) };
            let Ok(count @ 1..) = source.read(&mut buffer[..piece]) else { break };
            let time = Duration::from_micros((count as u64 * 8000).checked_div(limit).unwrap_or(0));
            free_at = free_at.max(Instant::now()) + time;
            std::thread::sleep(free_at.saturating_duration_since(Instant::now()));
            self.bytes.fetch_add(count as u64, Relaxed);
            if sink.write_all(&buffer[..count]).is_err() {
                break;
            }
        }
        let _ = sink.shutdown(Shutdown::Both);
    }
}
