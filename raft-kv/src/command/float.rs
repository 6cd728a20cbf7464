//! Adds decimal numbers for [`Edit::AddFloat`](super::Edit::AddFloat).
//!
//! Redis uses the `long double` of the processor, which differs between platforms. But every server must get the same
//! result. So this file emulates that of x86-64, which has 64 significant bits, with big integers.
//!
//! The numbers are in fixed point: each is represented by its product with 2^[`FRACTION_BITS`]. Both operands and their
//! sum are rounded to 64 significant bits, as the processor would do.

use num_bigint::{BigInt, BigUint, Sign};

use super::EditError;

/// Returns the sum with at most 17 decimal places, and without an exponent.
pub(super) fn add(one: &[u8], other: &[u8]) -> Result<Vec<u8>, EditError> {
    let sum = match (parse(one), parse(other)) {
        (Ok(one), Ok(other)) => one + other,
        // An invalid operand is reported before an infinite one.
        (Err(EditError::NotFloat), _) | (_, Err(EditError::NotFloat)) => return Err(EditError::NotFloat),
        (Err(error), _) | (_, Err(error)) => return Err(error),
    };

    // Convert the sum to a whole number of 10^-17. If that is 0, it gets no minus sign.
    let scaled = shift_rounding(&(round(sum.magnitude()) * 10_u64.pow(17)), FRACTION_BITS);
    let sign = if sum.sign() == Sign::Minus && scaled.bits() > 0 { "-" } else { "" };

    // The padding leaves at least one digit before the point.
    let digits = format!("{:0>18}", scaled.to_string());
    let (whole, fraction) = digits.split_at(digits.len().saturating_sub(17));
    let text = format!("{sign}{whole}.{fraction}");
    let text = text.trim_end_matches('0').trim_end_matches('.');
    if text.len() > TEXT_BYTES_MAX { Err(EditError::NotFinite) } else { Ok(text.into()) }
}

/// Converts a decimal number with an optional sign to fixed point.
fn parse(text: &[u8]) -> Result<BigInt, EditError> {
    if text.len() > TEXT_BYTES_MAX {
        return Err(EditError::NotFloat);
    }
    let text = str::from_utf8(text).map_err(|_| EditError::NotFloat)?.to_ascii_lowercase();
    let sign = if text.starts_with('-') { Sign::Minus } else { Sign::Plus };
    match text.strip_prefix(['+', '-']).unwrap_or(&text) {
        "inf" | "infinity" => Err(EditError::NotFinite),
        unsigned => Ok(BigInt::from_biguint(sign, parse_unsigned(unsigned).ok_or(EditError::NotFloat)?)),
    }
}

/// Converts a number such as `12.5e-3` to fixed point, with 64 significant bits.
fn parse_unsigned(text: &str) -> Option<BigUint> {
    let (digits, exponent) = text.split_once('e').unwrap_or((text, "0"));
    let exponent = exponent.parse().ok().filter(|exponent| (-EXPONENT_MAX..=EXPONENT_MAX).contains(exponent))?;
    let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
    let digits = [whole, fraction].concat();
    // `parse_bytes` would also accept a sign and underscores.
    if !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }

    // Read the digits as an integer, and move the decimal point into the exponent.
    // `parse_bytes` fails if there is no digit, as in `.` or `e5`.
    let number = BigUint::parse_bytes(digits.as_bytes(), 10)? << FRACTION_BITS;
    // The limits on the text and the exponent rule out an overflow. It is still checked, because input must never cause
    // a panic.
    let exponent = i32::checked_sub(exponent, i32::try_from(fraction.len()).ok()?)?;
    let power = BigUint::from(10_u8).pow(exponent.unsigned_abs());
    if exponent >= 0 {
        return Some(round(&(number * power)));
    }

    let mut quotient = &number / &power;
    // If the division has dropped a remainder, the true value is slightly higher. The lowest bit records that, so that
    // `round` does not take it for an exact half.
    if &quotient * power != number {
        quotient.set_bit(0, true);
    }
    Some(round(&quotient))
}

/// Rounds to 64 significant bits.
fn round(number: &BigUint) -> BigUint {
    let dropped = number.bits().saturating_sub(64);
    shift_rounding(number, dropped) << dropped
}

/// Divides by 2^`bits`. It rounds to the nearest number, and an exact half to the even one.
fn shift_rounding(number: &BigUint, bits: u64) -> BigUint {
    let Some(half) = bits.checked_sub(1) else { return number.clone() };
    let is_at_least_half = number.bit(half);
    let is_odd = number.bit(bits);
    let has_lower_bits = number.trailing_zeros() < Some(half);
    let rounds_up = is_at_least_half && (is_odd || has_lower_bits);
    (number >> bits) + u8::from(rounds_up)
}

/// This limit and the next one bound the size of the big integers, and thus the work of an addition (fault P6).
const TEXT_BYTES_MAX: usize = 400;
const EXPONENT_MAX: i32 = 400;

/// The bits after the binary point. The smallest number is above 10^-800, or about 2^-2658, and so keeps more than 64
/// bits.
const FRACTION_BITS: u64 = 2800;

/// The work of one addition, in the unit of `CommandNeeds::work`: as much as copying 16 KiB.
pub(super) const WORK: usize = 16 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    fn sum(one: &str, other: &str) -> Result<String, EditError> {
        add(one.as_bytes(), other.as_bytes()).map(|sum| String::from_utf8(sum).unwrap())
    }

    #[test]
    fn sums_have_the_digits_of_redis() {
        for (one, other, expected) in [
            ("0.1", "0.2", "0.3"),
            ("10.50", "0.1", "10.6"),
            ("5.0e3", "2.0E+2", "5200"),
            ("1000", "1.8", "1001.79999999999999999"),
            ("17179869184", "1.5", "17179869185.5"),
            ("18446744073709551616", "1", "18446744073709551616"),
            ("18446744073709551616", "3", "18446744073709551620"),
            ("-.5", "+0.", "-0.5"),
            ("1", "-1", "0"),
            ("0", "-1e-400", "0"),
        ] {
            assert_eq!(sum(one, other).as_deref(), Ok(expected), "{one} + {other}");
        }
    }

    #[test]
    fn p6_only_short_finite_numbers_are_added() {
        for text in ["", ".", "-", "+-1", " 1", "1 ", "1e", "e1", "1_0", "1.2.3", "nan", "1e401", &"0".repeat(401)] {
            assert_eq!([sum(text, "inf"), sum("1", text)], [const { Err(EditError::NotFloat) }; 2], "{text}");
        }
        assert_eq!([sum("1", "-Inf"), sum("9e400", "1")], [const { Err(EditError::NotFinite) }; 2]);
    }
}
