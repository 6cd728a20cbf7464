//! The Redis command `COMMAND`, with which a client asks about the supported commands (`descriptions.rs`).

use bytes::Bytes;

use super::command_table::{self, COMMANDS};
use super::descriptions::{Description, write_flags};
use super::glob::{Glob, PATTERN_BYTES_MAX};
use super::reply_buffer::ReplyBuffer;

/// Executes `COMMAND`, and appends its reply.
pub(super) fn execute(arguments: &[Bytes], out: &mut ReplyBuffer) -> Result<(), String> {
    let subcommand = arguments.first().map_or_else(|| b"info".into(), |word| word.to_ascii_lowercase());
    match (&subcommand[..], arguments.get(1..).unwrap_or_default()) {
        (b"info", []) => {
            out.array(COMMANDS.len());
            Description::commands().for_each(|description| description.write(out));
        }
        // A description is far longer than a name, so a small request could otherwise cause a huge reply.
        (b"info", names) if names.len() > NAMES_MAX => {
            return Err(format!("ERR too many names: the limit is {NAMES_MAX}"));
        }
        (b"info", names) => {
            out.array(names.len());
            for name in names {
                match Description::find(name) {
                    Some(description) => description.write(out),
                    None => out.null(),
                }
            }
        }
        (b"count", []) => out.integer(COMMANDS.len()),
        // redis-cli only falls back to its built-in help after an error. An empty reply would leave it with none.
        (b"docs", []) => return Err("ERR this server has no documentation for its commands".into()),
        // Redis omits the commands for which it has no documentation, and we have none.
        (b"docs", _) => out.map(0),
        (b"list", filter) => list(filter, out)?,
        (b"getkeys", words @ [_, _, ..]) => {
            let keys = keys_of(words)?;
            out.array(keys.len());
            keys.into_iter().for_each(|(key, _)| out.bulk(key));
        }
        (b"getkeysandflags", words @ [_, _, ..]) => {
            let keys = keys_of(words)?;
            out.array(keys.len());
            for (key, flags) in keys {
                out.array(2);
                out.bulk(key);
                write_flags(flags.split(' '), out);
            }
        }
        (b"help", []) => {
            out.array(HELP.len());
            HELP.iter().for_each(|line| out.simple(line));
        }
        (b"count" | b"getkeys" | b"getkeysandflags" | b"help", _) => {
            return Err(format!("ERR wrong number of arguments for 'command|{}' command", subcommand.escape_ascii()));
        }
        _ => return Err("ERR unknown subcommand. Try COMMAND HELP.".into()),
    }
    Ok(())
}

/// Executes `COMMAND LIST`, which returns the names of the commands and the subcommands that pass a filter.
fn list(filter: &[Bytes], out: &mut ReplyBuffer) -> Result<(), &'static str> {
    let mut listed: Vec<_> = Description::commands().chain(Description::subcommands()).collect();
    let filter: Vec<_> = filter.iter().map(|word| word.to_ascii_lowercase()).collect();
    match filter.iter().map(Vec::as_slice).collect::<Vec<_>>()[..] {
        [] => {}
        [b"filterby", b"module", _] => listed.clear(),
        [b"filterby", b"aclcat", name] => {
            listed.retain(|it| it.categories().any(|category| category.as_bytes().strip_prefix(b"@") == Some(name)));
        }
        [b"filterby", b"pattern", pattern] if pattern.len() > PATTERN_BYTES_MAX => {
            return Err("ERR the pattern is too long");
        }
        [b"filterby", b"pattern", pattern] => {
            let pattern = Glob::new(pattern);
            listed.retain(|it| pattern.matches(it.name.as_bytes()));
        }
        _ => return Err("ERR syntax error"),
    }
    out.array(listed.len());
    listed.iter().for_each(|it| out.bulk(it.name.as_bytes()));
    Ok(())
}

/// Returns the keys among the words of a command, each with its flags.
fn keys_of(words: &[Bytes]) -> Result<Vec<(&Bytes, &'static str)>, &'static str> {
    let spec = words.first().and_then(|name| command_table::find(name)).ok_or("ERR Invalid command specified")?;
    let specs = Description::find(spec.name.as_bytes()).map(|description| description.keys).unwrap_or_default();
    if specs.is_empty() {
        return Err("ERR The command has no key arguments");
    } else if !spec.accepts_length(words.len()) {
        return Err("ERR Invalid number of arguments specified for command");
    }

    // `SET` reads its key only with the option `GET`.
    let has_get = words.iter().skip(3).any(|word| word.eq_ignore_ascii_case(b"get"));
    let flags = |listed| match spec.name {
        "set" if has_get => "RW access update",
        "set" => "OW update",
        _ => listed,
    };
    Ok(specs.iter().flat_map(|keys| keys.select(words).map(|key| (key, flags(keys.flags)))).collect())
}

/// The most names for `COMMAND INFO`. It exceeds the number of commands in Redis.
const NAMES_MAX: usize = 1024;

const HELP: [&str; 8] = [
    "COMMAND [<subcommand> [<argument> ...]]. Without a subcommand, it describes all commands.",
    "COUNT: Return the number of commands.",
    "DOCS [<name> ...]: Return an empty reply, or an error without a name. This server has no documentation.",
    "GETKEYS <command>: Return the keys of a complete command.",
    "GETKEYSANDFLAGS <command>: Return the keys of a complete command, each with its access flags.",
    "HELP: Print this help.",
    "INFO [<name> ...]: Describe these commands, or all of them.",
    "LIST [FILTERBY MODULE <name> | ACLCAT <category> | PATTERN <pattern>]: Return the names of the commands.",
];

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the reply with blanks instead of its line ends.
    fn reply(line: &str, is_version_3: bool) -> String {
        let words: Vec<Bytes> = line.split_whitespace().map(|word| Bytes::copy_from_slice(word.as_bytes())).collect();
        let mut out = ReplyBuffer::default();
        out.is_version_3 = is_version_3;
        execute(&words, &mut out).unwrap_or_else(|error| out.error(&error));
        String::from_utf8_lossy(out.unwritten()).trim_end().replace("\r\n", " ")
    }

    #[test]
    fn a_description_has_the_ten_fields_of_redis_7() {
        let version_3 = "*1 *10 $3 get :2 ~2 +readonly +fast :1 :1 :1 ~3 +@read +@string +@fast ~0 \
            ~1 %3 $5 flags ~2 +RO +access $12 begin_search %2 $4 type $5 index $4 spec %1 $5 index :1 \
            $9 find_keys %2 $4 type $5 range $4 spec %3 $7 lastkey :0 $7 keystep :1 $5 limit :0 ~0";
        assert_eq!(reply("INFO GET", true), version_3);
        let version_2 = version_3.replace('~', "*").replace("%1", "*2").replace("%2", "*4").replace("%3", "*6");
        assert_eq!(reply("info get", false), version_2);
        assert!(reply("", false).starts_with(&format!("*{} *10 $3 get ", COMMANDS.len())));
        assert_eq!(reply("info", true), reply("", true));
    }

    #[test]
    fn the_subcommands_find_names_and_keys() {
        for (line, expected) in [
            ("list filterby pattern GETR*", "*1 $8 getrange"),
            ("list filterby aclcat admin", "*1 $10 config|get"),
            ("getkeys mset a 1 b 2", "*2 $1 a $1 b"),
            ("getkeys lcs a b len", "*2 $1 a $1 b"),
            ("getkeysandflags set a get", "*1 *2 $1 a *2 +OW +update"),
            ("getkeys get a b", "-ERR Invalid number of arguments specified for command"),
            ("docs", "-ERR this server has no documentation for its commands"),
            ("count x", "-ERR wrong number of arguments for 'command|count' command"),
            (&format!("info {}", "get ".repeat(1025)), "-ERR too many names: the limit is 1024"),
        ] {
            assert_eq!(reply(line, false), expected);
        }
    }
}
