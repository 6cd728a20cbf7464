//! `chain export FILE`: prints the keys of a backup, as JSON or as a script that undoes their deletion.

use std::io::{BufWriter, Write as _, stdout};
use std::path::Path;

use raft_kv::literal::Literal;
use raft_kv::store::{KeyRange, KeyRecord, Lifetime, Operation};
use serde_json::json;

use super::{ChainError, backup, print_note};
use crate::client::command::{ClientCommand, prefix_range};
use crate::client::execute::{TWINS, merged, meta_json};
use crate::common::block_text::literal;
use crate::common::terminal::check_output;

/// Prints the keys in this range. Prints nothing unless the whole file is intact.
pub(super) fn run(path: &Path, keys: KeyRange, as_script: bool) -> Result<(), ChainError> {
    let store = backup::load(path)?;
    let mut out = BufWriter::new(stdout().lock());
    let mut exported = 0_u64;
    let mut temporary = 0_u64;
    let mut unwritable = 0_u64;
    for record in store.records().filter(|record| keys.contains(&record.key.canonical)) {
        let line = if !as_script {
            json_line(&record)
        } else if record.meta.lifetime != Lifetime::Permanent {
            // The key may have ended by itself since the backup. A lock must not return without its holder.
            temporary += 1;
            continue;
        } else if let Some(command) = put_if_missing(&record) {
            command
        } else {
            print_note(&format!("no literal describes the key {}", record.key));
            unwritable += 1;
            continue;
        };
        if !check_output(writeln!(out, "{line}")) {
            return Err(ChainError::OutputEnded);
        }
        exported += 1;
    }
    if !check_output(out.flush()) {
        return Err(ChainError::OutputEnded);
    }

    if exported + temporary == 0 && keys != KeyRange::ALL {
        print_note(&format!("no key has this prefix. Check its type: {TWINS}"));
    } else if as_script {
        print_note(&format!("keys in the script: {exported}; skipped because of a lease or an expiry: {temporary}"));
    }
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

fn json_line(KeyRecord { key, value, meta }: &KeyRecord) -> String {
    merged(json!({ "key": key.to_string(), "value": literal(&value.0) }), meta_json(meta)).to_string()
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
