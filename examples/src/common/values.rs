//! Parses the lists, paths and times in options, environment variables, configuration files and commands.
//!
//! An ordinary variant has the same result as the plain form. An ambiguous one is refused, because a wrong guess could
//! move a server to an empty directory or expire keys early.

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The items in one occurrence of an option. An option that may be repeated is a `Vec<List<T>>`, where this name keeps
/// clap from treating each item as a value of its own.
pub(crate) type List<T> = Vec<T>;

/// Returns a parser for items that are separated by commas. It ignores blanks around them and extra commas.
pub(crate) fn list<T, E: Display>(
    parse: impl Fn(&str) -> Result<T, E> + Clone,
) -> impl Fn(&str) -> Result<List<T>, String> + Clone {
    move |text| {
        let items = text.split(',').map(str::trim).filter(|item| !item.is_empty());
        let items = items.map(&parse).collect::<Result<List<T>, E>>().map_err(|error| error.to_string())?;
        // An empty list usually comes from a variable that was never set, so it must not select the default.
        if items.is_empty() { Err("the list is empty".into()) } else { Ok(items) }
    }
}

/// Refuses a path that still has syntax which only a shell would remove or expand.
pub(crate) fn path(path: PathBuf) -> Result<PathBuf, String> {
    let text = path.to_string_lossy();
    if text.contains(char::is_control) {
        return Err(format!(
            "the path {text:?} contains a control character: check for Windows line endings, and write / for each \\"
        ));
    }
    if text.trim() != text {
        return Err(format!("the path {text:?} begins or ends with a space: remove it"));
    }
    let advice = match text.chars().next() {
        Some(first @ ('~' | '$' | '%')) => format!("{first} is only expanded by a shell: write the full path"),
        Some('\'' | '"') => "the quotes would become part of the path: remove them".into(),
        Some(first) if CURLY_QUOTES.contains(&first) => {
            "the curly quotes would become part of the path: remove them".into()
        }
        _ => return Ok(path),
    };
    Err(format!("{advice}, or put ./ before it if that really is its name"))
}

/// Refuses a pipe or a device in place of a backup, which is read more than once. A missing file passes, so that the
/// caller reports it like any other failure to open the file.
pub(crate) fn check_not_pipe(path: &Path) -> Result<(), String> {
    if path.exists() && !path.is_file() && !path.is_dir() {
        return Err(format!("{} is not a regular file: save the backup in one first", path.display()));
    }
    Ok(())
}

/// Parses a time such as `500ms`. A number without a unit means seconds.
pub(crate) fn time(text: &str) -> Result<Duration, String> {
    // For `humantime`, this unit is a month.
    if text.split(|c: char| !c.is_alphabetic()).any(|unit| unit == "M") {
        return Err("M could mean minutes or months: write min or months".into());
    }
    let seconds = text.trim().parse().map(Duration::from_secs);
    seconds.or_else(|_| humantime::parse_duration(text)).map_err(|error| error.to_string())
}

/// The characters with which word processors replace `'` and `"`, in various languages.
pub(crate) const CURLY_QUOTES: [char; 12] = ['‘', '’', '‚', '‛', '“', '”', '„', '‟', '«', '»', '‹', '›'];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_may_have_blanks_and_extra_commas_but_must_have_an_item() {
        let numbers = list(str::parse::<u32>);
        for text in ["1,2", "1, 2", " 1 ,\n2,\r\n", ",1,,2"] {
            assert_eq!(numbers(text), Ok(vec![1, 2]), "{text:?}");
        }
        assert_eq!(numbers("1 2"), Err("invalid digit found in string".into()));
        assert_eq!(numbers(" ,"), Err("the list is empty".into()));
    }

    #[test]
    fn a_path_with_the_syntax_of_a_shell_is_refused() {
        for (text, cause) in [
            ("~/raft", "~ is only expanded"),
            ("~ann", "~ is only expanded"),
            ("$HOME/raft", "$ is only expanded"),
            (r"%APPDATA%\raft", "% is only expanded"),
            ("\"/var/raft\"", "the quotes"),
            ("“raft”", "the curly quotes"),
            ("/var/raft\r", "a control character"),
            ("/var/raft ", "a space"),
        ] {
            assert!(path(text.into()).unwrap_err().contains(cause), "{text}");
        }
        for text in ["./~", "a~", "/var/my raft", r"C:\PROGRA~1\raft", "ann’s"] {
            assert_eq!(path(text.into()), Ok(text.into()));
        }
    }

    #[test]
    fn a_time_cannot_have_the_ambiguous_unit() {
        for (text, seconds) in [("5", 5), ("5m", 300), ("5 min", 300), ("1month", 2_630_016)] {
            assert_eq!(time(text), Ok(Duration::from_secs(seconds)));
        }
        for text in ["5M", "1h30M", "5M30s", "5 M"] {
            assert!(time(text).unwrap_err().contains("minutes or months"), "{text}");
        }
    }
}
