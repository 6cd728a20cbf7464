//! The part of HTTP/2 that unary gRPC calls need.
//!
//! A request must fit into one frame of 16 KiB, and a response into the initial window of its stream, which is 64 KiB.
//! So only the windows of the connection need flow control.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context as _, Result, bail, ensure};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::frame::{
    ACK, CONNECTION, DATA, END_HEADERS, END_STREAM, Frame, GOAWAY, HEADERS, PING, RST_STREAM, SETTINGS, WINDOW_UPDATE,
};
use crate::workload::Workload;

/// A connection that starts a new call whenever one has ended.
pub(crate) struct Connection {
    workload: Arc<Workload>,
    /// An index into the requests of the workload.
    next_request: usize,
    next_stream: u32,
    /// The bytes of the response that each open call has received, by its stream id.
    open_calls: BTreeMap<u32, usize>,
    successful_calls: u64,
    /// The bytes of data that we may still send.
    send_window: usize,
    /// The bytes of data that the server may still send.
    receive_window: usize,
    output: Vec<u8>,
}

impl Connection {
    pub(crate) fn new(workload: Arc<Workload>, first_request: usize) -> Self {
        let mut output = PREFACE.to_vec();
        Frame { kind: SETTINGS, flags: 0, stream: CONNECTION, payload: &[] }.encode(&mut output);
        Self {
            workload,
            next_request: first_request,
            next_stream: FIRST_STREAM,
            open_calls: BTreeMap::new(),
            successful_calls: 0,
            send_window: INITIAL_WINDOW_BYTES,
            receive_window: INITIAL_WINDOW_BYTES,
            output,
        }
    }

    /// Keeps `concurrent_calls` open until `end`, and waits for the last responses. Returns the number of calls.
    pub(crate) async fn run(mut self, port: u16, concurrent_calls: usize, end: Instant) -> Result<u64> {
        let mut socket = TcpStream::connect(("127.0.0.1", port)).await?;
        socket.set_nodelay(true)?;
        let mut input = Vec::with_capacity(INPUT_BYTES);
        loop {
            if Instant::now() < end {
                self.start_calls(concurrent_calls)?;
            } else if self.open_calls.is_empty() {
                return Ok(self.successful_calls);
            }
            self.refill_receive_window();
            socket.write_all(&self.output).await?;
            self.output.clear();

            let read_bytes = socket.read_buf(&mut input).await?;
            ensure!(read_bytes > 0, "the server has closed the connection");
            let mut unread = input.as_slice();
            while let Some((frame, rest)) = Frame::decode(unread) {
                self.receive(frame)?;
                unread = rest;
            }
            input.drain(..input.len() - unread.len());
        }
    }

    fn start_calls(&mut self, concurrent_calls: usize) -> Result<()> {
        while self.open_calls.len() < concurrent_calls {
            let request = self.workload.requests.get(self.next_request).context("there is no such request")?;
            if request.len() > self.send_window {
                break;
            }
            let stream = self.next_stream;
            let headers = if stream == FIRST_STREAM { &first_headers(self.workload.path) } else { INDEXED_HEADERS };
            Frame { kind: HEADERS, flags: END_HEADERS, stream, payload: headers }.encode(&mut self.output);
            Frame { kind: DATA, flags: END_STREAM, stream, payload: request }.encode(&mut self.output);
            self.open_calls.insert(stream, 0);
            self.send_window -= request.len();
            self.next_request = (self.next_request + 1) % self.workload.requests.len();
            // The streams of a client have odd ids.
            self.next_stream += 2;
        }
        Ok(())
    }

    fn refill_receive_window(&mut self) {
        if self.receive_window < REFILL_BYTES {
            let payload = &(REFILL_BYTES as u32).to_be_bytes();
            Frame { kind: WINDOW_UPDATE, flags: 0, stream: CONNECTION, payload }.encode(&mut self.output);
            self.receive_window += REFILL_BYTES;
        }
    }

    fn receive(&mut self, frame: Frame) -> Result<()> {
        match frame.kind {
            DATA => {
                let bytes = frame.payload.len();
                *self.open_calls.get_mut(&frame.stream).context("the server has sent data for no call")? += bytes;
                self.receive_window = self.receive_window.saturating_sub(bytes);
            }
            HEADERS if frame.flags & END_STREAM != 0 => self.finish_call(frame.stream)?,
            WINDOW_UPDATE if frame.stream == CONNECTION => {
                self.send_window += u32::from_be_bytes(frame.payload.try_into()?) as usize;
            }
            SETTINGS if frame.flags & ACK == 0 => Frame { flags: ACK, payload: &[], ..frame }.encode(&mut self.output),
            PING if frame.flags & ACK == 0 => Frame { flags: ACK, ..frame }.encode(&mut self.output),
            // A server may also reset a stream after a complete response (RFC 9113, §8.1).
            RST_STREAM if self.open_calls.contains_key(&frame.stream) => bail!("the server has reset a call"),
            GOAWAY => bail!("the server has sent GOAWAY: {}", frame.payload.escape_ascii()),
            _ => {}
        }
        Ok(())
    }

    /// Counts a call, or fails if the call has failed. Both servers send a message only if a unary call succeeds, so
    /// the status in the trailers need not be decompressed.
    fn finish_call(&mut self, stream: u32) -> Result<()> {
        let response_bytes = self.open_calls.remove(&stream).context("the server has sent trailers for no call")?;
        ensure!(response_bytes > 0, "the server has answered a call with an error");
        ensure!(response_bytes >= self.workload.response_bytes_min, "a response lacks values: run `load fill` first");
        self.successful_calls += 1;
        Ok(())
    }
}

/// Encodes `:method`, `:scheme`, `:path`, `:authority`, `content-type` and `te`. The server adds the last four to its
/// dynamic table (RFC 7541, §6.2.1).
fn first_headers(path: &str) -> Vec<u8> {
    let after_path = b"\x41\x09localhost\x5f\x10application/grpc\x40\x02te\x08trailers";
    [b"\x83\x86\x44".as_slice(), &[path.len() as u8], path.as_bytes(), after_path].concat()
}

/// The same headers as [`first_headers`], as indexes into the tables (RFC 7541, §6.1).
const INDEXED_HEADERS: &[u8] = b"\x83\x86\xc1\xc0\xbf\xbe";
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FIRST_STREAM: u32 = 1;
/// RFC 9113, §6.9.2.
const INITIAL_WINDOW_BYTES: usize = 65_535;
/// Far more than the responses of all open calls, so that the server never waits for the window.
const REFILL_BYTES: usize = 4 << 20;
/// One read can take two responses of the largest size.
const INPUT_BYTES: usize = 128 << 10;
