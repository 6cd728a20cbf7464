//! Splits an inline command into its words, with the quoting rules of Redis. An *inline command* is a line that a
//! person types, for instance with `telnet`. Client libraries send arrays instead. `parser.rs` finds the end of the
//! line.

use bytes::Bytes;

/// Splits a line at white space outside of quotes. Returns `None` if a closing quote is missing or not followed by
/// white space.
///
/// Double quotes support the escapes `\n \r \t \b \a` and `\xHH`; a backslash before any other byte is dropped. Single
/// quotes support only `\'`. Without quotes, there are no escapes.
pub(super) fn words(line: &[u8]) -> Option<Vec<Bytes>> {
    let mut words = Vec::new();
    let mut rest = line.trim_ascii_start();
    while !rest.is_empty() {
        let (word, tail) = word(rest)?;
        words.push(word);
        rest = tail.trim_ascii_start();
    }
    Some(words)
}

/// Returns the word at the start of `line`, and the rest of the line.
fn word(line: &[u8]) -> Option<(Bytes, &[u8])> {
    let mut word = Vec::new();
    let mut rest = line;
    loop {
        let next = rest.split_off_first();
        match next.filter(|byte| !byte.is_ascii_whitespace()) {
            None => return Some((word.into(), rest)),
            // A quote may begin in the middle of a word, but the closing one must end the word.
            Some(quote @ (b'"' | b'\'')) => {
                rest = quoted(*quote, rest, &mut word)?;
                let ends_word = rest.first().is_none_or(u8::is_ascii_whitespace);
                return if ends_word { Some((word.into(), rest)) } else { None };
            }
            Some(byte) => word.push(*byte),
        }
    }
}

/// Appends the bytes before the closing `quote` to `word`, and returns those after it. Returns `None` if that quote is
/// missing.
fn quoted<'a>(quote: u8, mut rest: &'a [u8], word: &mut Vec<u8>) -> Option<&'a [u8]> {
    loop {
        let (byte, tail) = match (quote, rest) {
            (_, []) => return None,
            (_, [byte, tail @ ..]) if *byte == quote => return Some(tail),
            (b'"', [b'\\', b'x', high, low, tail @ ..]) if high.is_ascii_hexdigit() && low.is_ascii_hexdigit() => {
                (hex_digit(*high)? << 4 | hex_digit(*low)?, tail)
            }
            (b'"', [b'\\', b'n', tail @ ..]) => (b'\n', tail),
            (b'"', [b'\\', b'r', tail @ ..]) => (b'\r', tail),
            (b'"', [b'\\', b't', tail @ ..]) => (b'\t', tail),
            // Backspace and bell, for which Rust has no escapes.
            (b'"', [b'\\', b'b', tail @ ..]) => (8, tail),
            (b'"', [b'\\', b'a', tail @ ..]) => (7, tail),
            (b'"', [b'\\', byte, tail @ ..]) => (*byte, tail),
            (b'\'', [b'\\', b'\'', tail @ ..]) => (b'\'', tail),
            (_, [byte, tail @ ..]) => (*byte, tail),
        };
        word.push(byte);
        rest = tail;
    }
}

fn hex_digit(byte: u8) -> Option<u8> {
    u8::try_from(char::from(byte).to_digit(16)?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_and_escapes_work_as_in_redis() {
        for (line, expected) in [
            ("", Some(vec![])),
            (" \t\r", Some(vec![])),
            ("get  k\r", Some(vec!["get", "k"])),
            (r#"set k "a b" 'c d'"#, Some(vec!["set", "k", "a b", "c d"])),
            (r#""\n\x41\q\"" '\n\''"#, Some(vec!["\nAq\"", "\\n'"])),
            (r#""\x4" "" ''"#, Some(vec!["x4", "", ""])),
            (r#"a"b c""#, Some(vec!["ab c"])),
            (r#""a"b"#, None),
            (r#""a"#, None),
            ("'a", None),
            (r#""a\"#, None),
        ] {
            let expected = expected.map(|words| words.into_iter().map(Bytes::from).collect());
            assert_eq!(words(line.as_bytes()), expected, "{line}");
        }
    }
}
