//! Translates the Redis commands that read or change the expiry of a key, such as `EXPIRE` and `TTL`, and converts
//! their times.
//!
//! The dates in the log decide when a key expires. So a relative time goes to the store as it is. The clock of this
//! server only serves to reject a time that would overflow.

use std::time::{Duration, SystemTime};

use raft_kv::store::{
    CanonicalKey, Comparison, Condition, Expiry, Field, Key, KeyRange, KvQuery, LeaseId, Lifetime, Operation,
    StoreStatus,
};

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

/// `EXPIRE key time [NX | XX | GT | LT]`, and its variants for the other formats.
///
/// The options are conditions: the key has no expiry (`NX`), it has one (`XX`), or the new one is later (`GT`) or
/// earlier (`LT`) than the present one. A lease is an expiry too. It may be renewed forever, so it counts as later than
/// any date.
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
    }
    if gt && lt {
        return Err("ERR GT and LT options at the same time are not compatible".into());
    }

    let key = canonical(call.word(1));
    // Unlike `SET`, this accepts a time of 0 or less, which deletes the key.
    let expiry = format.parse(call, call.word(2), i64::MIN)?;
    let present = |comparison, other| Condition::new(&key, comparison, Field::Expiry(other));
    // The key must exist. No comparison of the expiry holds for a missing key, so each of them implies that.
    let conditions = if nx {
        is_permanent(&key)
    } else if gt {
        vec![present(Comparison::Less, expiry)]
    } else if lt {
        vec![present(Comparison::Greater, expiry)]
    } else {
        vec![Condition::exists(&key, true)]
    };
    let change = if xx { replace_expiry } else { change_expiry };
    write(WriteReplyForm::Flag, change(call.word(1), conditions, expiry))
}

/// `PERSIST key`: removes the expiry.
pub(in crate::resp) fn persist(call: &Call<'_>) -> Translation {
    let exists = Condition::exists(canonical(call.word(1)), true);
    write(WriteReplyForm::Flag, replace_expiry(call.word(1), vec![exists], Expiry::Never))
}

/// `TTL key`, and its variants for the other formats. The record of the key has the date, and the status has the
/// current time. For a key on a lease, the connection looks up the date with `LocalStore::resolve_lease`.
pub(in crate::resp) fn ttl(call: &Call<'_>, format: TimeFormat) -> Translation {
    read(ReadReplyForm::Expiry(format), [names_in(KeyRange::key(canonical(call.word(1))), 1), KvQuery::Status])
}

/// Returns the operations that set the expiry of a key and keep its value, if the conditions hold. These must imply
/// that the key exists: otherwise the write could fail, and undo the other commands of its transaction.
pub(super) fn change_expiry(name: &[u8], conditions: Vec<Condition>, expiry: Expiry) -> Vec<Operation> {
    only_if(conditions, [write_expiry(name, expiry)])
}

/// Like [`change_expiry`], but only for a key that has a date or a lease.
pub(super) fn replace_expiry(name: &[u8], conditions: Vec<Condition>, expiry: Expiry) -> Vec<Operation> {
    only_if(conditions, Operation::branch(is_permanent(&canonical(name)), Vec::new(), vec![write_expiry(name, expiry)]))
}

/// Returns the conditions that a key exists, and has neither a date nor a lease.
fn is_permanent(canonical: &CanonicalKey) -> Vec<Condition> {
    let fields = [Field::Expiry(Expiry::Never), Field::Lease(LeaseId(0))];
    fields.map(|field| Condition::new(canonical, Comparison::Equal, field)).into()
}

fn write_expiry(name: &[u8], expiry: Expiry) -> Operation {
    Operation::Write { key: Key::of_bytes(name), value: None, expiry }
}

impl TimeFormat {
    /// Parses a time in this format. The number must be at least `min`. As in Redis, the resulting date must fit in an
    /// `i64` of milliseconds.
    pub(super) fn parse(self, call: &Call<'_>, word: &[u8], min: i64) -> Result<Expiry, ErrorText> {
        let base_ms = if self.is_date() { 0 } else { millis(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()) };
        let number = integer(word)?;
        let time = match number.checked_mul(self.unit_ms()) {
            Some(time_ms) if number >= min && time_ms.checked_add(base_ms).is_some() => time_ms,
            _ => return Err(format!("ERR invalid expire time in '{}' command", call.spec.name).into()),
        };

        // A negative time has passed already, and so has 0.
        let time = Duration::from_millis(u64::try_from(time).unwrap_or(0));
        Ok(if self.is_date() { Expiry::At(time) } else { Expiry::After(time) })
    }

    /// Returns the expiry of a key in this format, rounded to the nearest unit. Returns -1 for a key without a date.
    pub(super) fn show(self, lifetime: Lifetime, status: &StoreStatus) -> i64 {
        let Lifetime::Until(date) = lifetime else { return -1 };
        let time = millis(if self.is_date() { date } else { date.saturating_sub(status.unix) });
        time.saturating_add(self.unit_ms() / 2) / self.unit_ms()
    }

    const fn is_date(self) -> bool {
        matches!(self, Self::UnixSeconds | Self::UnixMillis)
    }

    const fn unit_ms(self) -> i64 {
        if matches!(self, Self::Seconds | Self::UnixSeconds) { 1000 } else { 1 }
    }
}

fn millis(time: Duration) -> i64 {
    i64::try_from(time.as_millis()).unwrap_or(i64::MAX)
}
