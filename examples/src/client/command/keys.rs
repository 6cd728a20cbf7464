//! The commands that read, write and watch keys.

use raft_kv::literal::Literal;
use raft_kv::store::{Expiry, KeyRange, RangeQuery, SortBy};

use super::arguments::Arguments;
use super::{ClientCommand, UsageError};

type Parsed = Result<ClientCommand, UsageError>;

pub(super) fn get(arguments: &mut Arguments<'_>) -> Parsed {
    let key = arguments.literal()?;
    let mut at = None;
    let mut details = false;
    loop {
        if arguments.eat("--at") {
            at = Some(arguments.positive()?);
        } else if arguments.eat("--details") {
            details = true;
        } else {
            return Ok(ClientCommand::Get { key, at, details });
        }
    }
}

pub(super) fn put(arguments: &mut Arguments<'_>) -> Parsed {
    Ok(ClientCommand::Put(arguments.literal()?, arguments.literal()?, expiry(arguments)?))
}

pub(super) fn expiry(arguments: &mut Arguments<'_>) -> Result<Expiry, UsageError> {
    if let Some(ttl) = arguments.option("--ttl", Arguments::time)? {
        return Ok(Expiry::After(ttl));
    }
    Ok(arguments.option("--lease", Arguments::lease)?.map_or(Expiry::Never, Expiry::Lease))
}

pub(super) fn del(arguments: &mut Arguments<'_>) -> Parsed {
    let key = arguments.literal()?;
    Ok(range_from(&key, arguments)?.map_or(ClientCommand::Del(key), ClientCommand::DelRange))
}

pub(super) fn cas(arguments: &mut Arguments<'_>) -> Parsed {
    Ok(ClientCommand::Cas(arguments.literal()?, arguments.literal()?, arguments.literal()?))
}

/// Reads `--prefix` or `--end <key>`, which extend `key` to a range.
pub(super) fn range_from(key: &Literal, arguments: &mut Arguments<'_>) -> Result<Option<KeyRange>, UsageError> {
    if arguments.eat("--prefix") {
        let not_text = || UsageError::Syntax("a prefix must be a string or bytes, such as 'jobs/'".into());
        return prefix_range(key).map(Some).ok_or_else(not_text);
    }
    let end = arguments.option("--end", Arguments::literal)?;
    Ok(end.map(|end| KeyRange { start: key.key(), end: Some(end.key()) }))
}

/// The keys that begin with `prefix`, if that is a string or bytes.
pub(crate) fn prefix_range(prefix: &Literal) -> Option<KeyRange> {
    matches!(prefix, Literal::Str(_) | Literal::Bytes(_)).then(|| KeyRange::prefix(prefix.key()))
}

pub(super) fn scan(arguments: &mut Arguments<'_>) -> Parsed {
    let has_limit = |arguments: &Arguments<'_>| arguments.rest().starts_with(|c: char| c.is_ascii_digit());
    let prefix = (arguments.has_argument() && !has_limit(arguments)).then(|| arguments.literal()).transpose()?;
    let keys = prefix.as_ref().map_or(Some(KeyRange::ALL), prefix_range).ok_or_else(|| arguments.error())?;
    let mut query = Box::new(RangeQuery::new(keys));
    let mut details = false;
    if has_limit(arguments) {
        let limit = arguments.word().parse::<u32>().ok().filter(|limit| *limit > 0);
        query.limit = limit.ok_or_else(|| arguments.error())?.into();
    }
    loop {
        if let Some(start) = arguments.option("--start", Arguments::literal)? {
            query.keys.start = query.keys.start.clone().max(start.key());
        } else if let Some(end) = arguments.option("--end", Arguments::literal)? {
            query.keys.end = query.keys.end.take().into_iter().chain([end.key()]).min();
        } else if arguments.eat("--at") {
            query.revision = Some(arguments.positive()?);
        } else if arguments.eat("--sort") {
            query.sort_by = arguments.parsed("key, value, version, created or modified", sort_by)?;
        } else if arguments.eat("--reverse") {
            query.is_descending = true;
        } else if arguments.eat("--count") {
            query.counts_all = true;
            query.limit = 0;
        } else if arguments.eat("--details") {
            details = true;
        } else {
            return Ok(ClientCommand::Scan { prefix, query, details });
        }
    }
}

fn sort_by(word: &str) -> Option<SortBy> {
    Some(match word {
        "key" => SortBy::Key,
        "value" => SortBy::Value,
        "version" => SortBy::Version,
        "created" => SortBy::CreateRevision,
        "modified" => SortBy::ModRevision,
        _ => return None,
    })
}

pub(super) fn watch(arguments: &mut Arguments<'_>) -> Parsed {
    let key = arguments.has_argument().then(|| arguments.literal()).transpose()?;
    let mut keys = key.as_ref().map_or(KeyRange::ALL, |key| KeyRange::key(key.key()));
    let mut from = None;
    let mut limit = u64::MAX;
    loop {
        if arguments.eat("--from") {
            from = Some(arguments.positive()?);
        } else if arguments.eat("--limit") {
            limit = arguments.positive()?;
        } else if let Some(key) = &key
            && let Some(range) = range_from(key, arguments)?
        {
            keys = range;
        } else {
            return Ok(ClientCommand::Watch { key, keys, from, limit });
        }
    }
}

pub(super) fn history(arguments: &mut Arguments<'_>) -> Parsed {
    Ok(ClientCommand::History(arguments.has_argument().then(|| arguments.literal()).transpose()?))
}
