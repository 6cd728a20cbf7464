//! The table of the supported Redis commands. To add a command, add a row to [`COMMANDS`], and describe it in
//! `descriptions.rs`.
//!
//! `RedisCommand::parse` looks up each received command here, checks its number of words, and calls the function that
//! translates it for the store.

use super::command::expiry::{self, TimeFormat};
use super::command::{Call, RedisCommand, Translation, keys, lcs, strings};
use super::transaction::TransactionCommand;

/// One row of the table.
#[derive(Debug)]
pub(super) struct CommandSpec {
    /// The name, in lower case.
    pub(super) name: &'static str,
    /// The number of words, including the name. `-n` means at least `n`.
    pub(super) arity: i64,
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

const fn spec(name: &'static str, arity: i64, translate: Translate) -> CommandSpec {
    CommandSpec { name, arity, translate }
}

/// Returns the row for a command that `server_commands.rs` answers.
const fn server(name: &'static str, arity: i64) -> CommandSpec {
    spec(name, arity, |call| call.for_server())
}

const fn control(command: TransactionCommand) -> Translation {
    Ok(RedisCommand::Transaction(command))
}

/// The supported commands. The search is linear, so the most frequent ones come first.
pub(super) const COMMANDS: &[CommandSpec] = &[
    spec("get", 2, strings::get),
    spec("set", -3, strings::set),
    spec("del", -2, keys::del),
    spec("exists", -2, keys::exists),
    spec("mget", -2, strings::mget),
    spec("mset", -3, strings::mset),
    spec("incr", 2, |call| strings::add(call, 1)),
    spec("incrby", 3, strings::incrby),
    spec("decr", 2, |call| strings::add(call, -1)),
    spec("decrby", 3, strings::decrby),
    spec("multi", 1, |_| control(TransactionCommand::Multi)),
    spec("exec", 1, |_| control(TransactionCommand::Exec)),
    spec("discard", 1, |_| control(TransactionCommand::Discard)),
    spec("watch", -2, keys::watch),
    spec("unwatch", 1, |_| control(TransactionCommand::Unwatch)),
    spec("setex", 4, |call| strings::setex(call, TimeFormat::Seconds)),
    spec("psetex", 4, |call| strings::setex(call, TimeFormat::Millis)),
    spec("expire", -3, |call| expiry::expire(call, TimeFormat::Seconds)),
    spec("pexpire", -3, |call| expiry::expire(call, TimeFormat::Millis)),
    spec("expireat", -3, |call| expiry::expire(call, TimeFormat::UnixSeconds)),
    spec("pexpireat", -3, |call| expiry::expire(call, TimeFormat::UnixMillis)),
    spec("ttl", 2, |call| expiry::ttl(call, TimeFormat::Seconds)),
    spec("pttl", 2, |call| expiry::ttl(call, TimeFormat::Millis)),
    spec("expiretime", 2, |call| expiry::ttl(call, TimeFormat::UnixSeconds)),
    spec("pexpiretime", 2, |call| expiry::ttl(call, TimeFormat::UnixMillis)),
    spec("persist", 2, expiry::persist),
    spec("cas", 4, strings::cas),
    spec("setnx", 3, strings::msetnx),
    spec("msetnx", -3, strings::msetnx),
    spec("getset", 3, strings::getset),
    spec("getdel", 2, strings::getdel),
    spec("getex", -2, strings::getex),
    spec("incrbyfloat", 3, strings::incrbyfloat),
    spec("append", 3, strings::append),
    spec("setrange", 4, strings::setrange),
    spec("getrange", 4, strings::getrange),
    spec("substr", 4, strings::getrange),
    spec("strlen", 2, strings::strlen),
    spec("lcs", -3, lcs::lcs),
    spec("unlink", -2, keys::del),
    spec("touch", -2, keys::exists),
    spec("type", 2, keys::type_of),
    spec("rename", 3, |call| keys::rename(call, true)),
    spec("renamenx", 3, |call| keys::rename(call, false)),
    spec("copy", -3, keys::copy),
    spec("move", 3, keys::move_to),
    spec("scan", -2, keys::scan),
    spec("keys", 2, keys::keys),
    spec("randomkey", 1, keys::randomkey),
    spec("dbsize", 1, keys::dbsize),
    spec("flushdb", -1, keys::flush),
    spec("flushall", -1, keys::flush),
    server("ping", -1),
    server("echo", 2),
    server("select", 2),
    server("time", 1),
    server("info", -1),
    server("command", -1),
    server("config", -2),
    server("client", -2),
    server("auth", -2),
    server("hello", -1),
    server("quit", -1),
];

/// Each missing feature of Redis, with the names of its commands.
const UNSUPPORTED: [(&str, &str); 12] = [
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
    // The error for an unknown command would quote the arguments of these, which may be passwords.
    ("access lists or sentinels: manage users with `raftkv client`", "acl sentinel"),
];
