//! `chain export FILE`: prints the keys of a backup, as JSON or as a script that undoes their deletion.

use std::fmt::Arguments;
use std::io::{self, Write};
use std::path::Path;

use raft_kv::literal::Literal;
use raft_kv::store::{KeyRange, KeyRecord, Lifetime, Operation};
use serde::Serialize;

use super::{ChainError, backup, buffered_stdout, print_note};
use crate::client::command::{ClientCommand, prefix_range};
use crate::client::execute::{MetaFields, TWINS};
use crate::common::block_text::{display_literal, literal};
use crate::common::terminal::check_output;

/// One line of the JSON output.
#[derive(Serialize)]
struct KeyLine<'a> {
    key: Arguments<'a>,
    value: Arguments<'a>,
    #[serde(flatten)]
    meta: MetaFields,
}

/// Prints the keys in this range. Prints nothing unless the whole file is intact.
pub(super) fn run(path: &Path, keys: KeyRange, as_script: bool) -> Result<(), ChainError> {
    let store = backup::load(path)?;
    let mut out = buffered_stdout();
    let mut exported = 0_u64;
    let mut temporary = 0_u64;
    let mut unwritable = 0_u64;
    for record in store.records().filter(|record| keys.contains(&record.key.canonical)) {
        let written = if !as_script {
            write_json_line(&mut out, &record)
        } else if record.meta.lifetime != Lifetime::Permanent {
            // The key may have ended by itself since the backup. A lock must not return without its holder.
            temporary += 1;
            continue;
        } else if let Some(command) = put_if_missing(&record) {
            writeln!(out, "{command}")
        } else {
            print_note(&format!("no literal describes the key {}", record.key));
            unwritable += 1;
            continue;
        };
        if !check_output(written) {
            return check_omissions(unwritable);
        }
        exported += 1;
    }
    if !check_output(out.flush()) {
        return check_omissions(unwritable);
    }

    if exported + temporary == 0 && keys != KeyRange::ALL {
        print_note(&format!("no key has this prefix. Check its type: {TWINS}"));
    } else if as_script {
        print_note(&format!("keys in the script: {exported}; skipped because of a lease or an expiry: {temporary}"));
    }
    check_omissions(unwritable)
}

fn check_omissions(unwritable: u64) -> Result<(), ChainError> {
    if unwritable > 0 {
        return Err(ChainError::Invalid("the script lacks the keys above: write them with their own program".into()));
    }
    Ok(())
}

/// Parses the value of `--prefix`.
pub(super) fn parse_prefix(text: &str) -> Result<KeyRange, &'static str> {
    let keys = Literal::parse(text).ok().as_ref().and_then(prefix_range);
    keys.ok_or(r#"write a string as "'jobs/'", and the bytes of Redis and etcd clients as "b'jobs/'""#)
}

fn write_json_line(out: &mut impl Write, KeyRecord { key, value, meta }: &KeyRecord) -> io::Result<()> {
    let value = display_literal(&value.0);
    let line = KeyLine { key: format_args!("{key}"), value: format_args!("{value}"), meta: meta.into() };
    serde_json::to_writer(&mut *out, &line)?;
    out.write_all(b"\n")
}

/// Returns a command of the client that writes exactly this key and value, unless the key exists. Returns `None` if no
/// command can name the key.
fn put_if_missing(KeyRecord { key, value, .. }: &KeyRecord) -> Option<String> {
    let exact_command = |new: String| {
        // Without `else`, a key that exists would end the script like an error.
        let line = format!("txn if missing {key} then put {key} {new} else get {key}");
        let Ok(Some(ClientCommand::Transaction { then, .. })) = ClientCommand::parse(&line) else { return None };
        let [Operation::Write { key: parsed_key, value: Some(parsed_value), .. }] = &then[..] else { return None };
        if parsed_key.canonical == key.canonical && parsed_value == value { Some(line) } else { None }
    };
    // The text of some literals, such as an infinity, does not parse as the same value. And a Rust program can store
    // bytes that are no literal.
    exact_command(literal(&value.0)).or_else(|| exact_command(format!("encoded {}", Literal::Bytes(value.0.to_vec()))))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use raft_kv::store::{Key, LeaseId, RecordMeta, Value};

    use super::*;

    #[test]
    fn a_json_line_has_its_fields_in_order_and_escapes_its_literals() {
        let line = |value: Value, lifetime| {
            let meta = RecordMeta { create_revision: 2, mod_revision: 5, version: 3, lifetime };
            let mut out = Vec::new();
            write_json_line(&mut out, &KeyRecord { key: Key::of_bytes(b"it's"), value, meta }).unwrap();
            String::from_utf8(out).unwrap()
        };
        let expected = |value: &str, lifetime: &str| {
            format!(r#"{{"key":"b\"it's\"","value":"{value}","created":2,"modified":5,"version":3{lifetime}}}"#) + "\n"
        };
        let text = Value::from(&Literal::Str("é\n\x1b".into()));
        assert_eq!(line(text, Lifetime::Permanent), expected(r"'é\\n\\x1b'", ""));
        let none = Value::from(&Literal::None);
        assert_eq!(line(none, Lifetime::Lease(LeaseId(255))), expected("None", r#","lease":"00000000000000ff""#));
        let no_literal = "<0 bytes: the encoded literal is incomplete: it ends at byte 0>";
        assert_eq!(
            line(Value(Vec::new().into()), Lifetime::Until(Duration::from_secs(1))),
            expected(no_literal, r#","expires":"1970-01-01T00:00:01.000Z""#)
        );
    }
}
