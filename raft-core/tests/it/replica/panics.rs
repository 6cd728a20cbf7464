//! An operator skips a step that has panicked (fault A5).

use std::time::Duration;

use raft_core::error::{Fault, Refusal, RestoreError};
use raft_core::machine::{ApplyStep, FrozenState, LogTime, MachineCall, MachineUsage, Position, SnapshotReader};
use raft_core::message::Body;
use raft_core::replica::{ClusterRequest, Outcome, StateAccess};
use raft_core::{Bytes, Digest, LogIndex, NodeId, StateMachine};

use crate::support::cluster::digest;
use crate::support::servers::Servers;

/// Appends its commands. With the bug, `!` panics after its change, and a timer panics while the text ends with `t`.
/// So do the deadline with `d`, and the size with `s`.
struct Text {
    text: String,
    has_bug: bool,
}

impl StateMachine for Text {
    fn apply(&mut self, _: &Position, command: &[u8]) -> Bytes {
        self.text.push(command[0].into());
        assert!(!self.has_bug || command != b"!");
        Bytes::new()
    }
    fn advance(&mut self, _: LogIndex, _: LogTime) {
        assert!(!self.has_bug || !self.text.ends_with('t'));
    }
    fn next_deadline(&self) -> Option<Duration> {
        assert!(!self.has_bug || !self.text.ends_with('d'));
        None
    }
    fn usage(&self) -> MachineUsage {
        assert!(!self.has_bug || !self.text.ends_with('s'));
        MachineUsage::default()
    }
    fn query(&self, _: &[u8]) -> Bytes {
        Bytes::new()
    }
    fn snapshot(&self) -> FrozenState {
        let text = self.text.clone();
        FrozenState::stream(move |out| out.append(text.as_bytes()))
    }
    fn restore(&mut self, snapshot: &mut SnapshotReader) -> Result<(), RestoreError> {
        self.text = String::from_utf8(snapshot.remaining()?.to_vec()).unwrap();
        Ok(())
    }
    fn digest(&self) -> Digest {
        digest(self.text.clone())
    }
}

fn release(with_bug: &'static [u64]) -> Box<dyn Fn(u64) -> Text> {
    Box::new(|id| Text { text: String::new(), has_bug: with_bug.contains(&id) })
}

/// Server 1 has proposed these commands in one entry.
fn after(commands: &str, with_bug: &'static [u64]) -> Servers<Text> {
    let mut servers = Servers::stopped(release(with_bug));
    servers.configure = Box::new(|config, _| config.tail_entries = 0);
    let mut servers = servers.started();
    for command in commands.bytes() {
        servers.submit(1, &[command]);
    }
    supervise(&mut servers);
    servers
}

/// Runs for many election timeouts, and restarts the servers that panic, as the runtime does.
fn supervise(servers: &mut Servers<Text>) {
    for _ in 0..400 {
        servers.run(1);
        for id in Vec::from_iter(servers.running.keys().copied()) {
            if let Some(Fault::Panicked(panic)) = servers[id].node().status().fault {
                let storage = servers.stop(id);
                servers.supervision.panic = Some(panic);
                servers.start(id, Some(storage), |_| ());
            }
        }
    }
}

fn panicked_step(servers: &Servers<Text>) -> ApplyStep {
    let StateAccess::Blocked(panic) = servers[2].access() else { panic!("not blocked") };
    panic.step
}

fn skip(servers: &mut Servers<Text>, step: ApplyStep) -> Outcome {
    let request = servers.request(2, ClusterRequest::Skip(step));
    supervise(servers);
    servers[2].cancel(|_| true);
    servers.outcome(request)
}

#[track_caller]
fn assert_text(servers: &mut Servers<Text>, text: &str) {
    servers.converge();
    for server in servers.running.values() {
        assert_eq!((server.machine().unwrap().text.as_str(), server.status().fault), (text, None));
    }
}

#[test]
fn a5_only_the_named_commands_are_skipped_also_by_a_corrected_release() {
    let mut servers = after("a!b!c", &[1, 2, 3]);
    let step = panicked_step(&servers);
    assert_eq!(step.call, MachineCall::Command(1));
    assert_eq!(servers.write(3, b"x"), Outcome::Refused(Refusal::Panicked { step }));
    let second = ApplyStep { call: MachineCall::Command(3), ..step };
    for wrong in [second, ApplyStep { index: step.index.prev(), ..step }, ApplyStep { index: LogIndex(99), ..step }] {
        assert_eq!(skip(&mut servers, wrong), Outcome::Refused(Refusal::NotSkippable));
    }
    skip(&mut servers, step);
    assert_eq!([step, second].map(|step| skip(&mut servers, step)), [Outcome::Done, Outcome::Done]);
    assert_text(&mut servers, "abc");
    servers.machine = release(&[]);
    (1..=3).for_each(|id| servers.restart(id));
    assert_text(&mut servers, "abc");
    assert_eq!(servers[3].status().skipped.steps, [step, second]);
}

#[test]
fn a5_a_blocked_server_refuses_reads() {
    let mut servers = after("!", &[1, 2, 3]);
    let step = panicked_step(&servers);
    let read = servers.query(2);
    servers.settle();
    assert_eq!(servers.outcomes[&read], Outcome::Refused(Refusal::Panicked { step }));
}

#[test]
fn a5_a_command_that_a_server_may_have_applied_is_not_skipped() {
    let mut servers = after("!", &[1, 2]);
    assert_eq!(servers.leader(), 3);
    let Some(Fault::Panicked(panic) | Fault::PanickedOnApplied(panic)) = servers[2].status().fault else { panic!() };
    assert_eq!(servers.call(3, ClusterRequest::Skip(panic.step)), Outcome::Refused(Refusal::NotSkippable));

    let mut servers = after("!", &[1, 2, 3]);
    let step = panicked_step(&servers);
    servers.stop(1);
    supervise(&mut servers);
    assert_eq!(skip(&mut servers, step), Outcome::Refused(Refusal::NotPanicked { id: NodeId(1) }), "the origin");
    assert_eq!(servers.call(2, ClusterRequest::Remove { id: NodeId(1) }), Outcome::Done);
    assert_eq!(skip(&mut servers, step), Outcome::Done);
}

#[test]
fn a5_a_new_release_cannot_skip_a_command_of_the_past() {
    let mut servers = Servers::stopped(release(&[]));
    servers.configure = Box::new(|_, limits| limits.state_digest_every = Some(1));
    let mut servers = servers.started();
    servers.write(1, b"!");
    supervise(&mut servers);
    servers.machine = release(&[1, 2, 3]);
    (1..=3).for_each(|id| servers.restart(id));
    supervise(&mut servers);
    assert!(servers.running.values().any(|it| matches!(it.status().fault, Some(Fault::PanickedOnApplied(_)))));
    assert!(servers.running.values().all(|it| !matches!(it.access(), StateAccess::Blocked(_))));
}

#[test]
fn a5_a_server_that_was_away_gets_the_decision_in_the_log_or_in_a_snapshot() {
    for compacts in [false, true] {
        let mut servers = after("a!b", &[1, 2, 3]);
        let step = panicked_step(&servers);
        servers.cut = Some(3);
        assert_eq!(skip(&mut servers, step), Outcome::Done);
        (1..=2).filter(|_| compacts).for_each(|id| servers[id].create_snapshot());
        supervise(&mut servers);
        servers.cut = None;
        supervise(&mut servers);
        assert_text(&mut servers, "ab");
        assert_eq!(servers[3].status().skipped.steps, [step]);
        assert_eq!(servers[3].status().snapshot_index > step.index, compacts);
    }
}

#[test]
fn a5_a_corrected_server_that_lacked_the_decision_discards_its_state() {
    let mut servers = after("a!", &[1, 2, 3]);
    let step = panicked_step(&servers);
    servers.machine = release(&[]);
    // Without its reports, the others cannot notice that server 3 applies the command.
    servers.is_lost = |message| message.from.0 == 3 && matches!(message.body, Body::Cluster(_) | Body::PreVote(_));
    servers.restart(3);
    supervise(&mut servers);
    assert_eq!(servers[3].machine().unwrap().text, "a!");
    assert_eq!(skip(&mut servers, step), Outcome::Refused(Refusal::NotPanicked { id: NodeId(3) }));
    servers.cut = Some(3);
    assert_eq!(skip(&mut servers, step), Outcome::Done);
    servers.cut = None;
    servers.run_until(|servers| servers[3].is_halted());
    assert_eq!(servers[3].status().fault, Some(Fault::SkipMissed { step, is_stored: false }));
    servers.restart(3);
    assert_text(&mut servers, "a");
}

#[test]
fn a5_timers_that_panic_are_suspended_until_an_operator_resumes_them() {
    let mut servers = after("t", &[1, 2, 3]);
    for text in ["tta", "ttatta"] {
        servers.submit(1, b"t");
        supervise(&mut servers);
        let step = panicked_step(&servers);
        assert_eq!(ApplyStep::parse(&format!("{}.timers", step.index)), Some(step));
        assert_eq!(skip(&mut servers, step), Outcome::Done);
        servers.write(1, b"a");
        assert_eq!(servers.call(2, ClusterRequest::ResumeTimers), Outcome::Done);
        assert_text(&mut servers, text);
        servers.write(1, b"t");
    }
}

#[test]
fn a5_a_panic_of_the_deadline_is_a_step_of_the_timers() {
    let mut servers = after("d", &[1, 2, 3]);
    let step = panicked_step(&servers);
    assert_eq!(step.call, MachineCall::Advance);
    assert_eq!(skip(&mut servers, step), Outcome::Done);
    servers.restart(3);
    assert_text(&mut servers, "d");
    servers.write(1, b"a");
    assert_eq!(servers.call(2, ClusterRequest::ResumeTimers), Outcome::Done);
    assert_text(&mut servers, "da");
}

#[test]
fn a5_a_panic_of_the_size_names_the_entry() {
    let servers = after("s", &[3]);
    let Some(Fault::InspectionPanicked { index, .. }) = servers[3].status().fault else { panic!() };
    assert_eq!(index, servers[3].node().last_applied().next());
}
