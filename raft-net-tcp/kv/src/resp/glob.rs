//! Matches the patterns of `KEYS`, `SCAN` and `CONFIG GET`. They have the syntax of Redis: `*`, `?`, `[abc]`, `[^a-c]`,
//! and `\` before a literal character.
//!
//! A matcher that backtracks can take very long for a pattern with many stars, and would delay all other clients
//! (fault P4). This one takes a time that depends only on the length of the text.
//!
//! A pattern consists of stars and of *elements*, each of which matches one byte. The text is compared with all
//! positions of the pattern at once: bit *i* of the state is set if the first *i* elements match the text so far
//! (Baeza-Yates and Gonnet, 1992).

/// A compiled pattern.
pub(super) struct Glob {
    /// Bit *i* of `elements[b]` is set if element *i* matches byte *b*.
    elements: Vec<Bits>,
    /// Bit *i* is set if a star precedes element *i*. Stars are not elements.
    stars: Bits,
    /// The number of elements.
    end: usize,
}

/// One bit for each position of the longest pattern, including that after its last element.
type Bits = [u64; PATTERN_BYTES_MAX / 64 + 1];

/// The longest pattern. Each 64 bytes more would add a word to [`Bits`], and so a step for each byte of every text.
pub(super) const PATTERN_BYTES_MAX: usize = 256;

impl Glob {
    /// Compiles a pattern. Callers limit its length to [`PATTERN_BYTES_MAX`]. Elements that have no bit match nothing.
    pub(super) fn new(mut pattern: &[u8]) -> Self {
        let mut glob = Self { elements: vec![Bits::default(); 256], stars: Bits::default(), end: 0 };
        while let [first, rest @ ..] = pattern {
            if *first == b'*' {
                set(&mut glob.stars, glob.end);
                pattern = rest;
                continue;
            }
            // Try the element with each of the 256 bytes. All attempts return the same rest of the pattern.
            for (byte, elements) in (0..=u8::MAX).zip(&mut glob.elements) {
                let (matches, tail) = match_element(*first, rest, byte);
                if matches {
                    set(elements, glob.end);
                }
                pattern = tail;
            }
            glob.end = glob.end.saturating_add(1);
        }
        glob
    }

    /// Whether the whole text matches the pattern.
    pub(super) fn matches(&self, text: &[u8]) -> bool {
        let mut state = Bits::default();
        set(&mut state, 0);
        for byte in text {
            let Some(elements) = self.elements.get(usize::from(*byte)) else { return false };
            let mut carry = 0;
            for ((state, elements), stars) in state.iter_mut().zip(elements).zip(&self.stars) {
                // A position advances if its element matches the byte. It also stays if a star can consume the byte.
                // `carry` moves a position from one word of the state into the next.
                let matched = *state & elements;
                let stayed = *state & stars;
                *state = stayed | (matched << 1) | carry;
                carry = matched >> 63;
            }
        }

        // The text matches if the position after the last element is reached.
        state.get(self.end / 64).is_some_and(|word| word >> (self.end % 64) & 1 == 1)
    }
}

/// Sets a bit, unless it is out of range.
fn set(bits: &mut Bits, position: usize) {
    if let Some(word) = bits.get_mut(position / 64) {
        *word |= 1 << (position % 64);
    }
}

/// Returns whether the element that begins with `first` matches `byte`, and the rest of the pattern after it.
fn match_element(first: u8, rest: &[u8], byte: u8) -> (bool, &[u8]) {
    match (first, rest) {
        (b'?', _) => (true, rest),
        (b'[', _) => match_set(rest, byte),
        (b'\\', [escaped, tail @ ..]) => (*escaped == byte, tail),
        _ => (first == byte, rest),
    }
}

/// Like [`match_element`], for a set whose `[` is already consumed. Without a closing `]`, the set extends to the end
/// of the pattern.
fn match_set(set: &[u8], byte: u8) -> (bool, &[u8]) {
    let (is_negated, mut rest) = match set {
        [b'^', rest @ ..] => (true, rest),
        rest => (false, rest),
    };
    let mut found = false;
    loop {
        let (from, to, tail) = match rest {
            [] => return (found != is_negated, rest),
            [b']', tail @ ..] => return (found != is_negated, tail),
            [b'\\', one, tail @ ..] => (one, one, tail),
            // As in Redis, a range may be written backwards.
            [from, b'-', to, tail @ ..] => (from.min(to), from.max(to), tail),
            [one, tail @ ..] => (one, one, tail),
        };
        found |= (*from..=*to).contains(&byte);
        rest = tail;
    }
}

/// Returns the bytes that every matching text begins with. A listing needs to read only the keys with this prefix.
pub(super) fn prefix(pattern: &[u8]) -> &[u8] {
    let end = pattern.iter().position(|byte| matches!(byte, b'*' | b'?' | b'[' | b'\\'));
    pattern.get(..end.unwrap_or(pattern.len())).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn matches(pattern: &[u8], text: &[u8]) -> bool {
        Glob::new(pattern).matches(text)
    }

    #[test]
    fn patterns_match_as_in_redis() {
        for (pattern, matching, others) in [
            ("*", vec!["", "a", "ab"], vec![]),
            ("", vec![""], vec!["a"]),
            ("a*c", vec!["ac", "abc", "acc"], vec!["a", "abcd", "bac"]),
            ("a*b*c", vec!["abc", "axbxbc"], vec!["acb"]),
            ("h?llo", vec!["hello"], vec!["hllo", "heello"]),
            ("h[ae]llo", vec!["hello", "hallo"], vec!["hillo"]),
            ("h[^e]llo", vec!["hallo"], vec!["hello"]),
            ("h[a-c]llo", vec!["hbllo"], vec!["hdllo"]),
            ("h[c-a]llo", vec!["hbllo"], vec!["hdllo"]),
            ("\\*", vec!["*"], vec!["a"]),
            ("[\\]]", vec!["]"], vec!["\\"]),
            ("[a", vec!["a"], vec!["b"]),
        ] {
            matching.iter().for_each(|text| assert!(matches(pattern.as_bytes(), text.as_bytes()), "{pattern} {text}"));
            others.iter().for_each(|text| assert!(!matches(pattern.as_bytes(), text.as_bytes()), "{pattern} {text}"));
        }
        assert_eq!(prefix(b"user:*"), b"user:");
        assert_eq!(prefix(b"user"), b"user");
        assert_eq!(prefix(b"[a]"), b"");
    }

    /// Tries every possible end of each star.
    fn matches_slowly(pattern: &[u8], text: &[u8]) -> bool {
        match pattern {
            [] => text.is_empty(),
            [b'*', rest @ ..] => (0..=text.len()).any(|skipped| matches_slowly(rest, &text[skipped..])),
            [first, rest @ ..] => text.split_first().is_some_and(|(byte, text)| {
                let (matches, rest) = match_element(*first, rest, *byte);
                matches && matches_slowly(rest, text)
            }),
        }
    }

    proptest! {
        #[test]
        fn all_positions_at_once_give_the_result_of_a_search(pattern in "[ab*?]{0,8}", text in "[ab]{0,8}") {
            prop_assert_eq!(matches(pattern.as_bytes(), text.as_bytes()), matches_slowly(pattern.as_bytes(), text.as_bytes()));
        }
    }

    #[test]
    fn patterns_of_every_length_match_up_to_the_limit() {
        for length in [63, 64, 65, 127, 128, 255, 256] {
            let text = vec![b'a'; length];
            assert!(matches(&text, &text) && matches(&vec![b'?'; length], &text));
            assert!(!matches(&text, &text[1..]) && !matches(&text[1..], &text));
        }
        assert!(!matches(&[b'a'; 1000], &[b'a'; 1000]));
    }

    #[test]
    fn p4_a_comparison_takes_linear_time() {
        let pattern = b"*a".repeat(128);
        assert!(matches(&pattern, &[b'a'; 128]) && !matches(&pattern, &[b'a'; 127]));
        assert!(!matches(&[&pattern[2..], b"b"].concat(), &[b'a'; 60_000]));
    }
}
