//! Large commands and replies.

use std::io::{Read, Write};

use raft_core::error::Refusal;
use raft_core::machine::Position;
use raft_core::message::Body;
use raft_core::{Bytes, LogIndex, Message, StateMachine, Term};
use raft_runtime::{
    Application, Cause, Database, Error, LogPosition, MetadataRow, OnDisk, RaftOptions, Rejection, TestCluster,
};
use raft_typed::internals::{OperationId, SessionCommand, SessionReply, session_id};
use raft_typed::session::{DIRECT_PREFIX, SessionLimits, Sessions};
use raft_typed::{Typed, TypedError, codec, decode, encode_command};
use serde::{Deserialize, Serialize};

use crate::network::Network;
use crate::support::{Command, Journal, PATIENCE, journal, next, status, three};

#[tokio::test(start_paused = true)]
async fn a_command_with_4_mib_of_data_is_accepted_by_default() {
    let (_cluster, leader, follower) = three().await;
    follower.write(padded(4 << 20)).await.unwrap();
    let result = follower.write(padded(5 << 20)).await;
    assert!(matches!(result, Err(Error::NotApplied(Rejection::Refused(Refusal::TooLarge { .. })))), "{result:?}");
    assert_eq!(journal(&leader).await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_follower_forwards_a_command_up_to_a_raised_limit() {
    let raise_limit = |options: &mut RaftOptions| options.limits.max_command_bytes = 6 << 20;
    let cluster = TestCluster::start_with(3, |_| Journal::default(), raise_limit).await;
    let leader = cluster.leader().await;
    let follower = cluster.server(next(leader.id())).with_timeout(PATIENCE);
    follower.write(padded((6 << 20) - 100)).await.unwrap();
    let result = follower.write(padded(6 << 20)).await;
    assert!(matches!(result, Err(Error::NotApplied(Rejection::Refused(Refusal::TooLarge { .. })))), "{result:?}");
    assert_eq!(journal(&leader).await.len(), 1);
}

/// The entries are copies, so no write to the disk wakes the event loop. Neither does a tick, because no time passes.
#[tokio::test(start_paused = true)]
async fn p4_a_follower_takes_a_burst_of_entries_in_several_polls_that_follow_at_once() {
    let network = Network::default();
    let mut servers = Vec::new();
    for id in 1..=3 {
        servers.push(network.start(id, |_| ()).await.with_timeout(PATIENCE));
    }
    servers[0].write(Command::Push(0)).await.unwrap();
    let leader = status(&servers[0]).leader.unwrap();
    let follower = &servers[next(leader).0 as usize - 1];
    network.take_flushed();
    for _ in 0..6 {
        servers[leader.0 as usize - 1].write(padded(1 << 20)).await.unwrap();
    }
    assert_eq!(journal(follower).await.len(), 7);

    let is_large = |sent: &Message| sent.to == follower.id() && sent.stored_bytes() > 1 << 20;
    let copies: Vec<Message> = network.take_flushed().into_iter().flatten().filter(is_large).collect();
    assert_eq!(copies.len(), 6);
    network.drop_if(|_| true);
    let start = tokio::time::Instant::now();
    copies.into_iter().for_each(|copy| follower.inbox().receive(copy));
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
    assert!(start.elapsed().is_zero());

    let is_response =
        |sent: &&Message| sent.from == follower.id() && matches!(sent.body, Body::AppendEntriesResponse(..));
    let responses = network.take_flushed().into_iter().map(|flush| flush.iter().filter(is_response).count());
    assert_eq!(responses.filter(|count| *count > 0).collect::<Vec<_>>(), [2, 2, 2]);
}

#[tokio::test(start_paused = true)]
async fn a_caller_in_the_same_process_gets_a_reply_of_any_size() {
    let cluster = TestCluster::start(3, Filler::default).await;
    let follower = cluster.server(next(cluster.leader().await.id()));
    assert_eq!(follower.write(9 << 20).await.unwrap().len(), 9 << 20);
}

#[test]
fn digests_and_sessions_record_a_placeholder_for_a_reply_above_2_mib() {
    check_placeholder(|byte| Sessions::new(Typed::new(Filler { byte }), SessionLimits::default()));
    check_placeholder(open_database);
}

#[test]
fn a_database_gets_the_position_of_each_command() {
    let mut machine = open_database(0);
    machine.apply(&at(7), &direct(0));
    assert_eq!(machine.database().unwrap().position, LogPosition { index: LogIndex(7), number: 3 });
}

/// Compares two machines whose replies have the same size, but another content.
fn check_placeholder<M: StateMachine>(new: impl Fn(u8) -> M) {
    let header_bytes = encode_command(&Bytes::from(vec![0; 1 << 20])).unwrap().len() - (1 << 20);
    let largest_recorded = (2 << 20) - header_bytes;
    for (len, is_recorded) in [(largest_recorded, true), (largest_recorded + 1, false)] {
        let [one, other] = [1, 2].map(|byte| {
            let mut machine = new(byte);
            assert!(decode(&machine.apply(&at(1), &direct(len))) == Ok(Bytes::from(vec![byte; len])));

            machine.apply(&at(2), &SessionCommand::<()>::OpenSession { client: 1, nonce: 0 }.encode());
            let request = OperationId { client: 1, session: session_id(1, 0), number: 1 };
            let head = SessionCommand::Write { request, acknowledged: 0, operation: () }.encode();
            // The second copy is a retry, which gets the stored reply.
            for index in [3, 4] {
                let reply = machine.apply(&at(index), &[&head[..], &encode_command(&len).unwrap()].concat());
                let mut outcome = &reply[..];
                assert!(matches!(codec::decode_next(&mut outcome), Ok(SessionReply::<()>::Done { height: 3, .. })));
                let expected = if is_recorded { Ok(len) } else { Err(TypedError::NoReply) };
                assert_eq!(decode::<Bytes>(outcome).map(|bytes| bytes.len()), expected);
            }
            machine.digest().0
        });
        assert_eq!(one[..16] != other[..16], is_recorded, "the command digests for a reply of {len} bytes");
    }
}

fn padded(len: usize) -> Command {
    Command::PushPadded(1, vec![0xff; len].into())
}

fn direct(len: usize) -> Vec<u8> {
    [DIRECT_PREFIX, &encode_command(&len).unwrap()].concat()
}

const fn at(index: u64) -> Position {
    Position { index: LogIndex(index), term: Term(1), number: 3, digest: None }
}

fn open_database(byte: u8) -> OnDisk<FillerDatabase> {
    let mut machine = OnDisk::new(move || Ok(FillerDatabase { byte, position: LogPosition::default() }));
    machine.durable().unwrap().open().unwrap();
    machine
}

/// Replies with as many copies of its byte as the command asks for.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Filler {
    byte: u8,
}

impl Application for Filler {
    type Command = usize;
    type Reply = Bytes;

    fn apply(&mut self, len: usize) -> Bytes {
        vec![self.byte; len].into()
    }
}

/// The same as a database that stores nothing.
struct FillerDatabase {
    byte: u8,
    position: LogPosition,
}

impl Database for FillerDatabase {
    type Command = usize;
    type Reply = Bytes;

    fn before_apply(&mut self, position: LogPosition) -> Result<(), Cause> {
        self.position = position;
        Ok(())
    }

    fn apply(&mut self, len: usize) -> Result<Bytes, Cause> {
        Ok(vec![self.byte; len].into())
    }

    fn metadata_rows(&self) -> Result<Vec<MetadataRow>, Cause> {
        Ok(Vec::new())
    }

    fn has_data(&self) -> Result<bool, Cause> {
        Ok(false)
    }

    fn begin(&mut self) -> Result<(), Cause> {
        Ok(())
    }

    fn commit(&mut self, _: impl Iterator<Item = MetadataRow>) -> Result<(), Cause> {
        Ok(())
    }

    fn flush(&mut self) -> Result<(), Cause> {
        Ok(())
    }

    fn snapshot(&self) -> Result<impl FnOnce(&mut dyn Write) -> Result<(), Cause> + Send + 'static, Cause> {
        Ok(|_: &mut dyn Write| Ok(()))
    }

    fn restore(&mut self, _: &mut dyn Read, _: impl Iterator<Item = MetadataRow>) -> Result<(), Cause> {
        Ok(())
    }

    fn clear(&mut self) -> Result<(), Cause> {
        Ok(())
    }
}
