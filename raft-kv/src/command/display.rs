//! Formats keys, ranges and the outcomes of commands as text for people.

use std::fmt;

use super::{CanonicalKey, Key, KeyRange, OperationOutcome, Outcomes};

/// The Python literal, or the canonical bytes in hexadecimal if there is none.
impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.to_literal() {
            Some(literal) => literal.fmt(f),
            None => write!(f, "<key {}>", base16ct::lower::encode_string(self.canonical.as_raw())),
        }
    }
}

/// In the syntax of `raftkv client`, such as `b'jobs/' --prefix`.
impl fmt::Display for KeyRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = |canonical: &CanonicalKey| Key { canonical: canonical.clone(), literal: None };
        let start = key(&self.start);
        match &self.end {
            // The special forms come first, because the general ones below would match them too.
            _ if *self == Self::ALL => f.write_str("all keys"),
            _ if self.single().is_some() => start.fmt(f),
            _ if *self == Self::prefix(&self.start) => write!(f, "{start} --prefix"),
            Some(end) => write!(f, "{start} --end {}", key(end)),
            None => write!(f, "{start} and all later keys"),
        }
    }
}

/// The outcome of a single operation, or a summary of a transaction.
impl fmt::Display for Outcomes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The outcomes end with the operation that has aborted the command, so this is also its number.
        let count = self.len();
        match &self[..] {
            [single] => single.fmt(f),
            [.., OperationOutcome::Failed(error)] => write!(f, "nothing changed: operation {count}: {error}"),
            _ if self.is_committed() => write!(f, "committed: {count} operations"),
            _ => write!(f, "nothing changed: the condition of operation {count} is not met"),
        }
    }
}

/// A short description. It omits values, because only the caller can choose how to display them.
impl fmt::Display for OperationOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = match self {
            Self::Deleted { existed: true } => "deleted",
            Self::Deleted { existed: false } => "nothing to delete: the key does not exist",
            Self::Swapped => "swapped",
            Self::NotSwapped { actual: Some(_) } => "not swapped: the value is not the expected one",
            Self::NotSwapped { actual: None } => "not swapped: the key does not exist",
            Self::Added { sum } => return write!(f, "added: {sum}"),
            Self::NotAdded => "not added: the value or the sum is not a 64-bit integer",
            Self::Read { is_expected: true, .. } => "read",
            Self::Read { is_expected: false, .. } => "read: not the expected reply",
            Self::Checked { holds: true } => "the conditions hold",
            Self::Checked { holds: false } => "a condition does not hold",
            Self::Skipped => "skipped",
            Self::Applied { revision } => return write!(f, "success: revision {revision}"),
            Self::Edited { length } => return write!(f, "edited: {length} bytes"),
            Self::NotEdited(error) => return write!(f, "not changed: {error}"),
            Self::DeletedRange { count, .. } => return write!(f, "deleted {count} keys"),
            Self::Lease { lease, .. } => return write!(f, "lease {} for {:?}", lease.id, lease.ttl),
            Self::Malformed { what } => return write!(f, "malformed: {what}"),
            Self::Failed(error) => return write!(f, "nothing changed: {error}"),
        };
        f.write_str(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::literal::Literal;

    #[test]
    fn a_key_never_shows_the_literal_of_another_key() {
        let key = |text: &str| Key::from(&Literal::parse(text).unwrap());
        let forged = |text| Key { literal: key("1").literal, ..key(text) }.to_string();
        assert_eq!([forged("True"), forged("'owner'")], ["1", "'owner'"]);
        assert!(forged("2").starts_with("<key "));
    }
}
