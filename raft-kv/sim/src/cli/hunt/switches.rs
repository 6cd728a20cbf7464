//! Puts all deliberate bugs into one program, each behind a switch, so that a hunt needs only one build.
//!
//! A function that a bug changes gets a second copy of its body ("mutant schemata", Untch et al., 1993):
//!
//! ```text
//! fn majority(voters: &[NodeId]) -> usize {
//!     if raft_core::has_bug("HalfIsQuorum") { return { voters.len().div_ceil(2) }; }
//!     voters.len() / 2 + 1
//! }
//! ```

use std::collections::BTreeMap;
use std::ops::Range;

use super::bugs::{Edit, SeededBug};

/// The environment variable with the name of the active bug.
pub(super) const VARIABLE: &str = "RAFT_SEEDED_BUG";

/// Returns the `source` of `file` with a switch for each bug that changes it.
pub(super) fn insert(bugs: &[SeededBug], file: &str, source: &str) -> Result<String, String> {
    // The changed bodies, by their offset in `source` and by bug.
    let mut bodies = BTreeMap::new();
    for SeededBug { name, edits, .. } in bugs {
        for Edit { find, replace, .. } in edits.iter().filter(|edit| edit.file == file) {
            let body = enclosing_body(source, find)
                .ok_or_else(|| format!("adapt {name}: {file} must contain exactly once, in a function: {find}"))?;
            let changed = bodies.entry((body.start, name)).or_insert_with(|| source[body].to_owned());
            *changed = changed.replacen(find, replace, 1);
        }
    }
    let mut result = source.to_owned();
    for ((offset, name), body) in bodies.into_iter().rev() {
        result.insert_str(offset, &format!("if raft_core::has_bug({name:?}) {{ return {{\n{body}\n}}; }}\n"));
    }
    if file == "raft-core/src/lib.rs" {
        result += &HAS_BUG.replace("VARIABLE", VARIABLE);
    }
    Ok(result)
}

/// The body of the innermost function around the only occurrence of `text`, without its braces. Relies on the indentation of rustfmt.
fn enclosing_body(source: &str, text: &str) -> Option<Range<usize>> {
    let offset = source.find(text).filter(|first| source.rfind(text) == Some(*first))?;
    source[..offset].rmatch_indices("fn ").find_map(|(keyword, _)| {
        let line = source[..keyword].rsplit('\n').next()?;
        let indentation = line.strip_suffix(line.trim_start())?;
        let start = keyword + source[keyword..].find("{\n")? + 2;
        let end = start + source[start..].find(&format!("\n{indentation}}}"))?;
        (start <= offset && offset + text.len() <= end).then_some(start..end)
    })
}

const HAS_BUG: &str = r#"
extern crate self as raft_core;

#[inline]
pub fn has_bug(name: &str) -> bool {
    use std::{env, string::String, sync::LazyLock};
    static ACTIVE: LazyLock<String> = LazyLock::new(|| env::var("VARIABLE").unwrap_or_default());
    *ACTIVE == name
}
"#;

#[cfg(test)]
mod tests {
    use super::*;

    const SOURCE: &str =
        "const A: u8 = 7;\nfn outer() -> u8 {\n    fn inner() -> u8 {\n        1\n    }\n    2 + 3\n}\n";

    #[test]
    fn the_edits_of_one_bug_share_a_copy_of_the_body() {
        let bug = SeededBug::new("Both", "").in_file("f").replace("2", "4").replace("3", "5");
        let changed = insert(&[bug], "f", "fn f() -> u8 {\n    2 + 3\n}\n").unwrap();
        assert_eq!(
            changed,
            "fn f() -> u8 {\nif raft_core::has_bug(\"Both\") { return {\n    4 + 5\n}; }\n    2 + 3\n}\n"
        );
    }

    #[test]
    fn an_edit_belongs_to_the_innermost_function() {
        let body = |text| &SOURCE[enclosing_body(SOURCE, text).unwrap()];
        assert_eq!(body("1"), "        1");
        assert!(body("2").starts_with("    fn inner") && body("2").ends_with("2 + 3"));
    }

    #[test]
    fn an_edit_is_refused_if_it_is_missing_or_ambiguous_or_outside_a_body() {
        for text in ["9", "-> u8", "7", "outer"] {
            assert_eq!(enclosing_body(SOURCE, text), None, "{text}");
        }
    }
}
