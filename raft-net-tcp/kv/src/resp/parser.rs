//! Parses commands from a stream of bytes. A command is an array of bulk strings, or a line that a person types:
//!
//! ```text
//! *2\r\n $3\r\nGET\r\n $1\r\nk\r\n      an array of two words (without the blanks)
//! GET k\r\n                            the same command as a line
//! ```
//!
//! Memory grows only with received bytes and not with announced lengths (fault N1), arrays cannot nest, and a command
//! that arrives in many small reads is parsed only once.

use std::ops::Range;

use bytes::{Buf as _, Bytes, BytesMut};
use raft_kv::{TRANSACTION_BYTES_MAX, VALUE_BYTES_MAX};
use raft_net_tcp::AcceptedSocket;
use smallvec::SmallVec;

use super::inline;

/// Append received bytes to [`read_buffer`](Self::read_buffer), then call [`next`](Self::next) until it returns `None`.
#[derive(Debug, Default)]
pub(crate) struct RespParser {
    /// Begins with the next command.
    bytes: BytesMut,
    /// The end of the parsed part. It never passes an error, so each later call reports the error again.
    at: usize,
    /// The number of words in the array, once its header is parsed.
    array_len: Option<usize>,
    words: Vec<Range<usize>>,
}

/// After an error the start of the next command is unknown, so the connection must close.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ProtocolError {
    #[error("Protocol error: too big inline request")]
    LongLine,
    #[error("Protocol error: unbalanced quotes in request")]
    Quotes,
    #[error("Protocol error: invalid multibulk length")]
    ArrayLength,
    #[error("Protocol error: expected '$', got '{}'", .got.escape_ascii())]
    NoBulk { got: u8 },
    #[error("Protocol error: invalid bulk length")]
    BulkLength,
    #[error("Protocol error: expected CRLF after a bulk string")]
    BulkEnd,
    #[error("Protocol error: the command is too long: at most {COMMAND_BYTES_MAX} bytes, split it")]
    LongCommand,
}

impl RespParser {
    pub(crate) fn read_buffer(&mut self) -> &mut BytesMut {
        AcceptedSocket::shrink(&mut self.bytes);
        self.words.shrink_to(KEPT_WORDS_MAX);
        self.bytes.reserve(READ_BYTES);
        &mut self.bytes
    }

    pub(super) fn unparsed_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Passes the words of the next complete command, at least one, to `translate`.
    pub(crate) fn next<T>(&mut self, translate: impl Fn(&[&[u8]]) -> T) -> Result<Option<T>, ProtocolError> {
        // Redis ignores empty commands, and so does this server.
        let translate = |words: SmallVec<[&[u8]; 4]>| (!words.is_empty()).then(|| translate(&words));
        loop {
            let command = if self.bytes.first() == Some(&b'*') {
                if !self.parse_array()? {
                    return Ok(None);
                }
                translate(self.words.drain(..).filter_map(|word| self.bytes.get(word)).collect())
            } else {
                let Some(words) = self.parse_line()? else { return Ok(None) };
                translate(words.iter().map(Bytes::as_ref).collect())
            };
            self.bytes.advance(self.at);
            (self.at, self.array_len) = (0, None);
            if command.is_some() {
                return Ok(command);
            }
        }
    }

    /// Returns whether the array is complete.
    fn parse_array(&mut self) -> Result<bool, ProtocolError> {
        if self.array_len.is_none() {
            let Some((length, end)) = self.parse_length(ProtocolError::ArrayLength)? else { return Ok(false) };
            let length = usize::try_from(length.max(0)).ok().filter(|length| *length <= WORDS_MAX);
            (self.array_len, self.at) = (Some(length.ok_or(ProtocolError::ArrayLength)?), end);
        }
        while self.array_len != Some(self.words.len()) {
            let Some(word) = self.parse_word()? else { return Ok(false) };
            self.at = word.end.saturating_add(2);
            self.words.push(word);
        }
        Ok(true)
    }

    fn parse_word(&self) -> Result<Option<Range<usize>>, ProtocolError> {
        if let Some(got) = self.bytes.get(self.at).filter(|got| **got != b'$') {
            return Err(ProtocolError::NoBulk { got: *got });
        }
        let Some((length, start)) = self.parse_length(ProtocolError::BulkLength)? else { return Ok(None) };
        let length = usize::try_from(length).ok().filter(|length| *length <= WORD_BYTES_MAX);
        let end = start.saturating_add(length.ok_or(ProtocolError::BulkLength)?);
        match self.bytes.get(end..end.saturating_add(2)) {
            _ if end > COMMAND_BYTES_MAX => Err(ProtocolError::LongCommand),
            Some(b"\r\n") => Ok(Some(start..end)),
            Some(_) => Err(ProtocolError::BulkEnd),
            None => Ok(None),
        }
    }

    /// Returns the number after `*` or `$`, and the start of the next line.
    fn parse_length(&self, error: ProtocolError) -> Result<Option<(i64, usize)>, ProtocolError> {
        let rest = self.bytes.get(self.at.saturating_add(1)..).unwrap_or_default();
        let Some(count) = rest.iter().take(LENGTH_BYTES_MAX).position(|byte| *byte == b'\r') else {
            return if rest.len() < LENGTH_BYTES_MAX { Ok(None) } else { Err(error) };
        };
        let Some(end) = rest.get(count.saturating_add(1)) else { return Ok(None) };
        let digits = rest.get(..count).unwrap_or_default();
        let number = std::str::from_utf8(digits).ok().and_then(|digits| digits.parse().ok());
        let number = number.filter(|_| *end == b'\n' && digits.first() != Some(&b'+')).ok_or(error)?;
        Ok(Some((number, self.at.saturating_add(count).saturating_add(3))))
    }

    fn parse_line(&mut self) -> Result<Option<Vec<Bytes>>, ProtocolError> {
        self.at += self.bytes.iter().skip(self.at).take_while(|byte| **byte != b'\n').count();
        if self.at > LINE_BYTES_MAX {
            return Err(ProtocolError::LongLine);
        }
        let Some(line) = self.bytes.get(..=self.at) else { return Ok(None) };
        let words = inline::words(line).filter(|words| words.len() <= WORDS_MAX).ok_or(ProtocolError::Quotes)?;
        self.at = line.len();
        Ok(Some(words))
    }
}

pub(crate) fn copy_words(words: &[&[u8]]) -> Vec<Bytes> {
    words.iter().copied().map(Bytes::copy_from_slice).collect()
}

pub(super) const WORDS_MAX: usize = 1025;

pub(super) const WORD_BYTES_MAX: usize = VALUE_BYTES_MAX;

/// Bytes per command, including lengths and line ends.
const COMMAND_BYTES_MAX: usize = TRANSACTION_BYTES_MAX + (64 << 10);

/// An idle connection keeps memory for this number of words.
const KEPT_WORDS_MAX: usize = 16;

const LINE_BYTES_MAX: usize = 64 << 10;

const LENGTH_BYTES_MAX: usize = 24;

pub(super) const READ_BYTES: usize = 16 << 10;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::reply_buffer::ReplyBuffer;
    use super::*;

    fn parse<'a>(pieces: impl IntoIterator<Item = &'a [u8]>) -> (Vec<Vec<Bytes>>, Option<ProtocolError>) {
        let (mut parser, mut commands) = (RespParser::default(), Vec::new());
        for piece in pieces {
            parser.read_buffer().extend_from_slice(piece);
            loop {
                match parser.next(copy_words) {
                    Ok(Some(words)) => commands.push(words),
                    Ok(None) => break,
                    Err(error) => {
                        assert_eq!(parser.next(copy_words), Err(error));
                        return (commands, Some(error));
                    }
                }
            }
        }
        (commands, None)
    }

    fn error(bytes: &[u8]) -> Option<ProtocolError> {
        parse([bytes]).1
    }

    fn words(words: &[&str]) -> Vec<Bytes> {
        words.iter().map(|word| Bytes::copy_from_slice(word.as_bytes())).collect()
    }

    #[test]
    fn commands_are_arrays_or_lines() {
        let stream =
            b"*2\r\n$3\r\nGET\r\n$0\r\n\r\n*0\r\n*-1\r\n\r\n  \nPING\r\nset k \"a\\x00\"\n*1\r\n$4\r\nQUIT\r\n*1\r\n";
        let (commands, error) = parse([&stream[..]]);
        assert_eq!(error, None);
        assert_eq!(commands, [words(&["GET", ""]), words(&["PING"]), words(&["set", "k", "a\0"]), words(&["QUIT"])]);
    }

    #[test]
    fn n2_invalid_bytes_are_refused_with_the_reason() {
        for bytes in ["*x\r\n", "*+1\r\n", "*1 \r\n", "*1026\r\n", "*1\rx", "*99999999999999999999\r\n", "*\r\n"] {
            assert_eq!(error(bytes.as_bytes()), Some(ProtocolError::ArrayLength), "{bytes}");
        }
        for bytes in ["*1\r\n$-1\r\n", "*1\r\n$x\r\n", "*1\r\n$1048577\r\n", "*1\r\n$1111111111111111111111111"] {
            assert_eq!(error(bytes.as_bytes()), Some(ProtocolError::BulkLength), "{bytes}");
        }
        // A nested array.
        assert_eq!(error(b"*1\r\n*1\r\n$1\r\na\r\n"), Some(ProtocolError::NoBulk { got: b'*' }));
        assert_eq!(error(b"*1\r\n$1\r\nab\r\n"), Some(ProtocolError::BulkEnd));
        assert_eq!(error(b"get 'a\r\n"), Some(ProtocolError::Quotes));
        assert_eq!(error(&[b'a'; LINE_BYTES_MAX]), None);
        assert_eq!(error(&[b'a'; LINE_BYTES_MAX + 1]), Some(ProtocolError::LongLine));
    }

    #[test]
    fn n5_the_size_of_a_command_is_limited_in_addition_to_that_of_its_words() {
        let word = [b"$1048576\r\n", &[b'x'; WORD_BYTES_MAX][..], b"\r\n"].concat();
        let mut stream = [b"*5\r\n", &word[..], &word].concat();
        assert_eq!(error(&stream), None);
        stream.extend_from_slice(b"$1048576\r\n");
        assert_eq!(error(&stream), Some(ProtocolError::LongCommand));
    }

    fn commands() -> impl Strategy<Value = Vec<Vec<Vec<u8>>>> {
        let word = prop_oneof![
            4 => proptest::collection::vec(any::<u8>(), 0..9),
            1 => proptest::collection::vec(any::<u8>(), 0..9000),
            1 => "[\r\n*$0-9]{0,9}".prop_map(String::into_bytes),
        ];
        proptest::collection::vec(proptest::collection::vec(word, 1..6), 0..6)
    }

    proptest! {
        #[test]
        fn the_division_into_reads_does_not_change_the_commands(
            commands in commands(), cuts in proptest::collection::vec(any::<prop::sample::Index>(), 0..9)
        ) {
            let mut stream = ReplyBuffer::default();
            for words in &commands {
                stream.array(words.len());
                words.iter().for_each(|word| stream.bulk(word));
            }
            let stream = stream.unwritten();
            let mut cuts: Vec<usize> = cuts.iter().map(|cut| cut.index(stream.len() + 1)).collect();
            cuts.extend([0, stream.len()]);
            cuts.sort_unstable();
            let (found, error) = parse(cuts.windows(2).map(|ends| &stream[ends[0]..ends[1]]));
            prop_assert_eq!(error, None);
            prop_assert_eq!(found, commands);
        }

        #[test]
        fn n2_the_division_into_reads_does_not_change_the_error(
            stream in prop_oneof![
                proptest::collection::vec(any::<u8>(), 0..200),
                "([*$]-?[0-9]{0,2}(\r\n)?|[a-c'\" \\\\]{0,4}|\r?\n){0,30}".prop_map(String::into_bytes),
            ],
            piece in 1..20_usize,
        ) {
            prop_assert_eq!(parse(stream.chunks(piece)), parse([&stream[..]]));
        }
    }
}
