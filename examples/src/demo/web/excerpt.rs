//! Shortens long keys and values for the page.

use unicode_segmentation::UnicodeSegmentation as _;

/// Replaces the middle of a long text with a note. It cuts only between graphemes, so an emoji or a letter with an
/// accent stays whole.
pub(super) fn excerpt(text: &str) -> String {
    let length = text.chars().count();
    if length <= WHOLE_CHARS_MAX {
        return text.into();
    }
    let head: String = leading(text.graphemes(true), HEAD_CHARS_MAX).into_iter().collect();
    let tail: String = leading(text.graphemes(true).rev(), TAIL_CHARS_MAX).into_iter().rev().collect();
    let omitted = length - head.chars().count() - tail.chars().count();
    format!("{head}[… {omitted} characters omitted …]{tail}")
}

/// Returns the first graphemes, up to a number of characters. A single grapheme can have any length.
fn leading<'a>(graphemes: impl Iterator<Item = &'a str>, chars_max: usize) -> Vec<&'a str> {
    let mut taken = Vec::new();
    let mut chars = 0;
    for grapheme in graphemes {
        chars += grapheme.chars().count();
        if chars > chars_max {
            break;
        }
        taken.push(grapheme);
    }
    taken
}

/// A few lines of the page. An excerpt with its note is always shorter than this.
const WHOLE_CHARS_MAX: usize = 400;

const HEAD_CHARS_MAX: usize = 240;

/// Enough for the remark at the end of a retried request.
const TAIL_CHARS_MAX: usize = 60;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_text_is_unchanged() {
        let text = "😀 ".repeat(200);
        assert_eq!(excerpt(&text), text);
    }

    #[test]
    fn an_excerpt_has_whole_graphemes_and_counts_the_omitted_characters() {
        // Each has two characters, so the quotes put both limits inside a grapheme.
        for grapheme in ["🇩🇪", "👍🏽", "e\u{301}"] {
            let expected = format!("'{}[… 704 characters omitted …]{}'", grapheme.repeat(119), grapheme.repeat(29));
            assert_eq!(excerpt(&format!("'{}'", grapheme.repeat(500))), expected);
        }
        assert_eq!(excerpt(&format!("'e{}'", "\u{301}".repeat(999))), "'[… 1000 characters omitted …]'");
    }
}
