//! Scenario scripts: tests of the protocol that a reader can follow step by step.
//!
//! A script has one command per line. Below each command stands its trace: the messages, writes and state changes that it
//! caused. A test fails if a safety property breaks, if an `expect` is wrong, or if the trace changes. `tests/scripts/README.md`
//! explains the language.

mod cases;
mod lesson;
mod notation;
mod sentences;

use std::fs;
use std::path::PathBuf;

use raft_script::{Interpreter, execute};

fn folder() -> PathBuf {
    PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/scripts"))
}

/// Runs a script and compares its trace with the one in the file. With `UPDATE=1`, writes the new trace to the file.
fn run(name: &str) {
    let path = folder().join(format!("{name}.script"));
    let expected = fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    let actual = execute(name, &expected).unwrap_or_else(|error| panic!("{error}"));
    if actual == expected {
        return;
    }
    if std::env::var_os("UPDATE").is_some() {
        // Another test may be reading this script, and must not see a part of it.
        let temporary = path.with_extension("new");
        fs::write(&temporary, actual).unwrap();
        fs::rename(temporary, &path).unwrap();
        return;
    }
    let difference = diffy::create_patch(&expected, &actual);
    panic!(
        "{name}.script: the trace has changed (- file, + actual):\n{difference}\n\
         To accept it: UPDATE=1 cargo test --test it script::cases::{name}"
    );
}

#[test]
fn invalid_commands_are_rejected() {
    let unknown = ["", "campain 1"];
    let incomplete = ["campaign", "cut 1", "read 1", "forge 1->2", "expect", "limits x", "fail 1"];
    let malformed = ["campaign x", "tick 1 2 3", "log 1 1 2", "log 1 [1] 8", "change 1 1,2", "deliver #x", "nodes 3 4"];
    for command in [&unknown[..], &incomplete, &malformed].concat() {
        let mut interpreter = Interpreter::new(false);
        interpreter.execute_all("nodes 3");
        assert!(interpreter.execute(command).is_err(), "{command}");
    }
}

#[test]
fn an_invalid_command_is_reported_with_its_line() {
    let error = |script: &str| execute("bad", script).unwrap_err();
    assert!(
        error("nodes 3\ncampain 1\n")
            .starts_with("bad.script:2: campain 1\nunknown command or wrong arguments: \"campain\"")
    );
    assert!(error("campaign 1\n").contains("there is no cluster"));
    assert!(error("nodes 3\ncampaign 4\n").ends_with("there is no node 4"));
    assert!(error("nodes 3\ncampaign 1\nseed 4\n").contains("the cluster has started"));
    assert!(error("nodes 3\ncampaign 1\ndeliver 2->3\n").ends_with("there is no such message to deliver"));
    assert!(error("nodes 3\nlimits speed=4\ncampaign 1\n").ends_with("unknown limit \"speed\""));
    assert!(error("nodes 3\ncampaign 1\nexpect colour 1 red\n").contains("unknown fact"));
}

#[test]
fn a_failed_expectation_is_reported_with_the_actual_value() {
    let script = |expected: &str| execute("it", &format!("nodes 3\ncampaign 1\n{expected}\n"));
    for holds in [
        "role 1 pre-candidate",
        "term 1 0",
        "term 1 <1",
        "not leader 1",
        "leader none",
        "commit 2 >=0",
        "sent 1->2 PreVote",
        "sent 1->2 t0 PreVote next=1",
        "not sent 2->1",
        "not nothing sent",
        "action 1 pre-candidate",
    ] {
        script(&format!("expect {holds}")).unwrap();
    }
    for fails in [
        "role 1 leader",
        "term 1 1",
        "term 1 >0",
        "leader 1",
        "not leader none",
        "sent 1->2 Pre",
        "sent 1->2 t1 PreVote",
        "sent 2->1",
        "nothing sent",
        "action 1 candidate",
        "not term 1 0",
        "term 1",
    ] {
        script(&format!("expect {fails}")).unwrap_err();
    }
    let error = script("expect term 1 4").unwrap_err();
    assert_eq!(error, "it.script:3: expect term 1 4\nexpected term 1 4, found:\n    0");
}
