//! Splits the input of a Redis connection into commands, and each command into its *words*: the name and the arguments.
//! A command is an array of bulk strings, which are preceded by their length, or a line that a person types:
//!
//! ```text
//! *2\r\n $3\r\nGET\r\n $1\r\nk\r\n      an array of two words (without the blanks)
//! GET k\r\n                            the same command as a line
//! ```
//!
//! The input arrives in arbitrary pieces, so the parser remembers how far it got, and parses each part only once. The
//! client may be hostile: memory grows only with received bytes and not with announced lengths (fault N1), and arrays
//! cannot nest.
//!
//! A command that exceeds a limit is *skipped*: its bytes are discarded as they arrive, and only its name is kept. The
//! client gets an error for it, and the connection stays usable.

use std::ops::Range;

use bytes::{Buf as _, Bytes, BytesMut};
use raft_kv::store::{TEXT_BYTES_MAX, TRANSACTION_BYTES_MAX, TRANSACTION_OPERATIONS_MAX};
use raft_net_tcp::internals::AcceptedSocket;
use smallvec::SmallVec;

use super::inline;

/// The parser of one connection. Append received bytes to [`read_buffer`](Self::read_buffer), then call
/// [`next`](Self::next) until it returns `None`.
#[derive(Debug, Default)]
pub(crate) struct RespParser {
    /// The received bytes. They begin with the next command, or with the rest of a skipped one.
    bytes: BytesMut,
    /// The end of the parsed part. It never passes an error, so each later call reports the error again.
    at: usize,
    /// The number of words in the array, once its header is parsed.
    array_len: Option<usize>,
    /// The positions in `bytes` of the array's complete words.
    words: Vec<Range<usize>>,
    /// The command that is being skipped.
    skipping: Option<(SkippedCommand, Rest)>,
}

/// A command that was discarded because of its size.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct SkippedCommand {
    /// The start of its first word.
    pub(super) name: Vec<u8>,
    pub(super) limit: SizeLimit,
}

/// The limit that a skipped command has exceeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum SizeLimit {
    #[error("the line is too long: the limit is 64 KiB, send the command as an array")]
    Line,
    #[error("the command has too many arguments: the limit is 8192, split it")]
    Words,
    #[error("an argument is too large: the limit is 1.5 MiB for a value, and 64 KiB for a key")]
    Word,
    #[error("the command is too large: the limit is 2 MiB, split it")]
    Command,
}

/// The part of a skipped command that is still to come.
#[derive(Clone, Copy, Debug)]
enum Rest {
    /// Everything up to the next line feed.
    Line,
    /// The bytes of the current word with its line end, and then further words. If both are 0, the command has ended.
    Array { bytes: usize, words: usize },
}

/// Input that violates the protocol. The start of the next command is then unknown, so the connection must close.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ProtocolError {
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
    #[error("Protocol error: this port does not speak HTTP")]
    Http,
}

/// How far the parser got with the command at the start of the input.
enum Parsed<T> {
    /// More input is needed.
    Incomplete,
    /// The command exceeds a limit, and `RespParser::skipping` is set.
    TooLarge,
    Complete(T),
}

impl RespParser {
    /// Returns the buffer for received bytes, with room for one read. Frees the memory that a large command has left.
    pub(crate) fn read_buffer(&mut self) -> &mut BytesMut {
        AcceptedSocket::shrink(&mut self.bytes);
        self.words.shrink_to(KEPT_WORDS_MAX);
        self.bytes.reserve(READ_BYTES);
        &mut self.bytes
    }

    pub(super) fn unparsed_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Passes the next complete command to `translate`, and returns the result. `translate` gets the words, at least
    /// one, or else the command that was skipped. Returns `None` if more input is needed.
    pub(crate) fn next<T>(
        &mut self,
        translate: impl Fn(Result<&[&[u8]], &SkippedCommand>) -> T,
    ) -> Result<Option<T>, ProtocolError> {
        let translate_words = |words: SmallVec<&[u8], 4>| {
            // Redis ignores empty commands, and so does this server.
            if words.is_empty() { None } else { Some(translate(Ok(&words))) }
        };
        loop {
            if self.skipping.is_some() {
                return Ok(self.skip()?.map(|command| translate(Err(&command))));
            }

            let is_array = self.bytes.first() == Some(&b'*');
            let command = if is_array {
                match self.parse_array()? {
                    Parsed::Incomplete => return Ok(None),
                    Parsed::TooLarge => None,
                    Parsed::Complete(()) => {
                        translate_words(self.words.drain(..).filter_map(|word| self.bytes.get(word)).collect())
                    }
                }
            } else {
                match self.parse_line()? {
                    Parsed::Incomplete => return Ok(None),
                    Parsed::TooLarge => None,
                    Parsed::Complete(words) => translate_words(words.iter().map(Bytes::as_ref).collect()),
                }
            };

            // Discard the parsed part. The loop continues after an empty command, and to skip one that is too large.
            self.bytes.advance(self.at);
            self.at = 0;
            self.array_len = None;
            if command.is_some() {
                return Ok(command);
            }
        }
    }

    /// Continues to parse an array, and collects its words in `self.words`.
    fn parse_array(&mut self) -> Result<Parsed<()>, ProtocolError> {
        if self.array_len.is_none() {
            let Some((length, end)) = self.parse_length(ProtocolError::ArrayLength)? else {
                return Ok(Parsed::Incomplete);
            };
            // As in Redis, a negative length gives an empty command.
            let length = usize::try_from(length.max(0)).map_err(|_| ProtocolError::ArrayLength)?;
            self.array_len = Some(length);
            self.at = end;
        }

        while let Some(array_len) = self.array_len.filter(|length| *length > self.words.len()) {
            let Some(word) = self.parse_word_header()? else { return Ok(Parsed::Incomplete) };
            // The header is enough to check the limits, so a word that is too large is never stored.
            if let Some(limit) = self.exceeded_limit(array_len, &word) {
                let rest = Rest::Array { bytes: 0, words: array_len - self.words.len() };
                let name = self.words.drain(..).next().and_then(|name| self.bytes.get(name)).unwrap_or_default();
                let name = name.iter().take(NAME_BYTES_MAX).copied().collect();
                self.skipping = Some((SkippedCommand { name, limit }, rest));
                return Ok(Parsed::TooLarge);
            }
            match self.bytes.get(word.end..word.end.saturating_add(2)) {
                Some(b"\r\n") => self.at = word.end.saturating_add(2),
                Some(_) => return Err(ProtocolError::BulkEnd),
                None => return Ok(Parsed::Incomplete),
            }
            self.words.push(word);
        }
        Ok(Parsed::Complete(()))
    }

    /// Parses the line `$length`, and returns the position of the word after it, which may not have arrived yet.
    /// Returns `None` if the line itself is incomplete.
    fn parse_word_header(&self) -> Result<Option<Range<usize>>, ProtocolError> {
        if let Some(got) = self.bytes.get(self.at).filter(|got| **got != b'$') {
            return Err(ProtocolError::NoBulk { got: *got });
        }
        let Some((length, start)) = self.parse_length(ProtocolError::BulkLength)? else { return Ok(None) };
        let length = usize::try_from(length).map_err(|_| ProtocolError::BulkLength)?;
        Ok(Some(start..start.saturating_add(length)))
    }

    /// Returns the limit that the command would exceed with this word.
    fn exceeded_limit(&self, array_len: usize, word: &Range<usize>) -> Option<SizeLimit> {
        if word.len() > WORD_BYTES_MAX {
            Some(SizeLimit::Word)
        } else if word.end > COMMAND_BYTES_MAX {
            Some(SizeLimit::Command)
        } else if array_len > WORDS_MAX && !self.words.is_empty() {
            // This check waits for the name, because a refused `WATCH` must make the next `EXEC` fail (fault C7).
            Some(SizeLimit::Words)
        } else {
            None
        }
    }

    /// Discards the received part of the skipped command. Returns that command after its last byte.
    fn skip(&mut self) -> Result<Option<SkippedCommand>, ProtocolError> {
        while let Some((_, rest)) = self.skipping {
            let (count, next) = match rest {
                Rest::Array { bytes: 0, words: 0 } => break,
                _ if self.bytes.is_empty() => return Ok(None),
                // Between two words: the next header tells how many bytes follow.
                Rest::Array { bytes: 0, words } => {
                    let Some(word) = self.parse_word_header()? else { return Ok(None) };
                    (word.start, Rest::Array { bytes: word.len().saturating_add(2), words: words - 1 })
                }
                // Inside a word, whose bytes may themselves look like line ends or headers.
                Rest::Array { bytes, words } => {
                    let count = bytes.min(self.bytes.len());
                    (count, Rest::Array { bytes: bytes - count, words })
                }
                Rest::Line => match self.bytes.iter().position(|byte| *byte == b'\n') {
                    // An array with nothing left also marks the end of a line.
                    Some(end) => (end + 1, Rest::Array { bytes: 0, words: 0 }),
                    None => (self.bytes.len(), Rest::Line),
                },
            };
            self.bytes.advance(count);
            if let Some((_, rest)) = &mut self.skipping {
                *rest = next;
            }
        }
        Ok(self.skipping.take().map(|(command, _)| command))
    }

    /// Returns the number after the `*` or `$` at `self.at`, and the start of the next line. Returns `None` if the line
    /// is incomplete, and `error` if it is invalid.
    fn parse_length(&self, error: ProtocolError) -> Result<Option<(i64, usize)>, ProtocolError> {
        let rest = self.bytes.get(self.at.saturating_add(1)..).unwrap_or_default();
        let Some(count) = rest.iter().take(LENGTH_BYTES_MAX).position(|byte| *byte == b'\r') else {
            // Without this limit, a line that never ends would be buffered forever.
            return if rest.len() < LENGTH_BYTES_MAX { Ok(None) } else { Err(error) };
        };
        let Some(end) = rest.get(count.saturating_add(1)) else { return Ok(None) };

        let digits = rest.get(..count).unwrap_or_default();
        // Rust's parser accepts a plus sign, but Redis does not.
        if *end != b'\n' || digits.first() == Some(&b'+') {
            return Err(error);
        }
        let number: i64 = std::str::from_utf8(digits).ok().and_then(|digits| digits.parse().ok()).ok_or(error)?;
        // Besides the digits, the line has its first byte and CRLF.
        Ok(Some((number, self.at.saturating_add(count).saturating_add(3))))
    }

    /// Continues to search for the end of a typed line, and then splits it into words.
    fn parse_line(&mut self) -> Result<Parsed<Vec<Bytes>>, ProtocolError> {
        self.at += self.bytes.iter().skip(self.at).take_while(|byte| **byte != b'\n').count();
        if self.at > LINE_BYTES_MAX {
            self.skip_line(SizeLimit::Line);
            return Ok(Parsed::TooLarge);
        }
        // `self.at` is now at the line feed, or past the input if there is none yet.
        let Some(line) = self.bytes.get(..=self.at) else { return Ok(Parsed::Incomplete) };

        // A web page can choose the method of its request, and `DEL /key HTTP/1.1` would be a valid command.
        if is_http_request(line) {
            return Err(ProtocolError::Http);
        }
        let words = inline::words(line).ok_or(ProtocolError::Quotes)?;
        if words.len() > WORDS_MAX {
            self.skip_line(SizeLimit::Words);
            return Ok(Parsed::TooLarge);
        }
        self.at = line.len();
        Ok(Parsed::Complete(words))
    }

    /// Begins to skip the current line. Its first sequence of letters counts as the name of the command.
    fn skip_line(&mut self, limit: SizeLimit) {
        let name = self.bytes.iter().take(LINE_BYTES_MAX).copied().skip_while(|byte| !byte.is_ascii_alphabetic());
        let name = name.take_while(u8::is_ascii_alphabetic).take(NAME_BYTES_MAX).collect();
        self.skipping = Some((SkippedCommand { name, limit }, Rest::Line));
    }
}

/// Whether `line` is the first line of an HTTP request, as a browser sends it.
fn is_http_request(line: &[u8]) -> bool {
    let mut parts = line.split(|byte| *byte == b' ').skip(1);
    matches!((parts.next(), parts.next()), (Some([b'/', ..]), Some(b"HTTP/1.1\r\n")))
}

/// Copies words out of the parser's buffer, for a command that keeps them.
pub(crate) fn copy_words(words: &[&[u8]]) -> Vec<Bytes> {
    words.iter().copied().map(Bytes::copy_from_slice).collect()
}

/// The number of words of an `MSET` with as many pairs as a transaction can have.
const WORDS_MAX: usize = 2 * TRANSACTION_OPERATIONS_MAX + 1;

/// No word needs to be longer than the largest value.
const WORD_BYTES_MAX: usize = TEXT_BYTES_MAX;

/// A skipped command keeps this much of its name, which is more than any known command has.
const NAME_BYTES_MAX: usize = 32;

/// The size of a command: that of the largest transaction, and a margin for the lengths and line ends.
const COMMAND_BYTES_MAX: usize = TRANSACTION_BYTES_MAX + (64 << 10);

/// An idle connection keeps memory for this number of words.
const KEPT_WORDS_MAX: usize = 16;

/// The length of a typed line, as in Redis.
const LINE_BYTES_MAX: usize = 64 << 10;

/// The search for the end of a length stops after this many bytes. An `i64` needs at most 20.
const LENGTH_BYTES_MAX: usize = 24;

/// The room for one read from the socket. Larger reads need fewer system calls, but each connection has this buffer.
pub(super) const READ_BYTES: usize = 16 << 10;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::reply_buffer::ReplyBuffer;
    use super::*;

    /// A skipped command becomes its name and its limit.
    fn copy(words: Result<&[&[u8]], &SkippedCommand>) -> Vec<Bytes> {
        words
            .map_or_else(|skipped| vec![skipped.name.clone().into(), format!("{:?}", skipped.limit).into()], copy_words)
    }

    fn parse<'a>(pieces: impl IntoIterator<Item = &'a [u8]>) -> (Vec<Vec<Bytes>>, Option<ProtocolError>) {
        let mut parser = RespParser::default();
        let mut commands = Vec::new();
        for piece in pieces {
            parser.read_buffer().extend_from_slice(piece);
            loop {
                match parser.next(copy) {
                    Ok(Some(words)) => commands.push(words),
                    Ok(None) => break,
                    Err(error) => {
                        assert_eq!(parser.next(copy), Err(error));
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
        for bytes in ["*x\r\n", "*+1\r\n", "*1 \r\n", "*1\rx", "*99999999999999999999\r\n", "*\r\n"] {
            assert_eq!(error(bytes.as_bytes()), Some(ProtocolError::ArrayLength), "{bytes}");
        }
        for bytes in [
            "*1\r\n$-1\r\n",
            "*1\r\n$x\r\n",
            "*9999\r\n$1\r\na\r\n$1\r\nb\r\n$x\r\n",
            "*1\r\n$1111111111111111111111111",
        ] {
            assert_eq!(error(bytes.as_bytes()), Some(ProtocolError::BulkLength), "{bytes}");
        }
        // A nested array.
        assert_eq!(error(b"*1\r\n*1\r\n$1\r\na\r\n"), Some(ProtocolError::NoBulk { got: b'*' }));
        assert_eq!(error(b"*1\r\n$1\r\nab\r\n"), Some(ProtocolError::BulkEnd));
        assert_eq!(error(b"get 'a\r\n"), Some(ProtocolError::Quotes));
    }

    #[test]
    fn n5_a_command_beyond_a_limit_is_skipped_without_being_stored() {
        let array = |count: usize, bytes: usize| {
            format!(
                "*{}\r\n$3\r\nDEL\r\n{}",
                count + 1,
                format!("${bytes}\r\n{}\r\n", "\n".repeat(bytes)).repeat(count)
            )
        };
        let line = |count: usize, bytes: usize| format!("DEL{}\n", format!(" {}", "x".repeat(bytes)).repeat(count));
        for (largest, too_large, limit) in [
            (array(1, WORD_BYTES_MAX), array(1, WORD_BYTES_MAX + 1), "Word"),
            (array(2, 1 << 20), array(3, 1 << 20), "Command"),
            (array(8192, 1), array(8193, 1), "Words"),
            (line(8192, 1), line(8193, 1), "Words"),
            (line(1, LINE_BYTES_MAX - 4), line(1, LINE_BYTES_MAX - 3), "Line"),
        ] {
            let stream = format!("{largest}{too_large}PING\r\n");
            for piece in [999, stream.len()] {
                let (commands, error) = parse(stream.as_bytes().chunks(piece));
                assert!(error.is_none() && commands[0][1] != limit, "{limit}");
                assert_eq!(commands[1..], [words(&["DEL", limit]), words(&["PING"])]);
            }
        }
        for start in ["*1\r\n$999999999\r\n", "GET "] {
            let mut parser = RespParser::default();
            parser.read_buffer().extend_from_slice(&[start.as_bytes(), &[b'x'; 99_999]].concat());
            assert_eq!((parser.next(copy), parser.unparsed_bytes()), (Ok(None), 0));
        }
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
