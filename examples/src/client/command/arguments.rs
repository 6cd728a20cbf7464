//! Reads the arguments of a command from left to right: literals, words and options.

use std::time::Duration;

use raft_kv::literal::Literal;
use raft_kv::store::LeaseId;

use super::UsageError;

pub(super) struct Arguments<'a> {
    /// Begins with no blank.
    rest: &'a str,
    /// For errors.
    usage: &'static str,
}

impl<'a> Arguments<'a> {
    pub(super) fn new(text: &'a str, usage: &'static str) -> Self {
        Self { rest: text.trim(), usage }
    }

    pub(super) const fn rest(&self) -> &'a str {
        self.rest
    }

    /// Whether an argument follows that is not an option.
    pub(super) fn has_argument(&self) -> bool {
        !self.rest.is_empty() && !self.has_option()
    }

    pub(super) fn has_option(&self) -> bool {
        self.rest.strip_prefix("--").is_some_and(|name| name.starts_with(|c: char| c.is_ascii_lowercase()))
    }

    /// Skips a keyword, an option or a symbol, if it is next.
    pub(super) fn eat(&mut self, token: &str) -> bool {
        let is_word = token.ends_with(char::is_alphabetic);
        let continues = |c: char| is_word && (c.is_alphabetic() || c == '-');
        let Some(mut after) = self.rest.strip_prefix(token).filter(|after| !after.starts_with(continues)) else {
            return false;
        };
        if token.starts_with("--") {
            after = after.strip_prefix('=').unwrap_or(after);
        }
        self.rest = after.trim_start();
        true
    }

    /// Reads the value of an option, if that option is next.
    pub(super) fn option<T>(
        &mut self,
        name: &str,
        value: fn(&mut Self) -> Result<T, UsageError>,
    ) -> Result<Option<T>, UsageError> {
        self.eat(name).then(|| value(self)).transpose()
    }

    pub(super) fn literal(&mut self) -> Result<Literal, UsageError> {
        if !self.has_argument() {
            return Err(self.error());
        }
        let (literal, after) =
            Literal::parse_prefix(self.rest).map_err(|cause| UsageError::Literal { cause, usage: self.usage })?;
        self.rest = after.trim_start();
        Ok(literal)
    }

    /// The text up to the next blank or semicolon.
    pub(super) fn word(&mut self) -> &'a str {
        let end = self.rest.find(|c: char| c.is_whitespace() || c == ';').unwrap_or(self.rest.len());
        let (word, after) = self.rest.split_at(end);
        self.rest = after.trim_start();
        word
    }

    pub(super) fn number(&mut self) -> Result<u64, UsageError> {
        self.parsed("a number", |word| word.parse().ok())
    }

    pub(super) fn positive(&mut self) -> Result<u64, UsageError> {
        self.parsed("a number from 1", |word| word.parse().ok().filter(|number| *number > 0))
    }

    pub(super) fn time(&mut self) -> Result<Duration, UsageError> {
        self.parsed("a time, such as 30s or 5min", |word| time(word).ok().filter(|time| !time.is_zero()))
    }

    pub(super) fn lease(&mut self) -> Result<LeaseId, UsageError> {
        self.parsed("the id of a lease, as lease grant prints it", |word| {
            u64::from_str_radix(word, 16).ok().map(LeaseId)
        })
    }

    pub(super) fn parsed<T>(&mut self, expected: &str, parse: fn(&str) -> Option<T>) -> Result<T, UsageError> {
        let word = self.word();
        parse(word).ok_or_else(|| match word {
            "" => self.error_with(format!("expected {expected}")),
            _ => self.error_with(format!("{word} is not {expected}")),
        })
    }

    /// Fails if there are further arguments.
    pub(super) fn end(&mut self) -> Result<(), UsageError> {
        if self.has_option() {
            let option = self.word();
            return Err(UsageError::Syntax(format!(
                "{option} is not possible here; the command `help all` lists the options"
            )));
        }
        if self.rest.is_empty() { Ok(()) } else { Err(self.error()) }
    }

    pub(super) fn error(&self) -> UsageError {
        UsageError::Syntax(format!("usage: {}", self.usage))
    }

    pub(super) fn error_with(&self, problem: impl std::fmt::Display) -> UsageError {
        UsageError::Syntax(format!("{problem} (usage: {})", self.usage))
    }
}

/// A time such as `500ms`. Without a unit: seconds.
pub(crate) fn time(text: &str) -> Result<Duration, humantime::DurationError> {
    text.parse().map(Duration::from_secs).or_else(|_| humantime::parse_duration(text))
}
