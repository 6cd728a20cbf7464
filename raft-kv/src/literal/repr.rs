//! Prints a literal exactly like Python's `repr`.
//!
//! Containers are simple. Most of this file covers the two places where Rust's formatting differs from Python's: the
//! digits and the notation of floats, and the quotes and escapes of strings.

use std::fmt::{self, Display, Formatter, Write};

use unicode_properties::{GeneralCategoryGroup, UnicodeGeneralCategory};

use super::Literal;

impl Display for Literal {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Literal::None => f.write_str("None"),
            Literal::Ellipsis => f.write_str("Ellipsis"),
            Literal::Bool(true) => f.write_str("True"),
            Literal::Bool(false) => f.write_str("False"),
            Literal::Int(value) => write!(f, "{value}"),
            Literal::Float(value) => f.write_str(&float(*value, ".0")),
            Literal::Complex { re, im } => complex(f, *re, *im),
            Literal::Str(text) => quoted(f, text.as_bytes(), text.chars(), is_printable),
            // In bytes, everything outside ASCII is escaped.
            Literal::Bytes(value) => {
                f.write_char('b')?;
                quoted(f, value, value.iter().copied().map(char::from), |_| false)
            }
            // Without its comma, `(1,)` would be a number in brackets.
            Literal::Tuple(items) => sequence(f, "(", items, if items.len() == 1 { ",)" } else { ")" }),
            Literal::List(items) => sequence(f, "[", items, "]"),
            // `{}` would be a dict.
            Literal::Set(items) if items.is_empty() => f.write_str("set()"),
            Literal::Set(items) => sequence(f, "{", items, "}"),
            Literal::Dict(entries) => {
                let entries = entries.iter().map(|(key, value)| fmt::from_fn(move |f| write!(f, "{key}: {value}")));
                sequence(f, "{", entries, "}")
            }
        }
    }
}

/// Writes items between two brackets, separated by commas.
fn sequence(f: &mut Formatter<'_>, open: &str, items: impl IntoIterator<Item: Display>, close: &str) -> fmt::Result {
    f.write_str(open)?;
    for (index, item) in items.into_iter().enumerate() {
        if index > 0 {
            f.write_str(", ")?;
        }
        write!(f, "{item}")?;
    }
    f.write_str(close)
}

/// Writes a complex number: `2j`, or `(1+2j)`. Unlike floats, its parts have no `.0`.
fn complex(f: &mut Formatter<'_>, re: f64, im: f64) -> fmt::Result {
    let imaginary = float(im, "");
    // Python omits a real part of 0.0, but prints one of -0.0.
    if re == 0.0 && re.is_sign_positive() {
        return write!(f, "{imaginary}j");
    }
    let sign = if imaginary.starts_with('-') { "" } else { "+" };
    write!(f, "({}{sign}{imaginary}j)", float(re, ""))
}

/// Returns the text of a float. `whole_suffix` is appended to a number without fraction and exponent.
fn float(value: f64, whole_suffix: &str) -> String {
    if value.is_nan() {
        return "nan".to_owned();
    }
    let scientific = shortest(value);
    // An infinity has no exponent. Rust prints it as `inf`, like Python.
    let Some((mantissa, exponent)) = scientific.split_once('e') else {
        return scientific;
    };

    // Python writes no exponent from 0.0001 up to, but not including, 1e16.
    match exponent.parse::<isize>() {
        Ok(-4..16) if value.fract() == 0.0 => format!("{value}{whole_suffix}"),
        Ok(exponent @ -4..16) => {
            // The same digits as in `scientific`: moving the point by `exponent` places changes the number of decimals.
            let decimals = mantissa.split_once('.').map_or(0, |(_, fraction)| fraction.len());
            format!("{value:.*}", decimals.saturating_sub_signed(exponent))
        }
        // Python's exponent has a sign and at least two digits: `1e-05`.
        Ok(exponent) => format!("{mantissa}e{exponent:+03}"),
        Err(_) => scientific,
    }
}

/// Returns the shortest scientific notation that parses as `value`, with the digits that Python chooses.
///
/// Of two equally near candidates, Rust returns the greater one and Python the even one. Rounding to the same number of
/// digits gives the even one, but may miss `value` next to a power of two. There is no tie in that case.
fn shortest(value: f64) -> String {
    let shortest = format!("{value:e}");
    let digits = shortest.bytes().take_while(|&byte| byte != b'e').filter(u8::is_ascii_digit).count();
    let rounded = format!("{value:.*e}", digits.saturating_sub(1));
    if rounded.parse() == Ok(value) { rounded } else { shortest }
}

/// Writes a str or bytes with its quotes and escapes. `chars` are the characters of `bytes`, and `is_shown` selects the
/// non-ASCII ones that need no escape.
fn quoted(
    f: &mut Formatter<'_>,
    bytes: &[u8],
    chars: impl Iterator<Item = char>,
    is_shown: impl Fn(char) -> bool,
) -> fmt::Result {
    // Python uses single quotes, or double quotes if that avoids escapes.
    let quote = if bytes.contains(&b'\'') && !bytes.contains(&b'"') { b'"' } else { b'\'' };
    let is_plain = |byte: u8| matches!(byte, b' '..=b'~') & (byte != b'\\') & (byte != quote);

    f.write_char(quote.into())?;
    // Unlike `all`, a fold has no early exit, so the compiler can use vector instructions.
    if bytes.iter().fold(true, |all, &byte| all & is_plain(byte))
        && let Ok(text) = str::from_utf8(bytes)
    {
        f.write_str(text)?;
    } else {
        // One call of the formatter per character would take several times as long as this buffer.
        let mut text = String::with_capacity(2 * bytes.len());
        for c in chars {
            let needs_no_escape = if c.is_ascii() { is_plain(c as u8) } else { is_shown(c) };
            if needs_no_escape { text.push(c) } else { push_escape(&mut text, c) }
        }
        f.write_str(&text)?;
    }
    f.write_char(quote.into())
}

/// Appends the escape sequence of a character.
#[inline]
fn push_escape(text: &mut String, c: char) {
    let mut push_code = |prefix: &str, digits: u32| {
        text.push_str(prefix);
        for digit in (0..digits).rev() {
            text.extend(char::from_digit((u32::from(c) >> (4 * digit)) & 0xf, 16));
        }
    };
    match c {
        '\\' | '\'' | '"' | '\n' | '\r' | '\t' => text.extend(c.escape_default()),
        // All other characters get the shortest escape that has room for their code.
        '\0'..='\u{ff}' => push_code("\\x", 2),
        '\u{100}'..='\u{ffff}' => push_code("\\u", 4),
        _ => push_code("\\U", 8),
    }
}

/// Whether Python prints this non-ASCII character without an escape (`str.isprintable`).
fn is_printable(c: char) -> bool {
    !matches!(c.general_category_group(), GeneralCategoryGroup::Other | GeneralCategoryGroup::Separator)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn floats_print_as_python_prints_them() {
        for (value, printed) in [
            (1.0, "1.0"),
            (-0.0, "-0.0"),
            (1e15, "1000000000000000.0"),
            (1e16, "1e+16"),
            (1.5e100, "1.5e+100"),
            (0.0001, "0.0001"),
            (0.00001, "1e-05"),
            (5e-324, "5e-324"),
            (-120.0, "-120.0"),
            (-0.00123, "-0.00123"),
            // Ties between 16 digits or 17: exactly 2.98023223876953125e-8 and 1125899906842624.25.
            (2_f64.powi(-25), "2.9802322387695312e-08"),
            (2_f64.powi(50) + 0.25, "1125899906842624.2"),
            (f64::INFINITY, "inf"),
            (-f64::INFINITY, "-inf"),
            (-f64::NAN, "nan"),
        ] {
            assert_eq!(Literal::Float(value).to_string(), printed);
        }
    }

    #[test]
    fn complex_numbers_print_as_python_prints_them() {
        for (re, im, printed) in [
            (1.0, 2.0, "(1+2j)"),
            (0.0, 1.0, "1j"),
            (0.0, -0.0, "-0j"),
            (-0.0, -2.0, "(-0-2j)"),
            (1.5, 1e16, "(1.5+1e+16j)"),
            (f64::INFINITY, f64::NAN, "(inf+nanj)"),
        ] {
            assert_eq!(Literal::Complex { re, im }.to_string(), printed);
        }
    }

    #[test]
    fn strings_print_as_python_prints_them() {
        for (text, printed) in [
            ("a", "'a'"),
            ("it's", "\"it's\""),
            ("it's \"", "'it\\'s \"'"),
            ("\0\t\n\r\x7f\\", "'\\x00\\t\\n\\r\\x7f\\\\'"),
            ("é\u{a0}\u{ad}", "'é\\xa0\\xad'"),
            ("\u{200b}\u{e000}\u{2028}", "'\\u200b\\ue000\\u2028'"),
            ("\u{1f980}\u{e0001}", "'\u{1f980}\\U000e0001'"),
        ] {
            assert_eq!(Literal::Str(text.to_owned()).to_string(), printed);
        }
        assert_eq!(Literal::Bytes(b"it's\x00\xff\n".to_vec()).to_string(), "b\"it's\\x00\\xff\\n\"");
    }

    #[test]
    fn any_single_byte_among_plain_text_prints_with_its_escape() {
        let plain = "a".repeat(40);
        for byte in (0..=u8::MAX).filter(|byte| !b"'\"".contains(byte)) {
            let literal = Literal::Bytes([plain.as_bytes(), &[byte], plain.as_bytes()].concat());
            assert_eq!(literal.to_string(), format!("b'{plain}{}{plain}'", byte.escape_ascii()));
        }
    }
}
