//! The description of each Redis command in the reply to `COMMAND`, which has the ten fields of Redis 7.0.
//!
//! Client libraries use it to find a command's keys, and to tell reads from writes. The server itself doesn't depend on
//! it, so the flags, the categories and the tips are simply those of Redis.

use super::command_table::COMMANDS;
use super::reply_buffer::ReplyBuffer;

/// The description of a command or a subcommand.
#[derive(Clone, Copy)]
pub(super) struct Description {
    /// A subcommand has a name such as `client|id`.
    pub(super) name: &'static str,
    /// The number of words, including the name. `-n` means at least `n`.
    arity: i64,
    /// The flags, and the categories (beginning with `@`) that don't follow from them.
    traits: &'static str,
    pub(super) keys: &'static [KeySpec],
}

/// The positions of some of a command's keys, and what the command does with them.
pub(super) struct KeySpec {
    /// The position of the first key among the words.
    first: usize,
    /// The number of keys, or `None` if they continue to the last word.
    count: Option<usize>,
    step: usize,
    pub(super) flags: &'static str,
}

impl Description {
    /// Returns the descriptions of all commands, without their subcommands.
    pub(super) fn commands() -> impl Iterator<Item = Self> {
        COMMANDS.iter().map(|spec| Self::new(spec.name, spec.arity))
    }

    /// Returns the descriptions of all subcommands.
    pub(super) fn subcommands() -> impl Iterator<Item = Self> {
        SUBCOMMANDS.iter().map(|(name, arity)| Self::new(name, *arity))
    }

    /// Looks up a command or a subcommand by its name, in any case.
    pub(super) fn find(name: &[u8]) -> Option<Self> {
        let mut known = COMMANDS.iter().map(|spec| (spec.name, spec.arity)).chain(SUBCOMMANDS);
        let (name, arity) = known.find(|(known, _)| known.as_bytes().eq_ignore_ascii_case(name))?;
        Some(Self::new(name, arity))
    }

    /// Returns the ACL categories, in the order of Redis.
    pub(super) fn categories(self) -> impl Iterator<Item = &'static str> {
        let has = move |word| has_word(self.traits, word);
        CATEGORIES.into_iter().filter(move |category| match *category {
            "@read" => has("readonly"),
            "@write" => has("write"),
            "@admin" => has("admin"),
            "@fast" => has("fast"),
            "@slow" => !has("fast"),
            other => has(other),
        })
    }

    /// Appends this description.
    pub(super) fn write(self, out: &mut ReplyBuffer) {
        out.array(10);
        out.bulk(self.name.as_bytes());
        out.integer(self.arity);
        write_flags(self.traits.split_whitespace().filter(|word| !word.starts_with('@')), out);

        // Older clients read the positions of the keys from three numbers: the first, the last and the step.
        out.integer(self.keys.first().map_or(0, |keys| keys.first));
        match self.keys.last() {
            Some(KeySpec { count: None, .. }) => out.integer(-1),
            Some(KeySpec { first, count: Some(count), .. }) => out.integer(first + count - 1),
            None => out.integer(0),
        }
        out.integer(self.keys.first().map_or(0, |keys| keys.step));

        write_flags(self.categories(), out);
        let tips = TIPS.iter().filter(|(_, names)| has_word(names, self.name));
        out.set(tips.clone().count());
        tips.for_each(|(tip, _)| out.bulk(tip.as_bytes()));
        out.set(self.keys.len());
        self.keys.iter().for_each(|keys| keys.write(out));

        let is_own = |name: &str| name.split_once('|').is_some_and(|(parent, _)| parent == self.name);
        let subcommands = SUBCOMMANDS.iter().filter(|(name, _)| is_own(name));
        // Redis sends an array of subcommands, but an empty set if there are none.
        match subcommands.clone().count() {
            0 => out.set(0),
            count => out.array(count),
        }
        subcommands.for_each(|(name, arity)| Self::new(name, *arity).write(out));
    }

    fn new(name: &'static str, arity: i64) -> Self {
        let row = TRAITS.iter().find(|(names, ..)| has_word(names, name));
        let (traits, keys) = row.map(|(_, traits, keys)| (*traits, *keys)).unwrap_or_default();
        Self { name, arity, traits, keys }
    }
}

impl KeySpec {
    /// Returns these keys among the words of a command.
    pub(super) fn select<'a, T>(&self, words: &'a [T]) -> impl Iterator<Item = &'a T> + use<'a, T> {
        words.iter().skip(self.first).step_by(self.step).take(self.count.unwrap_or(usize::MAX))
    }

    fn write(&self, out: &mut ReplyBuffer) {
        let begin_method = |out: &mut ReplyBuffer, name: &[u8], kind: &[u8], fields| {
            out.bulk(name);
            out.map(2);
            [b"type", kind, b"spec"].into_iter().for_each(|word| out.bulk(word));
            out.map(fields);
        };
        out.map(3);
        out.bulk(b"flags");
        write_flags(self.flags.split(' '), out);

        begin_method(out, b"begin_search", b"index", 1);
        out.bulk(b"index");
        out.integer(self.first);

        begin_method(out, b"find_keys", b"range", 3);
        // The last key is relative to the first one.
        out.bulk(b"lastkey");
        match self.count {
            Some(count) => out.integer(count - 1),
            None => out.integer(-1),
        }
        out.bulk(b"keystep");
        out.integer(self.step);
        out.bulk(b"limit");
        out.integer(0);
    }
}

/// Appends a set of flags or categories.
pub(super) fn write_flags<'a>(flags: impl Iterator<Item = &'a str>, out: &mut ReplyBuffer) {
    let flags: Vec<_> = flags.collect();
    out.set(flags.len());
    flags.into_iter().for_each(|flag| out.simple(flag));
}

fn has_word(words: &str, word: &str) -> bool {
    words.split(' ').any(|it| it == word)
}

const fn key(flags: &'static str) -> KeySpec {
    KeySpec { first: 1, count: Some(1), step: 1, flags }
}

const fn second_key(flags: &'static str) -> KeySpec {
    KeySpec { first: 2, ..key(flags) }
}

const fn all_keys(flags: &'static str) -> KeySpec {
    KeySpec { count: None, ..key(flags) }
}

const fn pairs(flags: &'static str) -> KeySpec {
    KeySpec { step: 2, ..all_keys(flags) }
}

/// The names of some commands, with the [traits](Description::traits) and the keys that they share.
const TRAITS: &[(&str, &str, &[KeySpec])] = &[
    ("get", "readonly fast @string", &[key("RO access")]),
    ("mget", "readonly fast @string", &[all_keys("RO access")]),
    ("strlen", "readonly fast @string", &[key("RO")]),
    ("getrange substr", "readonly @string", &[key("RO access")]),
    ("lcs", "readonly @string", &[KeySpec { count: Some(2), ..key("RO access") }]),
    ("set", "write denyoom @string", &[key("RW access update variable_flags")]),
    ("setex psetex", "write denyoom @string", &[key("OW update")]),
    ("setnx", "write denyoom fast @string", &[key("OW insert")]),
    ("mset", "write denyoom @string", &[pairs("OW update")]),
    ("msetnx", "write denyoom @string", &[pairs("OW insert")]),
    ("incr incrby decr decrby incrbyfloat getset cas", "write denyoom fast @string", &[key("RW access update")]),
    ("getdel", "write fast @string", &[key("RW access delete")]),
    ("getex", "write fast @string", &[key("RW access update")]),
    ("append", "write denyoom fast @string", &[key("RW insert")]),
    ("setrange", "write denyoom @string", &[key("RW update")]),
    ("del", "write @keyspace", &[all_keys("RM delete")]),
    ("unlink", "write fast @keyspace", &[all_keys("RM delete")]),
    ("exists touch", "readonly fast @keyspace", &[all_keys("RO")]),
    ("type", "readonly fast @keyspace", &[key("RO")]),
    ("expire pexpire expireat pexpireat persist", "write fast @keyspace", &[key("RW update")]),
    ("ttl pttl expiretime pexpiretime", "readonly fast @keyspace", &[key("RO access")]),
    ("rename", "write @keyspace", &[key("RW access delete"), second_key("OW update")]),
    ("renamenx", "write fast @keyspace", &[key("RW access delete"), second_key("OW insert")]),
    ("copy", "write denyoom @keyspace", &[key("RO access"), second_key("OW update")]),
    ("move", "write fast @keyspace", &[key("RW access update")]),
    ("scan randomkey", "readonly @keyspace", &[]),
    ("keys", "readonly @keyspace @dangerous", &[]),
    ("dbsize", "readonly fast @keyspace", &[]),
    ("flushdb flushall", "write @keyspace @dangerous", &[]),
    ("multi discard unwatch", "noscript loading stale fast allow_busy @transaction", &[]),
    ("watch", "noscript loading stale fast allow_busy @transaction", &[all_keys("RO")]),
    ("exec", "noscript loading stale skip_slowlog @transaction", &[]),
    ("ping", "fast @connection", &[]),
    ("echo select", "loading stale fast @connection", &[]),
    ("time", "loading stale fast", &[]),
    ("info", "loading stale @dangerous", &[]),
    ("auth hello quit", "noscript loading stale fast no_auth allow_busy @connection", &[]),
    ("client config", "", &[]),
    ("client|id client|getname client|setname client|setinfo", "noscript loading stale @connection", &[]),
    ("config|get", "admin noscript loading stale @dangerous", &[]),
    ("command command|count command|docs command|help command|info", "loading stale @connection", &[]),
    ("command|getkeys command|getkeysandflags command|list", "loading stale @connection", &[]),
];

/// The supported subcommands with their arities.
const SUBCOMMANDS: [(&str, i64); 12] = [
    ("client|getname", 2),
    ("client|id", 2),
    ("client|setinfo", 4),
    ("client|setname", 3),
    ("command|count", 2),
    ("command|docs", -2),
    ("command|getkeys", -4),
    ("command|getkeysandflags", -4),
    ("command|help", 2),
    ("command|info", -2),
    ("command|list", -2),
    ("config|get", -3),
];

const CATEGORIES: [&str; 10] = [
    "@keyspace",
    "@read",
    "@write",
    "@string",
    "@admin",
    "@fast",
    "@slow",
    "@dangerous",
    "@connection",
    "@transaction",
];

/// The hints for proxies and cluster clients, each with the commands that have it.
const TIPS: [(&str, &str); 9] = [
    ("nondeterministic_output", "ttl pttl scan randomkey time info"),
    ("request_policy:multi_shard", "del exists mget mset msetnx unlink touch"),
    ("request_policy:all_shards", "keys randomkey dbsize flushdb flushall ping info"),
    ("request_policy:special", "scan"),
    ("response_policy:agg_sum", "del exists unlink touch dbsize"),
    ("response_policy:agg_min", "msetnx"),
    ("response_policy:all_succeeded", "mset flushdb flushall ping"),
    ("response_policy:special", "info"),
    ("nondeterministic_output_order", "keys command command|docs command|info command|list"),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_command_has_exactly_one_row() {
        let mut described: Vec<_> = TRAITS.iter().flat_map(|(names, ..)| names.split(' ')).collect();
        let mut supported: Vec<_> =
            Description::commands().chain(Description::subcommands()).map(|it| it.name).collect();
        described.sort_unstable();
        supported.sort_unstable();
        assert_eq!(described, supported);
    }
}
