//! The command line with a fake simulator.

use std::time::Duration;

use clap::Parser as _;
use raft_kv_sim::Time;

use super::interrupt::Interrupt;
use super::tables::RunTotals;
use super::{SimulatorArgs, SimulatorCommand, replay, run, toy};

mod hunt;

fn parse(line: &str) -> Result<SimulatorCommand, String> {
    let parsed = SimulatorArgs::try_parse_from(line.split_whitespace());
    parsed.map(|args| args.command).map_err(|error| error.to_string())
}

fn run_args(line: &str) -> run::RunArgs {
    let Ok(SimulatorCommand::Run(args)) = parse(line) else { panic!("{:?}", parse(line)) };
    args
}

fn replay_args(line: &str) -> replay::ReplayArgs {
    let Ok(SimulatorCommand::Replay(args)) = parse(line) else { panic!("{:?}", parse(line)) };
    args
}

fn ran(line: &str) -> (RunTotals, String) {
    run::run(&run_args(line), toy::ENGINE, &Interrupt::default())
}

fn replayed(line: &str) -> (Result<bool, String>, String) {
    let mut out = Vec::new();
    let report = replay::replay(&replay_args(line), toy::ENGINE, &mut out);
    (report.map(|report| report.failure.is_some()), String::from_utf8(out).unwrap())
}

#[test]
fn seeds_are_a_range_an_open_range_or_one() {
    for (text, seeds) in [("0..10", 0..10), ("5..", 5..u64::MAX), ("17", 17..18)] {
        assert_eq!(run_args(&format!("raft-sim run --seeds {text}")).seeds, seeds);
    }
    let args = run_args("raft-sim run --seeds 0.. --minutes 0.5 --threads 3");
    assert_eq!((args.minutes, args.threads), (Some(Duration::from_secs(30)), Some(3)));
}

#[test]
fn errors_explain_wrong_arguments() {
    for (line, message) in [
        ("run", "--seeds <A..B>"),
        ("run --seeds ten", "'ten' is not a seed: write A..B with whole numbers, such as 0..1000"),
        ("run --seeds 0-10", "'0-10' is not a seed"),
        ("run --seeds 9..9", "9..9 contains no seed: A..B runs the seeds from A to B - 1"),
        ("run --seeds 9..3", "9..3 contains no seed"),
        ("run --seeds ..3", "'' is not a seed"),
        ("run --seeds 0..3 --minutes x", "'x' is not a number of minutes: write a number such as 2.5"),
        ("run --seeds 0..3 --minutes=-1", "-1 minutes is not possible: the number is negative or too large"),
        ("run --seeds 0..3 --threads 0", "0 is not in 1..=1024"),
        ("run --seeds 0..3 --budget 5", "--minimize"),
        ("replay", "<--seed <X>|--plan <FILE>>"),
        ("replay --seed 1 --plan x", "cannot be used with"),
        ("replay --seed 1 --from nan", "nan seconds is not possible"),
        ("replay --seed 1 --until soon", "'soon' is not a number of seconds: write a number such as 2.5"),
    ] {
        let error = parse(&format!("raft-sim {line}")).unwrap_err();
        assert!(error.contains(message), "{line}: {error}");
    }
    let args = replay_args("raft-sim replay --seed 1 --from 1.5 --until 2");
    assert_eq!((args.from, args.until), (Some(Time::millis(1500)), Some(Time::secs(2))));
}

#[test]
fn the_last_line_is_a_summary() {
    let (total, _) = ran("raft-sim run --seeds 0..600 --threads 2");
    let line = total.last_line(Duration::from_millis(90_500));
    let faults = 600 * 20 + 60 * 2 - 20;
    // Sixty seeds end in 7, and seed 13 panics, at no simulated time.
    assert_eq!(
        line,
        format!("sim: 600 seeds, 1.00 simulated hours, 90.5 s, 0.7 simulated hours/min, {faults} faults, 61 failures")
    );
    let (_, text) = ran("raft-sim run --seeds 0..5");
    let last = text.lines().last().unwrap();
    assert!(last.starts_with("sim: 5 seeds, 0.01 simulated hours, "), "{last}");
    assert!(last.ends_with(" simulated hours/min, 100 faults, 0 failures"), "{last}");
    assert!(text.contains("faults\n  crash"), "{text}");
}

#[test]
fn a_failure_is_printed_with_the_command_that_replays_it() {
    let (total, text) = ran("raft-sim run --seeds 0..20");
    assert_eq!(total.failures.keys().copied().collect::<Vec<_>>(), [7, 13, 17]);
    let seven = "seed 7 fails: 6.000000 s: Election safety: servers 1 and 2 lead term 3\n  \
        replay it: cargo run --release -p raft-kv-sim -- replay --seed 7\n";
    assert!(text.contains(seven), "{text}");
    assert!(text.contains("seed 13 fails: 0.000000 s: no panic: "), "{text}");
    let (undrawn, _) = ran("raft-sim run --seeds 1010..1015 --minimize");
    assert_eq!((undrawn.seeds, undrawn.failures.keys().collect::<Vec<_>>()), (5, vec![&1013]));
    let (_, many) = ran("raft-sim run --seeds 0..300");
    assert!(many.contains("... and 11 more seeds"), "{many}");
}

#[test]
fn the_output_does_not_depend_on_the_number_of_threads() {
    let text = |threads| {
        let (_, text) = ran(&format!("raft-sim run --seeds 0..200 --threads {threads}"));
        text.rsplit_once('\n').unwrap().0.to_owned()
    };
    assert_eq!(text(1), text(8));
}

#[test]
fn a_deadline_or_ctrl_c_ends_a_run_with_the_results_so_far() {
    let (total, _) = ran("raft-sim run --seeds 0.. --minutes 0.001");
    assert!(total.seeds > 0);
    let (total, _) = ran("raft-sim run --seeds 0.. --minutes 0");
    assert_eq!(total.seeds, 0);
    let interrupt = Interrupt::default();
    interrupt.press();
    let (total, text) = run::run(&run_args("raft-sim run --seeds 0.."), toy::ENGINE, &interrupt);
    assert_eq!(total.seeds, 0);
    assert!(text.contains("stopped by Ctrl-C\n"), "{text}");
}

#[test]
fn a_failure_is_shrunk_saved_and_replayed() {
    let directory = tempfile::tempdir().unwrap();
    let saved = directory.path().join("new");
    let (_, text) = ran(&format!("raft-sim run --seeds 0..20 --minimize --save {}", saved.display()));
    let file = saved.join("election-safety-7.json");
    assert!(text.contains("seed 7 shrunk from 22 faults to 2:\n"), "{text}");
    assert!(text.contains(&format!("-- replay --plan {}", file.display())), "{text}");
    assert!(saved.join("no-panic-13.json").exists());
    assert!(!saved.join("election-safety-17.json").exists(), "one plan per rule");

    let (failed, trace) = replayed(&format!("raft-sim replay --plan {}", file.display()));
    assert_eq!(failed, Ok(true));
    assert!(trace.ends_with("VIOLATION: servers 1 and 2 lead term 3\n"), "{trace}");

    std::fs::write(&file, "{}").unwrap();
    let (refused, _) = replayed(&format!("raft-sim replay --plan {}", file.display()));
    assert!(refused.as_ref().is_err_and(|error| error.contains("not a plan: missing field")), "{refused:?}");
    let (refused, _) = replayed("raft-sim replay --plan /nowhere.json");
    assert!(refused.is_err_and(|error| error.starts_with("/nowhere.json: No such file")));
}

#[test]
fn a_replay_prints_events_writes_a_page_and_saves_the_plan() {
    let directory = tempfile::tempdir().unwrap();
    let page = directory.path().join("page.html");
    let plan = directory.path().join("plan.json");
    let line = format!("raft-sim replay --seed 7 --html {} --save {} --from 1", page.display(), plan.display());
    let (failed, text) = replayed(&line);
    assert_eq!(failed, Ok(true));
    assert!(text.ends_with("FAILED at 6.000000 s: Election safety: servers 1 and 2 lead term 3\n"), "{text}");
    assert_eq!(text.lines().count(), 2, "{text}");
    let page = std::fs::read_to_string(page).unwrap();
    assert!(page.contains("Shown: 1.000000 s to 6.020000 s."));
    let (_, of_seed) = replayed("raft-sim replay --seed 7");
    let (_, of_plan) = replayed(&format!("raft-sim replay --plan {}", plan.display()));
    assert_eq!(of_seed, of_plan);
    let (failed, text) = replayed("raft-sim replay --seed 8 --messages --clients");
    assert_eq!(failed, Ok(false));
    assert!(text.ends_with("no failure in 6.000000 s\n"));
    assert!(text.contains("HeartbeatResponse") && text.contains("client 1: put"), "{text}");
}
