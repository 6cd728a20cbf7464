//! The rules that depend on the source of a command: a line of input, or the arguments of the program.

use raft_kv::literal::{LiteralError, LiteralErrorKind};

use super::arguments::{Comments, is_comment};
use super::{ClientCommand, UsageError};
use crate::common::lines::Line;

impl ClientCommand {
    /// Like [`parse`](Self::parse), for a line from a script or a prompt, which can't be continued on the next one.
    pub fn parse_line(line: &Line) -> Result<Option<Self>, UsageError> {
        use LiteralErrorKind::{Ended, Unclosed};
        let text = line.text().map_err(|error| UsageError::Syntax(error.into()))?;
        // Otherwise, the backslash could become a password or a file name.
        if Comments::Allowed.strip(text).ends_with(" \\") && !is_comment(text) {
            return Err(UsageError::Syntax("a command must fit on one line: a backslash doesn't continue it".into()));
        }
        Self::parse(text).map_err(|error| match error {
            UsageError::Literal { cause: LiteralError { kind: Ended { .. } | Unclosed { .. }, .. }, .. } => {
                UsageError::Syntax(ONE_LINE.into())
            }
            error => error,
        })
    }

    /// Like [`parse`](Self::parse), for the arguments of a program. Those after `lock <name> --` stay as they are.
    pub fn parse_words(words: &[String]) -> Result<Option<Self>, UsageError> {
        // The shell has already removed its comments, and none of ours may swallow a later argument.
        let comments = if words.len() == 1 { Comments::Allowed } else { Comments::Off };
        let mut command = Self::parse_with(&words.join(" "), comments)?;
        if let Some(Self::Lock(lock)) = &mut command
            && let Some([_, program, arguments @ ..]) =
                words.iter().position(|it| it == "--").and_then(|at| words.get(at..))
        {
            lock.program = program.clone();
            lock.arguments = arguments.into();
        }
        Ok(command)
    }
}

const ONE_LINE: &str =
    r"a command must fit on one line: close its quotes and brackets there, and write \n for a line break";
