//! The supported commands, as `COMMAND` describes them.

use super::reply_buffer::ReplyBuffer;

#[derive(Debug)]
pub(super) struct CommandSpec {
    pub(super) name: &'static str,
    /// The number of words, including the name. `-n` means at least `n`.
    arity: i64,
    flag: &'static str,
    /// The positions of the keys: first, last (-1 for the last word) and step. All are 0 if there are no keys.
    keys: [i64; 3],
}

impl CommandSpec {
    pub(super) fn accepts_length(&self, words: usize) -> bool {
        let words = i64::try_from(words).unwrap_or(i64::MAX);
        if self.arity < 0 { words >= self.arity.saturating_neg() } else { words == self.arity }
    }

    pub(super) fn is_quit(&self) -> bool {
        self.name == "quit"
    }

    pub(super) fn describe(&self, out: &mut ReplyBuffer) {
        out.array(6);
        out.bulk(self.name.as_bytes());
        out.integer(self.arity);
        out.array(1);
        out.simple(self.flag);
        self.keys.iter().for_each(|number| out.integer(*number));
    }
}

pub(super) fn find(name: &[u8]) -> Option<&'static CommandSpec> {
    COMMANDS.iter().find(|spec| spec.name.as_bytes().eq_ignore_ascii_case(name))
}

const fn spec(name: &'static str, arity: i64, flag: &'static str, keys: [i64; 3]) -> CommandSpec {
    CommandSpec { name, arity, flag, keys }
}

/// The search is linear, so the most frequent commands come first.
pub(super) const COMMANDS: &[CommandSpec] = &[
    spec("get", 2, "readonly", [1, 1, 1]),
    spec("set", -3, "write", [1, 1, 1]),
    spec("del", -2, "write", [1, -1, 1]),
    spec("exists", -2, "readonly", [1, -1, 1]),
    spec("mget", -2, "readonly", [1, -1, 1]),
    spec("mset", -3, "write", [1, -1, 2]),
    spec("incr", 2, "write", [1, 1, 1]),
    spec("incrby", 3, "write", [1, 1, 1]),
    spec("decr", 2, "write", [1, 1, 1]),
    spec("decrby", 3, "write", [1, 1, 1]),
    spec("cas", 4, "write", [1, 1, 1]),
    spec("scan", -2, "readonly", [0, 0, 0]),
    spec("dbsize", 1, "readonly", [0, 0, 0]),
    spec("ping", -1, "fast", [0, 0, 0]),
    spec("echo", 2, "fast", [0, 0, 0]),
    spec("info", -1, "loading", [0, 0, 0]),
    spec("command", -1, "loading", [0, 0, 0]),
    spec("config", -2, "admin", [0, 0, 0]),
    spec("client", -2, "admin", [0, 0, 0]),
    spec("auth", -2, "fast", [0, 0, 0]),
    spec("hello", -1, "fast", [0, 0, 0]),
    spec("quit", -1, "fast", [0, 0, 0]),
    spec("multi", 1, "fast", [0, 0, 0]),
    spec("exec", 1, "fast", [0, 0, 0]),
    spec("discard", 1, "fast", [0, 0, 0]),
    spec("watch", -2, "fast", [1, -1, 1]),
    spec("unwatch", 1, "fast", [0, 0, 0]),
];
