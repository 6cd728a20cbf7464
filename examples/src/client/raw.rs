//! `--raw`: keys and values are plain bytes, as for Redis and etcd clients.
//!
//! The position of an argument shows whether it is a key or a value. Each of those becomes a bytes literal, so the
//! parser of the prompt also reads these commands.

use std::borrow::Cow;
use std::ffi::OsString;
use std::io::Read;

use raft_kv::literal::Literal;
use raft_kv::store::{Key, KeyEvent, TEXT_BYTES_MAX, Value};

use super::command::{ClientCommand, NAMES, UsageError};
use super::shell::{check_boundaries, text};
use crate::common::block_text;

/// Parses a command. A `put` without a value reads it from `input`.
pub(super) fn parse(words: &[OsString], input: impl Read) -> Result<Option<ClientCommand>, UsageError> {
    let [name, arguments @ ..] = words else { return Ok(None) };
    let name = name.to_string_lossy();
    if !NAMES.contains(&&*name) {
        return Err(UsageError::Syntax("unknown command. With --raw, each word is an argument of its own".into()));
    }

    let arguments: Vec<&[u8]> = arguments.iter().map(|argument| argument.as_encoded_bytes()).collect();
    let (literals, options) = match (&*name, &arguments[..]) {
        ("txn" | "role", _) => return Err(needs_literals(&name)),
        // Either guess could store something that the script has not meant.
        ("put", [_, word, ..]) if is_option_of_put(word) && word.contains(&b'=') => {
            let problem = "the value looks like an option: pass it on standard input, or write the option without =";
            return Err(UsageError::Syntax(problem.into()));
        }
        ("put", [key, options @ ..]) if options.first().is_none_or(|word| is_option_of_put(word)) => {
            let mut command = parse_literals(&name, vec![literal(key), literal(b"")], options)?;
            // The input bypasses the parser, because escaping and parsing a large value takes longer than storing it.
            if let Some(ClientCommand::Put(_, value, _)) = &mut command {
                *value = Literal::Bytes(read_value(input)?);
            }
            return Ok(command);
        }
        ("scan" | "watch" | "history", [key, options @ ..]) if !key.starts_with(b"--") => (vec![literal(key)], options),
        // The empty prefix leaves out the keys that are not bytes.
        ("scan", options) => (vec![literal(b"")], options),
        ("watch", options) => (vec![literal(b""), "--prefix".into()], options),
        (name, all) => {
            let (data, options) = all.split_at(data_arguments(name).min(all.len()));
            (data.iter().copied().map(literal).collect(), options)
        }
    };
    parse_literals(&name, literals, options)
}

/// Parses a command whose leading keys and values are already written as literals.
fn parse_literals(name: &str, literals: Vec<String>, options: &[&[u8]]) -> Result<Option<ClientCommand>, UsageError> {
    let words = [vec![name.into()], literals, with_literal_bounds(options)?].concat();
    check_boundaries(&words).map_err(|problem| UsageError::Syntax(problem.into()))?;
    ClientCommand::parse_words(&words)
}

/// The number of keys and values that must follow the name of this command. They may look like options.
pub(super) fn data_arguments(name: &str) -> usize {
    match name {
        "get" | "del" | "lock" => 1,
        "put" => 2,
        "cas" => 3,
        _ => 0,
    }
}

/// The bytes that a Redis client reads. A value without any, such as a list, appears as its Python literal.
pub(super) fn value_bytes(value: &Value) -> Cow<'_, [u8]> {
    Value::text(&value.0).unwrap_or_else(|| block_text::literal(&value.0).into_bytes().into())
}

/// A line with the key, and a line with the value.
pub(super) fn pair_lines(key: &Key, value: &[u8]) -> Vec<u8> {
    let key = match key.to_literal() {
        Some(Literal::Bytes(bytes)) => bytes,
        _ => key.to_string().into_bytes(),
    };
    [&key[..], b"\n", value, b"\n"].concat()
}

/// A line with `put` or `del`, and then the pair. A deleted key has an empty value.
pub(super) fn event_lines(event: &KeyEvent) -> Vec<u8> {
    match &event.new {
        Some(record) => [b"put\n".to_vec(), pair_lines(&event.key, &value_bytes(&record.value))].concat(),
        None => [b"del\n".to_vec(), pair_lines(&event.key, b"")].concat(),
    }
}

/// Converts the keys of `--start` and `--end` to literals, and keeps all other words.
fn with_literal_bounds(options: &[&[u8]]) -> Result<Vec<String>, UsageError> {
    let mut converted = Vec::new();
    let mut words = options.iter().copied();
    while let Some(word) = words.next() {
        match split_option(word) {
            (name @ (b"--start" | b"--end"), key) => {
                converted.push(text(name)?);
                converted.extend(key.or_else(|| words.next()).map(literal));
            }
            (b"--details", _) => return Err(needs_literals("--details")),
            // The rest is the program of `lock`.
            (b"--", None) => {
                return converted.into_iter().map(Ok).chain([word].into_iter().chain(words).map(text)).collect();
            }
            _ => converted.push(text(word)?),
        }
    }
    Ok(converted)
}

fn is_option_of_put(word: &[u8]) -> bool {
    matches!(split_option(word), (b"--ttl" | b"--lease", _))
}

/// Splits `--name=value`.
fn split_option(word: &[u8]) -> (&[u8], Option<&[u8]>) {
    let mut parts = word.splitn(2, |byte| *byte == b'=');
    (parts.next().unwrap_or(word), parts.next())
}

/// Reads at most one byte more than a value may have, so that an endless input is refused as too large.
fn read_value(input: impl Read) -> Result<Vec<u8>, UsageError> {
    let mut value = Vec::new();
    match input.take(TEXT_BYTES_MAX as u64 + 1).read_to_end(&mut value) {
        Ok(..=TEXT_BYTES_MAX) => Ok(value),
        Ok(_) => Err(UsageError::Syntax(format!("the input is too large: a value has at most {TEXT_BYTES_MAX} bytes"))),
        Err(error) => Err(UsageError::Syntax(format!("cannot read the value from standard input: {error}"))),
    }
}

fn literal(bytes: &[u8]) -> String {
    Literal::Bytes(bytes.into()).to_string()
}

fn needs_literals(word: &str) -> UsageError {
    UsageError::Syntax(format!("{word} does not work with --raw: leave that out, and write the keys as in b'key'"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_raw(line: &str, input: impl Read) -> Result<Option<ClientCommand>, UsageError> {
        parse(&line.split(' ').map(OsString::from).collect::<Vec<_>>(), input)
    }

    #[test]
    fn each_key_and_value_is_the_bytes_of_its_argument() {
        for (raw, with_literals) in [
            ("get 1 --at 2", "get b'1' --at 2"),
            ("put 'a' --end", r#"put b"'a'" b'--end'"#),
            ("put a", "put b'a' b'input'"),
            ("put a --ttl 5", "put b'a' b'input' --ttl 5"),
            ("cas a  -", "cas b'a' b'' b'-'"),
            ("del --prefix", "del b'--prefix'"),
            ("scan 7 7", "scan b'7' 7"),
            ("scan --start a --end=b=c", "scan b'' --start b'a' --end b'b=c'"),
            ("watch --limit 1", "watch b'' --prefix --limit 1"),
            ("lock 'a' -- sh -c --end=1", r#"lock "'a'" -- --end=1"#),
            ("lease grant 5", "lease grant 5"),
        ] {
            assert_eq!(parse_raw(raw, &b"input"[..]).unwrap(), ClientCommand::parse(with_literals).unwrap(), "{raw}");
        }
        for wrong in
            ["get", "get'a'", "put a b c", "put a --ttl=5", "cas a b", "get a --details", "txn get 1", "del a --end"]
        {
            assert!(parse_raw(wrong, std::io::empty()).is_err(), "{wrong}");
        }
    }

    #[test]
    fn the_input_may_be_as_large_as_a_value() {
        parse_raw("put a", std::io::repeat(0xff).take(TEXT_BYTES_MAX as u64)).unwrap();
        assert!(parse_raw("put a", std::io::repeat(0xff)).is_err());
    }
}
