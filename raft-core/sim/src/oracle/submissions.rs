//! Invariant 20: a submitted command applies at most once, as its outcome says, and in the order of the calls.
//!
//! The simulator appends a unique tag to each command that it submits, and the
//! [`WatchedMachine`](super::WatchedMachine) removes it. So this check depends neither on batch numbers nor on the
//! sessions of the application.

use std::collections::BTreeMap;
use std::time::Duration;

use raft_core::machine::Position;
use raft_core::replica::Outcome;
use raft_core::{LogIndex, NodeId, Term};

use super::past::check;
use crate::report::Failure;

/// All submitted commands. The tag of a command is its position in `commands`.
#[derive(Debug, Default)]
pub(crate) struct Submissions {
    commands: Vec<Submission>,
    /// For each process, the highest tag that was applied.
    last_applied: BTreeMap<ProcessId, usize>,
}

/// A server and its boot id.
type ProcessId = (NodeId, u64);

/// One submitted command, and what has happened to it.
#[derive(Debug)]
struct Submission {
    process: ProcessId,
    /// The time of the submission on the fastest clock (`times.rs`).
    submitted: Duration,
    /// The only term in which the command may apply, if it is *fenced*.
    fence: Option<Term>,
    /// Where the command was first applied: the entry, and the number of the command in it.
    applied_at: Option<(LogIndex, u32)>,
    is_refused: bool,
}

impl Submissions {
    /// Records a submission. Returns its tag, and the command with the tag appended.
    pub(crate) fn submit(
        &mut self,
        process: ProcessId,
        submitted: Duration,
        fence: Option<Term>,
        command: &[u8],
    ) -> (usize, Vec<u8>) {
        let tag = self.commands.len();
        self.commands.push(Submission { process, submitted, fence, applied_at: None, is_refused: false });
        (tag, [command, &(tag as u64).to_le_bytes(), TAG_MARK].concat())
    }

    /// Returns the time of a submission on the fastest clock.
    pub(crate) fn submitted(&self, tag: usize) -> Option<Duration> {
        self.commands.get(tag).map(|command| command.submitted)
    }

    /// Checks and records a command that any server applies. The first calls for all commands must be in the order of
    /// the log.
    pub(crate) fn applied(&mut self, tag: usize, at: &Position) -> Result<(), Failure> {
        let Some(command) = self.commands.get_mut(tag) else { return Ok(()) };
        let server = command.process.0;
        let index = at.index;
        let fails = |what: &str| format!("command {tag}, submitted to server {server}, is applied at {index}, {what}");
        check(!command.is_refused, RULE, || fails("although it was refused"))?;
        check(command.fence.is_none_or(|term| term == at.term), "fencing", || fails("after the end of its term"))?;
        // Other servers and replays apply the command again, which is correct at the same position.
        if let Some(first) = command.applied_at {
            return check(first == (index, at.number), RULE, || fails(&format!("and at {}", first.0)));
        }
        command.applied_at = Some((index, at.number));
        // Tags ascend in the order of the submissions.
        let previous = self.last_applied.insert(command.process, tag);
        check(previous.is_none_or(|previous| previous < tag), RULE, || fails("after one that was submitted later"))
    }

    /// Checks that the outcome agrees with whether and where the command was applied. Records a refusal, after which
    /// the command must never apply.
    pub(crate) fn replied(&mut self, tag: usize, outcome: &Outcome) -> Result<(), Failure> {
        let Some(command) = self.commands.get_mut(tag) else { return Ok(()) };
        command.is_refused = matches!(outcome, Outcome::Refused(_));
        let is_true = match outcome {
            Outcome::Applied { position, .. } => command.applied_at == Some((position.index, position.number)),
            Outcome::ReplyLost => command.applied_at.is_some(),
            Outcome::Refused(_) => command.applied_at.is_none(),
            Outcome::Unknown => true,
            // These are outcomes of reads and cluster requests, never of commands.
            Outcome::Readable { .. }
            | Outcome::Done
            | Outcome::Blocked(_)
            | Outcome::Discarded(_)
            | Outcome::Unfounded(_) => false,
        };
        let server = command.process.0;
        let applied_at = command.applied_at;
        check(is_true, RULE, || {
            format!("server {server} reports {outcome:?} for command {tag}, applied at {applied_at:?}")
        })
    }

    /// Forgets the applications after `snapshot` when a new lineage begins, because its entries there may differ.
    pub(crate) fn recovered(&mut self, snapshot: LogIndex) {
        self.last_applied.clear();
        for command in &mut self.commands {
            command.applied_at.take_if(|(index, _)| *index > snapshot);
        }
    }
}

/// Returns the application's command, and its tag if it has one. A tagged command consists of the command, the tag as 8
/// bytes, [`TAG_MARK`], and any number of zeros as padding.
pub(crate) fn split_tag(tagged: &[u8]) -> (&[u8], Option<usize>) {
    let unpadded = tagged.iter().rposition(|byte| *byte != 0).and_then(|last| tagged.get(..=last));
    let split = unpadded.and_then(|bytes| bytes.strip_suffix(TAG_MARK)).and_then(<[u8]>::split_last_chunk);
    split.map_or((tagged, None), |(command, tag)| (command, usize::try_from(u64::from_le_bytes(*tag)).ok()))
}

/// The suffix that identifies a tagged command. Its last byte is not zero, so that it differs from the padding.
const TAG_MARK: &[u8] = b"\xfftag";

const RULE: &str = "writes apply once and in order";

#[cfg(test)]
mod tests {
    use raft_core::error::Refusal;

    use super::*;

    fn at(index: u64) -> Position {
        Position { index: LogIndex(index), term: Term(1), number: 0, digest: None }
    }

    /// Of the commands 0 to 2, only command 1 is applied, at entry 5.
    fn submissions() -> Submissions {
        let mut submissions = Submissions::default();
        for tag in 0..3 {
            let (_, tagged) = submissions.submit((NodeId(1), 1), Duration::ZERO, Some(Term(1)), b"put");
            assert_eq!(split_tag(&tagged), (&b"put"[..], Some(tag)));
        }
        submissions.applied(1, &at(5)).unwrap();
        submissions
    }

    #[test]
    fn a_second_or_late_application_is_found() {
        // In this order: a replay, the next command, a second application, and a command that was overtaken.
        let passes =
            [(1, 5), (2, 6), (1, 6), (0, 6)].map(|(tag, index)| submissions().applied(tag, &at(index)).is_ok());
        assert_eq!(passes, [true, true, false, false]);
        assert!(submissions().applied(2, &Position { term: Term(2), ..at(6) }).is_err());
    }

    #[test]
    fn a_wrong_outcome_is_found() {
        let refused = Outcome::Refused(Refusal::Cancelled);
        let applied = Outcome::Applied { position: at(5), reply: "".into() };
        let passes = |outcome: &Outcome| [1, 2].map(|tag| submissions().replied(tag, outcome).is_ok());
        assert_eq!(
            [&applied, &Outcome::ReplyLost, &refused].map(passes),
            [[true, false], [true, false], [false, true]]
        );
        let mut submissions = submissions();
        submissions.replied(2, &refused).unwrap();
        assert!(submissions.applied(2, &at(6)).is_err());
    }
}
