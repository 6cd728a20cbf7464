//! Checks that no key and no renewed lease ends early, while one wall clock is wrong and a bulk load exceeds what the
//! disks or the links can take (faults K4, P8).
//!
//! The sizes are a 128th of the real ones, so a disk that stores 160 bytes per millisecond stands for one of 20 MB/s.

use std::collections::BTreeMap;
use std::time::Duration;

use raft_core::NodeId;
use raft_core_sim::Time;
use raft_core_sim::internals::{between, chance, rng};
use raft_core_sim::plan::{FaultTarget, InjectedFault, RunPlan};
use raft_core_sim::workload::{Call, CallOutcome, ClientContext, Workload};
use raft_kv::internals::KvCommand;
use raft_kv::store::{
    Expiry, Key, KvQuery, LeaseId, Operation, OperationOutcome, Outcomes, QueryReply, StoreError, Value,
};
use raft_typed::codec;
use rand::RngExt as _;

/// Client 1 sends the bulk load, and client 2 writes and reads keys that expire. Each further one holds a lease.
#[derive(Debug, Default)]
pub(crate) struct ExpiryWorkload {
    calls: u64,
    /// The calls of all clients but the first that have no response yet.
    open: BTreeMap<u64, OpenCall>,
    /// The last acknowledged key, and the time until which it must exist.
    key: Option<(Key, Time)>,
    /// The clients whose lease was granted.
    holders: Vec<u32>,
    /// A counter per client. Each client takes the servers in turn, so that a retry reaches another one.
    turns: BTreeMap<u32, u32>,
    completed: u64,
    is_finished: bool,
    error: Option<String>,
}

#[derive(Debug)]
enum OpenCall {
    Put { key: Key, until: Time },
    Get { until: Time },
    Grant { sent: Time },
    Renew { sent: Time },
}

/// Draws a plan in which the leader changes every few seconds, often to or from the server with the wrong clock.
pub(crate) fn plan(seed: u64) -> RunPlan {
    let rng = &mut rng(seed, "expiry");
    let voters = if chance(rng, 750) { 3 } else { 5 };
    let wrong = rng.random_range(1..=voters);
    let mut plan = RunPlan::calm(seed, voters);
    let shape = &mut plan.shape;
    shape.duration = Time::secs(40);
    shape.election_ticks = 50;
    shape.heartbeat_ticks = 10;
    shape.clients = 2 + voters;
    shape.only_wrong_clock = Some(wrong);
    shape.limits.max_command_bytes = Some(3 * VALUE_BYTES);
    shape.limits.max_batch_bytes = VALUE_BYTES;
    shape.limits.max_append_bytes = VALUE_BYTES;
    shape.limits.max_inflight_bytes = 8 * VALUE_BYTES;
    shape.limits.snapshot_every_bytes = Some(128 * VALUE_BYTES);
    shape.limits.segment_bytes = 256 << 10;
    let capacity = Some(rng.random_range(160..=320));
    if chance(rng, 700) {
        shape.disk.capacity = capacity;
    } else {
        shape.network.capacity = capacity;
        shape.network.is_stream = true;
        shape.network.has_control_lane = true;
    }

    for second in (5..40).step_by(7) {
        if chance(rng, 500) {
            // After a power cut, one machine boots late, so the first leader may have only two readings.
            let late = rng.random_range(1..=voters);
            for server in 1..=voters {
                let delay = if server == late { Time::secs(4) } else { Time::ZERO };
                let down = delay + between(rng, Time::ZERO, Time::secs(1));
                plan =
                    plan.with(Time::secs(second), InjectedFault::Crash { target: FaultTarget::Server(server), down });
            }
            continue;
        }
        let server = if chance(rng, 500) { wrong } else { rng.random_range(1..=voters) };
        let down = between(rng, Time::ZERO, Time::secs(10));
        let fault = match rng.random_range(0..5) {
            0 => InjectedFault::Crash { target: FaultTarget::Leader, down },
            1 => InjectedFault::Crash { target: FaultTarget::Server(server), down },
            2 => InjectedFault::Jump { target: FaultTarget::Server(wrong), ticks: 0 },
            _ => InjectedFault::Transfer { to: server },
        };
        plan = plan.with(Time::secs(second), fault);
    }
    plan
}

impl ExpiryWorkload {
    /// Overwrites a few keys at three times the rate of the fastest disk, without waiting for responses.
    fn load(&mut self, client: u32, io: &mut ClientContext<'_>) {
        if io.now >= LOAD_START {
            let key = Key::of_bytes(&[io.rng.random_range(0..4)]);
            self.send(client, command(Operation::put(key, Value::of_bytes(&[7; VALUE_BYTES]))), None, io);
        }
        io.wake_at = Some(io.now + Time::millis(8));
    }

    /// Reads the last key until shortly before it expires, and then writes another one.
    fn use_key(&mut self, client: u32, io: &mut ClientContext<'_>) {
        if let Some((key, until)) = self.key.clone().filter(|(_, until)| io.now < *until) {
            let query = KvQuery::Written { key: key.canonical }.encode();
            self.send(client, Call::Query(query.into()), Some(OpenCall::Get { until }), io);
        } else {
            let key = Key::of_bytes(&self.calls.to_be_bytes());
            let expiry = Expiry::After(Duration::from_micros(KEY_TTL.0));
            let put = Operation::Write { key: key.clone(), value: Some(Value::of_bytes(b"v")), expiry };
            self.send(client, command(put), Some(OpenCall::Put { key, until: io.now + KEY_TTL - DATE_ERROR_MAX }), io);
        }
        io.wake_at = Some(io.now + Time::millis(100));
    }

    /// Asks for a lease or renews it. Without a response, the client tries again.
    fn hold_lease(&mut self, client: u32, io: &mut ClientContext<'_>) {
        let id = LeaseId(client.into());
        let sent = io.now;
        if self.holders.contains(&client) {
            self.send(client, command(Operation::RenewLease { id }), Some(OpenCall::Renew { sent }), io);
        } else {
            let grant = Operation::GrantLease { id: Some(id), ttl: Duration::from_micros(LEASE_TTL.0) };
            self.send(client, command(grant), Some(OpenCall::Grant { sent }), io);
        }
        io.wake_at = Some(io.now + RETRY_TIME);
    }

    fn send(&mut self, client: u32, call: Call, open: Option<OpenCall>, io: &mut ClientContext<'_>) {
        self.calls += 1;
        self.open.extend(open.map(|open| (self.calls, open)));
        let turn = self.turns.entry(client).or_insert(client);
        *turn += 1;
        let server = io.servers.get(*turn as usize % io.servers.len());
        io.calls.extend(server.map(|server| (*server, self.calls, call)));
    }

    fn receive(&mut self, client: u32, open: OpenCall, reply: &[u8], io: &mut ClientContext<'_>) -> Result<(), String> {
        match open {
            OpenCall::Put { key, until } => self.key = Some((key, until)),
            OpenCall::Get { until } => {
                let exists = matches!(QueryReply::decode(reply), Ok(QueryReply::Written { height: Some(_), .. }));
                if !exists && io.now < until {
                    return Err(format!("a key that must exist until {until} is gone"));
                }
            }
            OpenCall::Grant { sent } | OpenCall::Renew { sent } => {
                let outcomes = codec::decode::<Outcomes>(reply).map_err(|error| error.to_string())?;
                if let [OperationOutcome::Failed(StoreError::LeaseNotFound(id))] = outcomes[..] {
                    return Err(format!("lease {id} has expired, although its renewal was sent in time, at {sent}"));
                }
                if !self.holders.contains(&client) {
                    self.holders.push(client);
                }
                io.wake_at = Some(sent + Time(LEASE_TTL.0 / 3));
            }
        }
        Ok(())
    }
}

impl Workload for ExpiryWorkload {
    fn wake(&mut self, client: u32, io: &mut ClientContext<'_>) {
        match client {
            _ if self.is_finished => {}
            1 => self.load(client, io),
            2 => self.use_key(client, io),
            _ => self.hold_lease(client, io),
        }
    }

    fn receive_response(
        &mut self,
        client: u32,
        _: NodeId,
        call: u64,
        outcome: CallOutcome,
        io: &mut ClientContext<'_>,
    ) {
        let open = self.open.remove(&call);
        let (CallOutcome::Applied { reply, .. } | CallOutcome::Answered { reply, .. }) = outcome else { return };
        self.completed += 1;
        if let Some(open) = open
            && let Err(what) = self.receive(client, open, &reply, io)
        {
            self.error.get_or_insert(format!("client {client} at {}: {what}", io.now));
        }
    }

    fn finish(&mut self) {
        self.is_finished = true;
        self.open.clear();
    }

    fn pending(&self) -> usize {
        0
    }

    fn completed(&self) -> u64 {
        self.completed
    }

    fn check(&self) -> Result<(), String> {
        match &self.error {
            Some(error) => Err(error.clone()),
            None if self.key.is_none() || self.holders.is_empty() => Err("no key or no lease was written".into()),
            None => Ok(()),
        }
    }
}

fn command(operation: Operation) -> Call {
    Call::Command(KvCommand::Direct { operation: operation.into() }.encode().into())
}

/// Stands for a value of 1 MiB.
const VALUE_BYTES: usize = 8 << 10;

/// The clients have their leases by then.
const LOAD_START: Time = Time::secs(4);

const LEASE_TTL: Time = Time::secs(10);

/// A client whose server has crashed gets no response, so it asks again after this time.
const RETRY_TIME: Time = Time::secs(1);

/// It's longer than the time between two faults, so that each fault hits a key.
const KEY_TTL: Time = Time::secs(9);

/// A leader with a wrong clock knows the right time only to within a round trip, which a narrow link prolongs.
const DATE_ERROR_MAX: Time = Time::millis(100);
