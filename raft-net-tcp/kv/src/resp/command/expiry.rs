//! Commands that read or change the expiry of a key.

use std::time::{Duration, SystemTime};

use raft_kv::store::{Comparison, Condition, Expiry, Field, Key, KeyRange, KvQuery, Lifetime, Operation, StoreStatus};

use super::keys::names_in;
use super::read::{ReadReplyForm, read};
use super::write::{WriteReplyForm, only_if, write};
use super::{Call, ErrorText, SHOWN_BYTES_MAX, Translation, canonical, integer, option, show};

/// How a command or a reply expresses an expiry: from now, or since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::resp) enum TimeFormat {
    Seconds,
    Millis,
    UnixSeconds,
    UnixMillis,
}

pub(in crate::resp) fn expire(call: &Call<'_>, format: TimeFormat) -> Translation {
    let [mut nx, mut xx, mut gt, mut lt] = [false; 4];
    for word in call.words_from(3) {
        match &option(word)[..] {
            b"nx" => nx = true,
            b"xx" => xx = true,
            b"gt" => gt = true,
            b"lt" => lt = true,
            _ => return Err(format!("ERR Unsupported option {}", show(word, SHOWN_BYTES_MAX)).into()),
        }
    }
    if nx && (xx || gt || lt) {
        return Err("ERR NX and XX, GT or LT options at the same time are not compatible".into());
    } else if gt && lt {
        return Err("ERR GT and LT options at the same time are not compatible".into());
    }
    let key = canonical(call.word(1));
    let expiry = format.parse(call, call.word(2), i64::MIN)?;
    let present = |comparison, other| Condition::new(&key, comparison, Field::Expiry(other));
    // No comparison of the expiry holds for a missing key.
    let conditions = [
        (!(nx || xx || gt || lt)).then(|| Condition::exists(&key, true)),
        nx.then(|| present(Comparison::Equal, Expiry::Never)),
        xx.then(|| has_expiry(&key)),
        gt.then(|| present(Comparison::Less, expiry)),
        lt.then(|| present(Comparison::Greater, expiry)),
    ];
    write(WriteReplyForm::Flag, change_expiry(call.word(1), conditions.into_iter().flatten(), expiry))
}

pub(in crate::resp) fn persist(call: &Call<'_>) -> Translation {
    write(WriteReplyForm::Flag, change_expiry(call.word(1), [has_expiry(&canonical(call.word(1)))], Expiry::Never))
}

pub(in crate::resp) fn ttl(call: &Call<'_>, format: TimeFormat) -> Translation {
    read(ReadReplyForm::Expiry(format), [names_in(KeyRange::key(&canonical(call.word(1))), 1), KvQuery::Status])
}

pub(super) fn has_expiry(canonical: &[u8]) -> Condition {
    Condition::new(canonical, Comparison::NotEqual, Field::Expiry(Expiry::Never))
}

/// The conditions must imply that the key exists.
pub(super) fn change_expiry(
    name: &[u8],
    conditions: impl IntoIterator<Item = Condition>,
    expiry: Expiry,
) -> Vec<Operation> {
    only_if(conditions, [Operation::Write { key: Key::of_bytes(name), value: None, expiry }])
}

impl TimeFormat {
    /// The number must be at least `min`, and the date must fit in an `i64` of milliseconds.
    pub(super) fn parse(self, call: &Call<'_>, word: &[u8], min: i64) -> Result<Expiry, ErrorText> {
        let base = if self.is_date() { 0 } else { millis(wall_clock()) };
        let time = Some(integer(word)?).filter(|time| *time >= min).and_then(|time| time.checked_mul(self.unit_ms()));
        let Some(time) = time.filter(|time| time.checked_add(base).is_some()) else {
            return Err(format!("ERR invalid expire time in '{}' command", call.spec.name).into());
        };
        let time = Duration::from_millis(u64::try_from(time).unwrap_or(0));
        Ok(if self.is_date() { Expiry::At(time) } else { Expiry::After(time) })
    }

    /// Returns -1 for a key without an expiry of its own.
    pub(super) fn show(self, lifetime: Lifetime, status: &StoreStatus) -> i64 {
        let Lifetime::Until(date) = lifetime else { return -1 };
        let time = millis(if self.is_date() { date } else { date.saturating_sub(wall_clock().max(status.unix)) });
        time.saturating_add(self.unit_ms() / 2) / self.unit_ms()
    }

    const fn is_date(self) -> bool {
        matches!(self, Self::UnixSeconds | Self::UnixMillis)
    }

    const fn unit_ms(self) -> i64 {
        if matches!(self, Self::Seconds | Self::UnixSeconds) { 1000 } else { 1 }
    }
}

/// Since 1970.
pub(in crate::resp) fn wall_clock() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

fn millis(time: Duration) -> i64 {
    i64::try_from(time.as_millis()).unwrap_or(i64::MAX)
}
