//! For the tests and fuzz targets of this repository (feature `internals`). Not an API.

use bytes::Bytes;

pub use crate::native::request::{PollRequest, StoreRequest};
use crate::resp::parser::{RespParser, copy_words};

#[cfg(feature = "etcd")]
pub mod etcd;

/// Parses Redis commands until the first error. Omits those that exceed a limit.
pub fn read_resp<'a>(pieces: impl IntoIterator<Item = &'a [u8]>) -> (Vec<Vec<Bytes>>, Option<String>) {
    let mut parser = RespParser::default();
    let mut commands = Vec::new();
    for piece in pieces {
        parser.read_buffer().extend_from_slice(piece);
        loop {
            match parser.next(|words| words.ok().map(copy_words)) {
                Ok(Some(words)) => commands.extend(words),
                Ok(None) => break,
                Err(error) => return (commands, Some(error.to_string())),
            }
        }
    }
    (commands, None)
}
