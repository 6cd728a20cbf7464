use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex};

use raft_core::Term;
use raft_core::error::SnapshotError;
use serde::{Deserialize, Serialize};

use super::*;
use crate::codec;
use crate::encoding::*;
use crate::session::{DIRECT_PREFIX, OperationId, SessionCommand, SessionLimits, SessionReply, Sessions, session_id};
use crate::{Queries, Query, Replicated as _};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Jobs {
    queue: BTreeMap<u64, String>,
}

#[derive(Debug, Serialize, Deserialize)]
enum JobCommand {
    Push { name: String },
    Pop,
}

impl Application for Jobs {
    type Command = JobCommand;
    type Reply = Option<(u64, String)>;

    const QUERIES: Queries<Self> = Queries::of::<()>();

    fn apply(&mut self, command: JobCommand) -> Self::Reply {
        match command {
            JobCommand::Push { name } => {
                let id = self.queue.last_key_value().map_or(1, |(id, _)| id + 1);
                self.queue.insert(id, name.clone());
                Some((id, name))
            }
            JobCommand::Pop => self.queue.pop_first(),
        }
    }
}

impl Query<Jobs> for () {
    type Answer = usize;

    fn answer(self, jobs: &Jobs) -> usize {
        jobs.queue.len()
    }
}

/// The next version of [`Jobs`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct JobsWithOwner {
    #[serde(default)]
    owners: HashMap<u64, String>,
    queue: BTreeMap<u64, String>,
}

#[derive(Debug, Serialize, Deserialize)]
enum JobCommandWithOwner {
    Push {
        #[serde(default)]
        owner: Option<String>,
        name: String,
    },
    Clear,
    Pop,
}

impl Application for JobsWithOwner {
    type Command = JobCommandWithOwner;
    type Reply = Option<(u64, String)>;

    fn apply(&mut self, command: JobCommandWithOwner) -> Self::Reply {
        let mut jobs = Jobs { queue: std::mem::take(&mut self.queue) };
        let reply = match command {
            JobCommandWithOwner::Push { name, .. } => jobs.apply(JobCommand::Push { name }),
            JobCommandWithOwner::Pop => jobs.apply(JobCommand::Pop),
            JobCommandWithOwner::Clear => {
                jobs.queue.clear();
                None
            }
        };
        self.queue = jobs.queue;
        reply
    }
}

fn at(index: u64) -> Position {
    Position { index: LogIndex(index), term: Term(1), number: 0, digest: None }
}

fn snapshot(machine: &impl StateMachine) -> Bytes {
    machine.snapshot().into_bytes().unwrap()
}

fn restore(machine: &mut impl StateMachine, from: &impl StateMachine) -> Result<(), RestoreError> {
    machine.restore(&mut snapshot(from)[..].into())
}

fn commands() -> Vec<Vec<u8>> {
    let push = |name: &str| JobCommand::Push { name: name.into() };
    [push("mail"), push("backup"), JobCommand::Pop].iter().map(|command| encode(command).unwrap()).collect()
}

#[test]
fn a_new_version_of_the_types_reads_the_old_log_and_snapshot_and_has_the_same_digest() {
    let mut old = Typed::new(Jobs::default());
    let mut new = Typed::new(JobsWithOwner::default());
    for (index, command) in (1..).zip(commands()) {
        assert_eq!(old.apply(&at(index), &command), new.apply(&at(index), &command));
    }
    assert_eq!(old.digest(), new.digest());
    let mut restored = Typed::new(JobsWithOwner::default());
    restore(&mut restored, &old).unwrap();
    assert_eq!((restored.application(), restored.digest()), (new.application(), old.digest()));
    assert_eq!(restored.application().queue, BTreeMap::from([(2, "backup".into())]));
}

#[test]
fn i12_a_server_that_cannot_apply_a_new_command_has_another_digest() {
    let mut old = Typed::new(Jobs::default());
    let mut new = Typed::new(JobsWithOwner::default());
    let clear = encode(&JobCommandWithOwner::Clear).unwrap();
    let reply = old.apply(&at(1), &clear);
    assert_eq!(decode::<Option<(u64, String)>>(&reply), Err(TypedError::Unknown));
    assert_eq!(decode::<Option<(u64, String)>>(&new.apply(&at(1), &clear)), Ok(None));
    assert_ne!(old.digest(), new.digest());
}

#[test]
fn i12_different_replies_give_different_digests() {
    let digest = |name: &str| {
        let mut machine = Typed::new(Jobs { queue: [(1, name.into())].into() });
        let reply = machine.apply(&at(1), &encode(&JobCommand::Pop).unwrap());
        assert_eq!(decode(&reply), Ok(Some((1, String::from(name)))));
        assert_eq!(machine.apply(&at(2), &encode(&JobCommand::Pop).unwrap()), encode(&()).unwrap());
        machine.digest()
    };
    assert_eq!(digest("mail"), digest("mail"));
    assert_ne!(digest("mail"), digest(&"x".repeat(command_digest::COPIED_BYTES_MAX)));
}

#[test]
fn a2_different_states_with_the_same_replies_have_different_digests() {
    #[derive(Clone, Serialize, Deserialize)]
    struct Random(u64);
    impl Application for Random {
        type Command = ();
        type Reply = Vec<u8>;
        fn apply(&mut self, (): ()) -> Vec<u8> {
            vec![0; ENCODED_BYTES_MAX]
        }
    }
    let mut one = Typed::new(Random(1));
    let mut other = Typed::new(Random(2));
    let reply = one.apply(&at(1), &encode(&()).unwrap());
    assert_eq!(decode::<Vec<u8>>(&reply), Err(TypedError::NoReply), "it is too large");
    assert_eq!(other.apply(&at(1), &encode(&()).unwrap()), reply);
    assert_ne!(one.digest(), other.digest());
    assert_eq!(one.digest().0[..16], other.digest().0[..16], "the command digest is the same");
}

#[test]
fn s11_a_state_without_an_encoding_has_no_snapshot() {
    #[derive(Clone, Debug, Deserialize)]
    struct Unencodable;
    impl Serialize for Unencodable {
        fn serialize<S: serde::Serializer>(&self, _: S) -> Result<S::Ok, S::Error> {
            Err(serde::ser::Error::custom("no"))
        }
    }
    impl Application for Unencodable {
        type Command = ();
        type Reply = ();
        fn apply(&mut self, (): ()) {}
    }
    assert_eq!(Typed::new(Unencodable).snapshot().into_bytes(), Err(SnapshotError::Failed { what: "no".into() }));
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Lossy {
    unordered: HashMap<u64, f64>,
    #[serde(skip_deserializing)]
    unread: u64,
}

impl Application for Lossy {
    type Command = ();
    type Reply = ();
    fn apply(&mut self, (): ()) {}
}

#[test]
fn s11_a_state_that_is_decoded_to_another_one_has_no_snapshot() {
    let state = Lossy { unread: 1, ..Lossy::default() };
    assert!(encode_initial_state(&state).is_err());
    assert!(Typed::new(state.clone()).backup().unwrap().1.write_to(&mut |_| panic!("it's unverified")).is_err());
    assert!(Typed::new(state).snapshot().into_bytes().unwrap_err().to_string().contains("another state"));
    let unordered = (0..1000).map(|key| (key, f64::NAN)).collect();
    assert!(Typed::new(Lossy { unordered, ..Lossy::default() }).snapshot().into_bytes().is_ok());
}

#[test]
fn s11_a_snapshot_that_a_later_command_has_entered_is_refused() {
    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Shared(Arc<Mutex<u64>>);
    impl Application for Shared {
        type Command = ();
        type Reply = ();
        fn apply(&mut self, (): ()) {
            *self.0.lock().unwrap() += 1;
        }
    }
    let mut machine = Typed::new(Shared::default());
    let overtaken = machine.snapshot();
    machine.apply(&at(1), &encode(&()).unwrap());
    assert!(overtaken.into_bytes().unwrap_err().to_string().contains("Arc<Mutex<_>>"));
    assert!(machine.snapshot().into_bytes().is_ok(), "no command follows this one");
}

#[test]
fn v1_an_old_version_refuses_new_variants_and_fields() {
    let owned = JobCommandWithOwner::Push { owner: Some("ann".into()), name: "mail".into() };
    for command in [JobCommandWithOwner::Clear, owned] {
        let request = OperationId { client: 7, session: 1, number: 1 };
        let operation = encode(&command).unwrap();
        let write =
            codec::encode_with_tail(&SessionCommand::Write { request, acknowledged: 0, operation: () }, &operation);
        assert_eq!(Sessions::<Typed<JobsWithOwner>>::check_command(&write), Ok(CommandNeeds::of_version(1)));
        assert!(Sessions::<Typed<Jobs>>::check_command(&write).is_err(), "{command:?}");
    }
    assert!(restore(&mut Typed::new(Jobs::default()), &Typed::new(JobsWithOwner::default())).is_err());
}

#[test]
fn n10_the_first_initial_state_in_the_log_wins() {
    let jobs = |count| Jobs { queue: (0..count).map(|id| (id, String::new())).collect() };
    let pop = encode(&JobCommand::Pop).unwrap();
    let query = encode(&()).unwrap();
    let mut machine = Typed::without_initial_state(jobs(1));
    assert_eq!(decode::<()>(&machine.apply(&at(1), &pop)), Err(TypedError::NoInitialState));
    restore(&mut machine, &Typed::without_initial_state(jobs(2))).unwrap();
    assert_eq!(decode::<usize>(&machine.query(&query)), Err(TypedError::NoInitialState));
    for count in [3, 4] {
        machine.apply(&at(count), &encode_initial_state(&jobs(count)).unwrap());
        assert_eq!(decode(&machine.query(&query)), Ok(3));
    }
}

#[test]
fn v1_an_initial_state_at_the_beginning_of_the_log_is_not_skipped() {
    let jobs = |count| Jobs { queue: (0..count).map(|id| (id, String::new())).collect() };
    let mut given = Typed::new(jobs(1));
    let mut from_log = Typed::without_initial_state(jobs(1));
    for count in [3, 4] {
        let command = encode_initial_state(&jobs(count)).unwrap();
        assert_eq!(given.apply(&at(count), &command), from_log.apply(&at(count), &command));
        assert_eq!((given.application(), given.digest()), (&jobs(3), from_log.digest()));
    }
}

#[test]
fn an_unknown_query_and_an_application_without_queries_have_their_own_errors() {
    let query = encode("next").unwrap();
    assert_eq!(decode::<usize>(&Typed::new(Jobs::default()).query(&query)), Err(TypedError::Unknown));
    assert_eq!(decode::<usize>(&Typed::new(Lossy::default()).query(&query)), Err(TypedError::NoQueries));
}

#[test]
fn a4_a_query_of_another_type_is_refused_although_it_has_the_same_bytes() {
    #[derive(Serialize, Deserialize)]
    struct Zero;
    impl Query<Jobs> for Zero {
        type Answer = usize;
        fn answer(self, _: &Jobs) -> usize {
            0
        }
    }
    assert_eq!(Jobs::encode_query(&()), encode(&Zero));
    assert_eq!(Jobs::encode_query(&Zero), Err(TypedError::OtherQuery { expected: "()" }));
}

#[test]
fn a_direct_command_and_its_reply_pass_through_the_sessions() {
    let mut machine = Sessions::new(Typed::new(Jobs::default()), SessionLimits::default());
    let mut command = DIRECT_PREFIX.to_vec();
    assert!(encode_into(&"x".repeat(ENCODED_BYTES_MAX), &mut command).is_err());
    assert!(Sessions::<Typed<Jobs>>::check_command(&command).is_err());
    encode_into(&JobCommand::Push { name: "mail".into() }, &mut command).unwrap();
    assert_eq!(Sessions::<Typed<Jobs>>::check_command(&command), Ok(CommandNeeds::of_version(1)));
    for id in 1..3 {
        assert_eq!(decode(&machine.apply(&at(id), &command)), Ok(Some((id, String::from("mail")))));
    }
}

#[test]
fn c1_a_repeated_command_of_any_state_machine_is_applied_once() {
    let mut machine = Sessions::new(Typed::new(Jobs::default()), SessionLimits::default());
    machine.apply(&at(1), &codec::encode(&SessionCommand::<()>::OpenSession { client: 7, nonce: 0 }));
    let write = |number, command: &[u8]| {
        let request = OperationId { client: 7, session: session_id(1, 0), number };
        codec::encode_with_tail(&SessionCommand::Write { request, acknowledged: number - 1, operation: () }, command)
    };
    let done = |mut reply: &[u8]| match codec::decode_next(&mut reply).unwrap() {
        SessionReply::Done { outcome: (), .. } => decode::<Option<(u64, String)>>(reply).unwrap(),
        other => panic!("{other:?}"),
    };
    let commands = commands();
    let first = machine.apply(&at(2), &write(1, &commands[0]));
    assert_eq!(machine.apply(&at(3), &write(1, &commands[0])), first);
    assert_eq!(done(&first), Some((1, "mail".into())));

    let mut restored = Sessions::new(Typed::new(Jobs::default()), SessionLimits::default());
    restore(&mut restored, &machine).unwrap();
    assert_eq!((restored.digest(), snapshot(&restored)), (machine.digest(), snapshot(&machine)));
    assert_eq!(restored.apply(&at(4), &write(1, &commands[0])), first);
    assert_eq!(done(&restored.apply(&at(5), &write(2, &commands[2]))), Some((1, "mail".into())));
    assert_ne!(restored.digest(), machine.digest());
    assert_eq!(restored.machine().application(), &Jobs::default());
}
