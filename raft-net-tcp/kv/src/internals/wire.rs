//! The wire formats, for the tests and fuzz targets of this repository (feature `internals`).

use bytes::Bytes;

pub use crate::native::request::{PollRequest, StoreRequest};
use crate::resp::parser::{RespParser, copy_words};

/// Feeds `pieces` to the parser of the Redis protocol, as if each were one read from a socket.
///
/// Returns the words of each command, and the error that has ended the input, if any. Omits the commands that exceed a
/// limit.
pub fn read_resp<'a>(pieces: impl IntoIterator<Item = &'a [u8]>) -> (Vec<Vec<Bytes>>, Option<String>) {
    let mut parser = RespParser::default();
    let mut commands = Vec::new();
    for piece in pieces {
        parser.read_buffer().extend_from_slice(piece);
        loop {
            match parser.next(|words| words.ok().map(copy_words)) {
                Ok(Some(words)) => commands.extend(words),
                // The next command needs more input.
                Ok(None) => break,
                Err(error) => return (commands, Some(error.to_string())),
            }
        }
    }
    (commands, None)
}
