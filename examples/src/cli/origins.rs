//! Tells the user which variable, or which line of the configuration file, has set an option that an error names.
//!
//! The notes never have the value, which may be a password or a key.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command};

/// The options that were set somewhere other than on the command line.
#[derive(Debug, Default)]
pub(crate) struct Origins(Vec<Origin>);

#[derive(Debug)]
struct Origin {
    /// The option as messages write it, such as `--tls`. A server's id is `id`.
    option: String,
    /// The variable, or the file and the line.
    place: String,
    flaw: Option<&'static str>,
}

/// The place of each setting in the configuration file, by the id of its option.
pub(super) type FilePlaces = BTreeMap<String, String>;

impl Origins {
    /// Finds the origins for a subcommand. `found` are its arguments, as far as they could be parsed.
    pub(super) fn new(command: &Command, arguments: &[OsString], found: &ArgMatches, in_file: &FilePlaces) -> Self {
        let origin = |arg: &Arg| {
            let id = arg.get_id().as_str();
            let option = arg.get_long().map_or_else(|| id.into(), |long| format!("--{long}"));
            // An option that lacks its value isn't among the parsed ones.
            if found.value_source(id) == Some(ValueSource::CommandLine) || arguments.iter().any(|it| *it == *option) {
                return None;
            }
            if let Some(variable) = arg.get_env()
                && let Some(value) = std::env::var_os(variable)
            {
                return Some(Origin { option, place: variable.display().to_string(), flaw: flaw(&value) });
            }
            let place = in_file.get(id)?.clone();
            Some(Origin { option, place, flaw: flaw(arg.get_default_values().first()?) })
        };
        Self(command.get_arguments().filter_map(origin).collect())
    }

    /// Adds the origins of the options that a message names.
    pub(crate) fn annotate(&self, message: &str) -> String {
        format!("{message}{}", self.note(|origin| origin.is_named_in(message)))
    }

    /// Returns the note for an error of clap, or an empty text if the error isn't about a value from these origins.
    pub(super) fn note_for(&self, error: &clap::Error) -> String {
        match (error.kind(), error.get(ContextKind::InvalidArg)) {
            (ErrorKind::InvalidUtf8, _) => self.note(|origin| origin.flaw == Some(NOT_UTF8)),
            (ErrorKind::InvalidValue | ErrorKind::ValueValidation, Some(ContextValue::String(usage))) => {
                // The usage is `--tls <FILE>`, `--join` or `<ID>`.
                let option = usage.split(' ').next().unwrap_or_default().trim_matches(['<', '>', '[', ']']);
                self.note(|origin| origin.option.eq_ignore_ascii_case(option))
            }
            _ => String::new(),
        }
    }

    fn note(&self, is_involved: impl Fn(&Origin) -> bool) -> String {
        let describe = |Origin { option, place, flaw }: &Origin| match flaw {
            Some(flaw) => format!("{option} comes from {place}, where its value {flaw}"),
            None => format!("{option} comes from {place}"),
        };
        let notes: Vec<String> = self.0.iter().filter(|origin| is_involved(origin)).map(describe).collect();
        if notes.is_empty() { String::new() } else { format!(" ({})", notes.join("; ")) }
    }
}

impl Origin {
    /// Compares whole words, because `--tls` is also the beginning of `--tls-key`.
    fn is_named_in(&self, message: &str) -> bool {
        message.split(|c: char| !c.is_ascii_alphanumeric() && c != '-').any(|word| word == self.option)
    }
}

/// Escapes the invisible characters of the value in an error. A carriage return would even overwrite the message.
pub(super) fn with_visible_value(mut error: clap::Error) -> clap::Error {
    if let Some(ContextValue::String(value)) = error.get(ContextKind::InvalidValue) {
        let escape = |c: char| if matches!(c, '\\' | '\'' | '"') { c.into() } else { c.escape_debug().to_string() };
        let visible = value.chars().map(escape).collect();
        error.insert(ContextKind::InvalidValue, ContextValue::String(visible));
    }
    error
}

/// Appends a note to the first line of an error, before clap's tips.
pub(super) fn with_note(error: clap::Error, note: &str) -> clap::Error {
    if note.is_empty() {
        return error;
    }
    let text = error.to_string();
    let message = text.trim_start_matches("error: ").replacen('\n', &format!("{note}\n"), 1);
    clap::Error::raw(error.kind(), message)
}

/// Describes a mistake in a value that is hard to see where the value is set.
fn flaw(value: &OsStr) -> Option<&'static str> {
    match value.to_str() {
        None => Some(NOT_UTF8),
        Some("") => Some("is empty"),
        Some(text) if text.ends_with('\r') => Some(r"ends with \r, a Windows line ending"),
        Some(text) if text.ends_with('\n') => Some(r"ends with \n, a line ending"),
        Some(_) => None,
    }
}

const NOT_UTF8: &str = "is not UTF-8";
