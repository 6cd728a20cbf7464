//! Integer arithmetic on values, for [`Operation::Add`](super::Operation::Add).
//!
//! Our client stores a counter as a Python int, and a Redis client as decimal digits. So a number can be an int, a str
//! or bytes, and keeps that type.

use super::Value;
use crate::literal::Literal;

impl Value {
    /// Adds to the number in `value`, or to `b'0'` for a missing key. Returns the sum, and the new value with the type
    /// of the old one. Returns `None` if the value or the sum is not a 64-bit integer.
    pub(crate) fn plus(value: Option<&[u8]>, amount: i64) -> Option<(i64, Self)> {
        let literal = match value {
            // Decoding a large literal would take long.
            Some(value) if value.len() > NUMBER_BYTES_MAX => return None,
            Some(value) => Literal::decode(value).ok()?,
            None => Literal::Bytes(b"0".to_vec()),
        };
        let (sum, literal) = match literal {
            Literal::Int(number) => {
                let sum = i64::try_from(&number).ok()?.checked_add(amount)?;
                (sum, Literal::Int(sum.into()))
            }
            Literal::Str(text) => {
                let sum = parse_exact(&text)?.checked_add(amount)?;
                (sum, Literal::Str(sum.to_string()))
            }
            Literal::Bytes(bytes) => {
                let sum = parse_exact(std::str::from_utf8(&bytes).ok()?)?.checked_add(amount)?;
                (sum, Literal::Bytes(sum.to_string().into_bytes()))
            }
            _ => return None,
        };
        Some((sum, Self::from(&literal)))
    }
}

/// The longest encoded value that is decoded as a number. Every 64-bit integer is shorter, also as text.
pub(super) const NUMBER_BYTES_MAX: usize = 64;

/// Parses an integer in its shortest decimal form. Like Redis, it refuses other forms, such as `+1` and `01`.
fn parse_exact(text: &str) -> Option<i64> {
    text.parse().ok().filter(|number: &i64| number.to_string() == text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn added(text: &str, amount: i64) -> Option<(i64, String)> {
        let value = Value::from(&Literal::parse(text).unwrap());
        let (sum, value) = Value::plus(Some(&value.0), amount)?;
        Some((sum, Literal::decode(&value.0).unwrap().to_string()))
    }

    #[test]
    fn a_number_keeps_its_type() {
        for (before, after) in [("41", "42"), ("'41'", "'42'"), ("b'41'", "b'42'")] {
            assert_eq!(added(before, 1), Some((42, after.into())));
        }
        assert_eq!(added("b'-1'", 1), Some((0, "b'0'".into())));
        assert_eq!(Value::plus(None, -7), Some((-7, Value::from(&Literal::Bytes(b"-7".to_vec())))));
    }

    #[test]
    fn only_64_bit_integers_can_be_added_to() {
        let largest = i64::MAX.to_string();
        for text in ["1.0", "True", "None", "[1]", "''", "b''", "' 1'", "'01'", "b'+1'", "'-0'", "b'\\xff'"] {
            assert_eq!(added(text, 1), None, "{text}");
        }
        assert_eq!(added(&format!("'{}1'", "0".repeat(99)), 1), None);
        for text in [largest.clone(), format!("b'{largest}'"), format!("{largest}0"), format!("'{largest}0'")] {
            assert_eq!(added(&text, 1), None, "{text}");
        }
        assert_eq!(Value::plus(Some(b"no literal"), 1), None);
    }
}
