//! Tests of `raft-sim hunt`, and of the check for marks that runs reach too rarely.

use std::ops::Range;

use super::*;
use crate::cli::hunt;
use crate::cli::hunt::bugs::SeededBug;
use crate::cli::hunt::search::Search;

fn hunted(line: &str) -> (Result<bool, String>, String) {
    let Ok(SimulatorCommand::Hunt(args)) = parse(line) else { panic!("{line}") };
    let bugs = [("Sevens", "T1"), ("Panics", "T2"), ("Harmless", "T3"), ("Unbuildable", "T4")]
        .map(|(name, fault)| SeededBug::new(name, fault).effect("a bug of the fake simulator."));
    let mut out = Vec::new();
    let interrupt = Interrupt::default();
    let search = |bug: &SeededBug, seeds: Range<u64>| {
        if bug.name == "Unbuildable" {
            return Err(String::from("does not compile"));
        }
        Ok(Search::run(toy::engine_with_bug(Some(bug.name)), seeds, args.threads, &interrupt))
    };
    let result = hunt::hunt(&args, &bugs, toy::engine_with_bug(None), search, &interrupt, &mut out);
    (result, String::from_utf8(out).unwrap())
}

#[test]
fn a_hunt_runs_seeds_until_one_fails() {
    let (all, text) = hunted("raft-sim hunt --bug Sevens --bug Panics --first-seed 1 --seeds-max 50");
    assert_eq!(all, Ok(true), "{text}");
    assert!(text.contains("Sevens  T1           7 seeds "), "{text}");
    assert!(text.contains("seed 7: Election safety\n"), "{text}");
    assert!(text.contains("seed 2: no panic\n"), "{text}");
    assert!(text.contains("\nhunt: caught 2 of 2 bugs, median "), "{text}");
}

#[test]
fn a_missed_bug_is_named_and_fails_the_hunt() {
    let (all, text) = hunted("raft-sim hunt --seeds-max 8");
    assert_eq!(all, Ok(false), "{text}");
    assert!(text.contains("Harmless     T3           8 seeds ") && text.contains("s  NOT CAUGHT\n"), "{text}");
    assert!(text.contains("Unbuildable  T4           0 seeds ") && text.contains("s  does not compile\n"), "{text}");
    assert!(text.contains("not caught: Harmless (T3): a bug of the fake simulator.\n"), "{text}");
    assert!(text.contains("\nhunt: caught 2 of 4 bugs"), "{text}");
}

#[test]
fn the_lowest_failing_seed_is_reported_on_any_number_of_threads() {
    for threads in [1, 4, 8] {
        let (_, text) = hunted(&format!("raft-sim hunt --bug Sevens --threads {threads}"));
        assert!(text.contains(" 8 seeds ") && text.contains("seed 7: Election safety\n"), "{text}");
    }
}

#[test]
fn a_hunt_needs_a_known_bug_and_seeds_that_pass_without_it() {
    let (refused, _) = hunted("raft-sim hunt --bug Nothing");
    let known = "unknown bug 'Nothing'; known bugs: Sevens, Panics, Harmless, Unbuildable";
    assert_eq!(refused, Err(String::from(known)));
    // Drawing the plan of seed 1013 panics with and without a bug.
    let (refused, _) = hunted("raft-sim hunt --first-seed 1000");
    assert!(refused.as_ref().is_err_and(|error| error.starts_with("seed 1013 fails without a bug")), "{refused:?}");
    let (all, text) = hunted("raft-sim hunt --bug Sevens --first-seed 1013 --seeds-max 10 --baseline 0");
    assert!(all == Ok(true) && text.contains(" 5 seeds ") && text.contains("seed 1017: Election"), "{text}");
}

#[test]
fn rare_marks_are_named() {
    let rare = |line: &str| run::rare_marks(&run_args(line), &(toy::ENGINE.marks)());
    assert_eq!(rare("raft-sim run --seeds 0"), Ok(()));
    assert_eq!(rare("raft-sim run --seeds 0 --marks-min 0"), Ok(()));
    let expected = String::from("marks hit fewer than 100 times: Seldom (3), Never (0)");
    assert_eq!(rare("raft-sim run --seeds 0 --marks-min 100"), Err(expected));
    let uncounted = run::rare_marks(&run_args("raft-sim run --seeds 0 --marks-min 1"), &[]);
    assert!(uncounted.is_err_and(|error| error.contains("--features marks")));
}
