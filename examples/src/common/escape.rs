//! Makes text that a client has chosen safe to print. A control character could otherwise forge a line, or change the
//! terminal's screen.

use std::borrow::Cow;

use raft_kv::literal::Literal;

/// Returns the name of a user or a role. It is a Python literal, as commands accept it, if the plain name would be
/// unprintable or ambiguous.
pub(crate) fn name_text(name: &str) -> String {
    // A literal escapes backslashes and quotes too, but they are harmless inside a plain name.
    let others = Literal::Str(name.replace(['\\', '\'', '"'], ""));
    let is_plain = !others.to_string().contains('\\') && !name.starts_with(['\'', '"']) && name.trim() == name;
    if is_plain { name.into() } else { Literal::Str(name.into()).to_string() }
}

/// Replaces each control character, except for line breaks and tabs, with an escape such as `\u001b`.
///
/// JSON keeps its value, and needs this too, because `serde_json` only escapes the control characters below the space.
pub(crate) fn without_controls(text: &str) -> Cow<'_, str> {
    let needs_escape = |c: char| c.is_control() && !matches!(c, '\n' | '\t');
    // Most text is printable ASCII. A fold has no early exit, so the compiler can check that with vector instructions.
    let is_plain = text.bytes().fold(true, |all, byte| all & matches!(byte, b' '..=b'~'));
    if is_plain || !text.contains(needs_escape) {
        return text.into();
    }
    let escape = |c: char| if needs_escape(c) { format!("\\u{:04x}", u32::from(c)) } else { c.into() };
    text.chars().map(escape).collect::<String>().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unprintable_and_ambiguous_names_are_quoted() {
        for plain in ["ada", "system:node", "two words", "O'Neil", r"DOMAIN\ada", "Zoë"] {
            assert_eq!(name_text(plain), plain);
        }
        assert_eq!(
            ["a\r\x1b[2K\nb", "\u{9b}", "\u{202e}a", "'a'", "a "].map(name_text),
            [r"'a\r\x1b[2K\nb'", r"'\x9b'", r"'\u202ea'", "\"'a'\"", "'a '"]
        );
    }

    #[test]
    fn control_characters_are_escaped_as_in_json() {
        assert_eq!(without_controls("é\n\t\r\x1b\x7f\u{9b}"), "é\n\t\\u000d\\u001b\\u007f\\u009b");
    }
}
