//! Encodes the replies of a Redis connection, and keeps them until the socket accepts them. The first byte of a reply
//! gives its type, such as `+` for a status, `-` for an error, and `$` for a string with a length.
//!
//! A connection uses version 2 of Redis's protocol until the client asks for version 3 with `HELLO 3`. They differ in
//! how they encode missing values, maps and sets.

use std::pin::Pin;
use std::task::{Context, Poll};

use raft_net_tcp::internals::AcceptedSocket;
use tokio::io::AsyncWrite as _;

use super::connection::ConnectionClosed;

/// Encoded replies, in the order of their commands.
#[derive(Debug, Default)]
pub(super) struct ReplyBuffer {
    bytes: Vec<u8>,
    /// The number of bytes at the start of `bytes` that the socket has accepted.
    written: usize,
    pub(super) is_version_3: bool,
}

impl ReplyBuffer {
    /// Appends a status, such as `+OK`. The text must have no line break.
    pub(super) fn simple(&mut self, text: &str) {
        self.line(b'+', text);
    }

    /// Appends an error: `-ERR message`. Line breaks become blanks, because they would end the reply.
    pub(super) fn error(&mut self, text: &str) {
        self.line(b'-', &text.replace(['\r', '\n'], " "));
    }

    pub(super) fn integer(&mut self, number: impl itoa::Integer) {
        self.number(b':', number);
    }

    /// Appends a string that is preceded by its length, and so may contain any bytes.
    pub(super) fn bulk(&mut self, bytes: &[u8]) {
        self.number(b'$', bytes.len());
        self.bytes.extend_from_slice(bytes);
        self.bytes.extend_from_slice(b"\r\n");
    }

    pub(super) fn bulk_or_null(&mut self, bytes: Option<&[u8]>) {
        match bytes {
            Some(bytes) => self.bulk(bytes),
            None => self.null(),
        }
    }

    pub(super) fn null(&mut self) {
        self.bytes.extend_from_slice(if self.is_version_3 { b"_\r\n" } else { b"$-1\r\n" });
    }

    /// Appends the null that stands for a missing array.
    pub(super) fn null_array(&mut self) {
        self.bytes.extend_from_slice(if self.is_version_3 { b"_\r\n" } else { b"*-1\r\n" });
    }

    /// Appends the header of an array. The caller appends `len` replies.
    pub(super) fn array(&mut self, len: usize) {
        self.number(b'*', len);
    }

    /// Appends the header of a map, which is a flat array in version 2. The caller appends `len` names, each followed
    /// by its value.
    pub(super) fn map(&mut self, len: usize) {
        if self.is_version_3 { self.number(b'%', len) } else { self.array(len.saturating_mul(2)) }
    }

    /// Appends the header of a set, which is an array in version 2. The caller appends `len` replies.
    pub(super) fn set(&mut self, len: usize) {
        self.number(if self.is_version_3 { b'~' } else { b'*' }, len);
    }

    /// Appends the unwritten replies of `other`. Keeps the larger allocation, so that a large reply is not in memory
    /// twice (fault P8).
    pub(super) fn append(&mut self, mut other: Self) {
        if other.bytes.capacity() <= self.bytes.capacity() {
            return self.bytes.extend_from_slice(other.unwritten());
        }

        // Put our own replies in front of those of `other`, and take over its buffer.
        other.bytes.reserve_exact(self.unwritten().len());
        other.bytes.splice(..other.written, self.unwritten().iter().copied());
        self.bytes = other.bytes;
        self.written = 0;
    }

    fn number(&mut self, kind: u8, number: impl itoa::Integer) {
        self.line(kind, itoa::Buffer::new().format(number));
    }

    fn line(&mut self, kind: u8, text: &str) {
        self.bytes.push(kind);
        self.bytes.extend_from_slice(text.as_bytes());
        self.bytes.extend_from_slice(b"\r\n");
    }

    /// Returns the bytes that the socket has not accepted yet.
    pub(super) fn unwritten(&self) -> &[u8] {
        self.bytes.get(self.written..).unwrap_or_default()
    }

    /// Writes what the socket accepts. Returns [`Poll::Pending`] if it accepts nothing, or if there is nothing to
    /// write.
    pub(super) fn poll_write_to(
        &mut self,
        socket: &mut AcceptedSocket,
        context: &mut Context<'_>,
    ) -> Poll<Result<(), ConnectionClosed>> {
        let before = self.unwritten().len();
        while !self.unwritten().is_empty() {
            match Pin::new(&mut *socket).poll_write(context, self.unwritten()) {
                Poll::Ready(Ok(count)) if count > 0 => self.written = self.written.saturating_add(count),
                // An error, or a write of 0 bytes: the socket will accept no more.
                Poll::Ready(_) => return Poll::Ready(Err(ConnectionClosed)),
                Poll::Pending => break,
            }
        }
        // The TLS layer may still buffer the end of the last reply, even if this call has written nothing.
        if let Poll::Ready(Err(_)) = Pin::new(socket).poll_flush(context) {
            return Poll::Ready(Err(ConnectionClosed));
        }

        let has_written = self.unwritten().len() < before;
        self.release_written();
        if has_written { Poll::Ready(Ok(())) } else { Poll::Pending }
    }

    /// Frees the memory of the written bytes. The memory budget of the clients counts only the unwritten ones, so these
    /// must not keep a much larger allocation.
    fn release_written(&mut self) {
        if self.unwritten().is_empty() {
            self.bytes.clear();
            self.bytes.shrink_to(AcceptedSocket::IDLE_CAPACITY_MAX);
            self.written = 0;
        } else if self.written > self.unwritten().len() {
            // The rest is copied only once it is the smaller half, so all copies together take linear time.
            self.bytes = self.unwritten().to_vec();
            self.written = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn p8_a_large_reply_is_not_copied_and_its_rest_does_not_keep_its_memory() {
        let mut large = ReplyBuffer::default();
        large.bulk(&[7; 1000]);
        let address = large.bytes.as_ptr();
        let mut replies = ReplyBuffer::default();
        replies.array(1);
        replies.append(large);
        assert!(replies.unwritten().starts_with(b"*1\r\n$1000\r\n") && replies.bytes.as_ptr() == address);
        replies.written = replies.bytes.len() - 2;
        replies.release_written();
        assert!(replies.unwritten() == b"\r\n" && replies.bytes.capacity() < 100);
    }
}
