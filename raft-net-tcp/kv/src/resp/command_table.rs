//! The table of the supported Redis commands. To add a command, add a row to [`COMMANDS`].
//!
//! `RedisCommand::parse` looks up each received command here, checks its number of words, and calls the function that
//! translates it for the store. The same rows are the reply to `COMMAND`, so their fields have the format of Redis.

use super::command::expiry::{self, TimeFormat};
use super::command::{Call, RedisCommand, Translation, keys, lcs, strings};
use super::reply_buffer::ReplyBuffer;
use super::transaction::TransactionCommand;

/// One row of the table.
#[derive(Debug)]
pub(super) struct CommandSpec {
    /// The name, in lower case.
    pub(super) name: &'static str,
    /// The number of words, including the name. `-n` means at least `n`.
    arity: i64,
    /// The kind of the command, such as `readonly`. Only `COMMAND` uses it, like `keys`.
    flag: &'static str,
    /// The positions of the keys: first, last (-1 for the last word) and step. All are 0 if there are no keys.
    keys: [i64; 3],
    pub(super) translate: Translate,
}

/// Turns the words of a command into the queries or operations for the store.
type Translate = fn(&Call<'_>) -> Translation;

impl CommandSpec {
    /// Whether the command may have this number of words, including its name.
    pub(super) fn accepts_length(&self, words: usize) -> bool {
        let words = i64::try_from(words).unwrap_or(i64::MAX);
        if self.arity < 0 { words >= self.arity.saturating_neg() } else { words == self.arity }
    }

    pub(super) fn length_error(&self) -> String {
        format!("ERR wrong number of arguments for '{}' command", self.name)
    }

    pub(super) fn is_quit(&self) -> bool {
        self.name == "quit"
    }

    /// Appends the entry of this command in the reply to `COMMAND`.
    pub(super) fn describe(&self, out: &mut ReplyBuffer) {
        out.array(6);
        out.bulk(self.name.as_bytes());
        out.integer(self.arity);
        out.array(1);
        out.simple(self.flag);
        self.keys.iter().for_each(|number| out.integer(*number));
    }
}

/// Looks up a command by its name, in any case.
pub(super) fn find(name: &[u8]) -> Option<&'static CommandSpec> {
    COMMANDS.iter().find(|spec| spec.name.as_bytes().eq_ignore_ascii_case(name))
}

/// Returns the error for a command of Redis that this server lacks on purpose, or `None` for any other name. It begins
/// like the error for an unknown command, which client libraries recognize.
pub(super) fn unsupported(name: &[u8]) -> Option<String> {
    UNSUPPORTED.iter().find_map(|(feature, names)| {
        let name = names.split(' ').find(|known| known.as_bytes().eq_ignore_ascii_case(name))?;
        Some(format!("ERR unknown command '{name}': this server has only strings, and no {feature}"))
    })
}

const fn spec(name: &'static str, arity: i64, flag: &'static str, keys: [i64; 3], translate: Translate) -> CommandSpec {
    CommandSpec { name, arity, flag, keys, translate }
}

/// Returns the row for a command that `server_commands.rs` answers.
const fn server(name: &'static str, arity: i64, flag: &'static str) -> CommandSpec {
    spec(name, arity, flag, NO_KEY, |call| call.for_server())
}

const fn control(command: TransactionCommand) -> Translation {
    Ok(RedisCommand::Transaction(command))
}

const NO_KEY: [i64; 3] = [0, 0, 0];
const ONE_KEY: [i64; 3] = [1, 1, 1];
const TWO_KEYS: [i64; 3] = [1, 2, 1];
const KEYS: [i64; 3] = [1, -1, 1];
const PAIRS: [i64; 3] = [1, -1, 2];

/// The supported commands. The search is linear, so the most frequent ones come first.
pub(super) const COMMANDS: &[CommandSpec] = &[
    spec("get", 2, "readonly", ONE_KEY, strings::get),
    spec("set", -3, "write", ONE_KEY, strings::set),
    spec("del", -2, "write", KEYS, keys::del),
    spec("exists", -2, "readonly", KEYS, keys::exists),
    spec("mget", -2, "readonly", KEYS, strings::mget),
    spec("mset", -3, "write", PAIRS, strings::mset),
    spec("incr", 2, "write", ONE_KEY, |call| strings::add(call, 1)),
    spec("incrby", 3, "write", ONE_KEY, strings::incrby),
    spec("decr", 2, "write", ONE_KEY, |call| strings::add(call, -1)),
    spec("decrby", 3, "write", ONE_KEY, strings::decrby),
    spec("multi", 1, "fast", NO_KEY, |_| control(TransactionCommand::Multi)),
    spec("exec", 1, "fast", NO_KEY, |_| control(TransactionCommand::Exec)),
    spec("discard", 1, "fast", NO_KEY, |_| control(TransactionCommand::Discard)),
    spec("watch", -2, "fast", KEYS, keys::watch),
    spec("unwatch", 1, "fast", NO_KEY, |_| control(TransactionCommand::Unwatch)),
    spec("setex", 4, "write", ONE_KEY, |call| strings::setex(call, TimeFormat::Seconds)),
    spec("psetex", 4, "write", ONE_KEY, |call| strings::setex(call, TimeFormat::Millis)),
    spec("expire", -3, "write", ONE_KEY, |call| expiry::expire(call, TimeFormat::Seconds)),
    spec("pexpire", -3, "write", ONE_KEY, |call| expiry::expire(call, TimeFormat::Millis)),
    spec("expireat", -3, "write", ONE_KEY, |call| expiry::expire(call, TimeFormat::UnixSeconds)),
    spec("pexpireat", -3, "write", ONE_KEY, |call| expiry::expire(call, TimeFormat::UnixMillis)),
    spec("ttl", 2, "readonly", ONE_KEY, |call| expiry::ttl(call, TimeFormat::Seconds)),
    spec("pttl", 2, "readonly", ONE_KEY, |call| expiry::ttl(call, TimeFormat::Millis)),
    spec("expiretime", 2, "readonly", ONE_KEY, |call| expiry::ttl(call, TimeFormat::UnixSeconds)),
    spec("pexpiretime", 2, "readonly", ONE_KEY, |call| expiry::ttl(call, TimeFormat::UnixMillis)),
    spec("persist", 2, "write", ONE_KEY, expiry::persist),
    spec("cas", 4, "write", ONE_KEY, strings::cas),
    spec("setnx", 3, "write", ONE_KEY, strings::msetnx),
    spec("msetnx", -3, "write", PAIRS, strings::msetnx),
    spec("getset", 3, "write", ONE_KEY, strings::getset),
    spec("getdel", 2, "write", ONE_KEY, strings::getdel),
    spec("getex", -2, "write", ONE_KEY, strings::getex),
    spec("incrbyfloat", 3, "write", ONE_KEY, strings::incrbyfloat),
    spec("append", 3, "write", ONE_KEY, strings::append),
    spec("setrange", 4, "write", ONE_KEY, strings::setrange),
    spec("getrange", 4, "readonly", ONE_KEY, strings::getrange),
    spec("substr", 4, "readonly", ONE_KEY, strings::getrange),
    spec("strlen", 2, "readonly", ONE_KEY, strings::strlen),
    spec("lcs", -3, "readonly", TWO_KEYS, lcs::lcs),
    spec("unlink", -2, "write", KEYS, keys::del),
    spec("touch", -2, "readonly", KEYS, keys::exists),
    spec("type", 2, "readonly", ONE_KEY, keys::type_of),
    spec("rename", 3, "write", TWO_KEYS, |call| keys::rename(call, true)),
    spec("renamenx", 3, "write", TWO_KEYS, |call| keys::rename(call, false)),
    spec("copy", -3, "write", TWO_KEYS, keys::copy),
    spec("move", 3, "write", ONE_KEY, keys::move_to),
    spec("scan", -2, "readonly", NO_KEY, keys::scan),
    spec("keys", 2, "readonly", NO_KEY, keys::keys),
    spec("randomkey", 1, "readonly", NO_KEY, keys::randomkey),
    spec("dbsize", 1, "readonly", NO_KEY, keys::dbsize),
    spec("flushdb", -1, "write", NO_KEY, keys::flush),
    spec("flushall", -1, "write", NO_KEY, keys::flush),
    server("ping", -1, "fast"),
    server("echo", 2, "fast"),
    server("select", 2, "fast"),
    server("time", 1, "fast"),
    server("info", -1, "loading"),
    server("command", -1, "loading"),
    server("config", -2, "admin"),
    server("client", -2, "admin"),
    server("auth", -2, "fast"),
    server("hello", -1, "fast"),
    server("quit", -1, "fast"),
];

/// Each missing feature of Redis, with the names of its commands.
const UNSUPPORTED: [(&str, &str); 11] = [
    (
        "lists",
        "blmove blmpop blpop brpop brpoplpush lindex linsert llen lmove lmpop lpop lpos lpush lpushx lrange lrem lset ltrim \
         rpop rpoplpush rpush rpushx sort sort_ro",
    ),
    (
        "sets",
        "sadd scard sdiff sdiffstore sinter sintercard sinterstore sismember smembers smismember smove spop srandmember srem \
         sscan sunion sunionstore",
    ),
    (
        "hashes",
        "hdel hexists hget hgetall hincrby hincrbyfloat hkeys hlen hmget hmset hrandfield hscan hset hsetnx hstrlen hvals",
    ),
    (
        "sorted sets",
        "bzmpop bzpopmax bzpopmin zadd zcard zcount zdiff zdiffstore zincrby zinter zintercard zinterstore zlexcount zmpop \
         zmscore zpopmax zpopmin zrandmember zrange zrangebylex zrangebyscore zrangestore zrank zrem zremrangebylex \
         zremrangebyrank zremrangebyscore zrevrange zrevrangebylex zrevrangebyscore zrevrank zscan zscore zunion zunionstore",
    ),
    (
        "streams",
        "xack xadd xautoclaim xclaim xdel xgroup xinfo xlen xpending xrange xread xreadgroup xrevrange xsetid xtrim",
    ),
    ("geospatial indexes", "geoadd geodist geohash geopos georadius georadiusbymember geosearch geosearchstore"),
    ("HyperLogLogs", "pfadd pfcount pfmerge"),
    ("bit operations", "bitcount bitfield bitfield_ro bitop bitpos getbit setbit"),
    ("scripts: use WATCH and MULTI", "eval eval_ro evalsha evalsha_ro fcall fcall_ro function script"),
    (
        "publish/subscribe",
        "psubscribe publish pubsub punsubscribe spublish ssubscribe subscribe sunsubscribe unsubscribe",
    ),
    ("internal encodings: use GET and SET", "dump migrate object restore"),
];
