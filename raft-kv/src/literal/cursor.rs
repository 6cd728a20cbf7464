//! A position in the text of a Python literal, and the steps by which the parser reads it.

use super::error::{LiteralError, LiteralErrorKind};

/// Invariant: `at`, a number of bytes, is a character boundary of `text`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cursor<'a> {
    text: &'a str,
    at: usize,
}

impl<'a> Cursor<'a> {
    pub(super) fn new(text: &'a str) -> Self {
        Cursor { text, at: 0 }
    }

    pub(super) fn at(&self) -> usize {
        self.at
    }

    pub(super) fn rest(&self) -> &'a str {
        self.text.get(self.at..).unwrap_or_default()
    }

    pub(super) fn peek(&self) -> Option<char> {
        self.rest().chars().next()
    }

    pub(super) fn bump(&mut self) -> Option<char> {
        let next = self.peek()?;
        self.at += next.len_utf8();
        Some(next)
    }

    pub(super) fn eat(&mut self, expected: &str) -> bool {
        let found = self.rest().starts_with(expected);
        if found {
            self.at += expected.len();
        }
        found
    }

    pub(super) fn take_while(&mut self, wanted: impl Fn(char) -> bool) -> &'a str {
        let rest = self.rest();
        let length = rest.find(|c| !wanted(c)).unwrap_or(rest.len());
        self.at += length;
        rest.get(..length).unwrap_or_default()
    }

    /// Python treats `\n`, `\r\n` and `\r` alike. `\r\n` is one line end.
    pub(super) fn eat_line_end(&mut self) -> bool {
        self.eat("\r\n") || self.eat("\n") || self.eat("\r")
    }

    /// Skips what may stand between two tokens of a line. After a backslash, the line continues on the next one.
    pub(super) fn skip_blanks(&mut self) -> Result<(), LiteralError> {
        loop {
            self.take_while(|c| matches!(c, ' ' | '\t' | '\x0c'));
            let backslash = self.at;
            if !self.eat("\\") {
                return Ok(());
            }
            if !self.eat_line_end() || self.rest().is_empty() {
                return Err(LiteralErrorKind::Found { found: '\\', wanted: "a literal or nothing" }.at(backslash));
            }
        }
    }

    /// Skips what may stand between two tokens in brackets, where lines have no meaning.
    pub(super) fn skip_lines(&mut self) -> Result<(), LiteralError> {
        loop {
            self.skip_blanks()?;
            if self.peek() == Some('#') {
                self.take_while(|c| !matches!(c, '\r' | '\n'));
            }
            if !self.eat_line_end() {
                return Ok(());
            }
        }
    }

    pub(super) fn error(&self, kind: LiteralErrorKind) -> LiteralError {
        kind.at(self.at)
    }

    pub(super) fn unexpected(&self, wanted: &'static str) -> LiteralError {
        self.error(match self.peek() {
            None => LiteralErrorKind::Ended { wanted },
            Some(found) => LiteralErrorKind::Found { found, wanted },
        })
    }
}

/// Approximately the characters of Python's names. A difference only affects error messages.
pub(super) fn is_word(c: char) -> bool {
    c == '_' || c.is_alphanumeric()
}
