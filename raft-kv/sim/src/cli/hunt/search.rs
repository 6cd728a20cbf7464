//! The search behind `raft-sim hunt`: runs seeds until one fails, and prints the result for `hunt` to read.

use std::io::{self, Write as _};
use std::ops::Range;
use std::process::ExitCode;

use crate::cli::engine::SimEngine;
use crate::cli::interrupt::Interrupt;
use crate::cli::parse;
use crate::cli::workers::{SeedRange, work};

/// Run seeds until one fails, then print the result for `hunt`
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct SearchArgs {
    #[arg(long, value_parser = parse::seeds)]
    seeds: Range<u64>,
    #[arg(long)]
    threads: u16,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Search {
    pub(crate) seeds: u64,
    pub(crate) finding: Option<BugFound>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum BugFound {
    Seed(u64, String),
    Test(&'static str),
}

impl Search {
    pub(crate) fn run(engine: SimEngine, seeds: Range<u64>, threads: u16, interrupt: &Interrupt) -> Self {
        // With a deadline, the result would depend on the speed of the machine.
        let seeds = SeedRange { engine, seeds, threads: threads.into(), deadline: None, until_failure: true };
        let mut ended = 0;
        let mut failed = None::<(u64, &'static str)>;
        work(&seeds, interrupt, |done| {
            ended += 1;
            if let Some(failure) = &done.failure
                && failed.is_none_or(|(seed, _)| done.plan.seed < seed)
            {
                failed = Some((done.plan.seed, failure.rule));
            }
        });
        Self { seeds: ended, finding: failed.map(|(seed, rule)| BugFound::Seed(seed, rule.to_owned())) }
    }

    /// The inverse of [`to_line`](Self::to_line).
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let parsed = || {
            let mut words = text.trim_end().splitn(3, ' ');
            let seeds = words.next()?.parse().ok()?;
            let finding = match (words.next(), words.next()) {
                (None, _) => None,
                (Some(seed), rule) => Some(BugFound::Seed(seed.parse().ok()?, rule?.to_owned())),
            };
            Some(Self { seeds, finding })
        };
        parsed().ok_or_else(|| format!("not the result of a search: {text}"))
    }

    fn to_line(&self) -> String {
        match &self.finding {
            Some(BugFound::Seed(seed, rule)) => format!("{} {seed} {rule}", self.seeds),
            _ => self.seeds.to_string(),
        }
    }
}

pub(crate) fn main(args: &SearchArgs, engine: SimEngine) -> ExitCode {
    let search = Search::run(engine, args.seeds.clone(), args.threads, &Interrupt::listen());
    let _ = writeln!(io::stdout(), "{}", search.to_line());
    ExitCode::SUCCESS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_printed_result_is_parsed_again() {
        let finding = Some(BugFound::Seed(7, String::from("state machine safety")));
        for search in [Search { seeds: 9, finding }, Search { seeds: 120, finding: None }] {
            assert_eq!(Search::parse(&format!("{}\n", search.to_line())), Ok(search));
        }
        assert!(Search::parse("9 x").is_err());
    }
}
