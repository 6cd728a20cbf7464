//! Clients for any state machine that has a [`SequentialModel`](crate::linearizability::SequentialModel).

use bytes::Bytes;
use raft_core::{NodeId, Outcome, Refusal};
use rand::RngExt;

use super::{Call, ClientContext, Workload};
use crate::linearizability::{ClientOperation, ModelOperation, SequentialModel, check};
use crate::time::{Rng, Time, between, chance, exponential};

/// The encoding of requests and responses of a state machine.
pub trait Protocol {
    /// The specification of the state machine. All operations concern one object.
    type Model: SequentialModel;

    /// Returns the model.
    fn model(&self) -> Self::Model;

    /// Draws a request that changes the state.
    fn write(&self, rng: &mut Rng) -> <Self::Model as SequentialModel>::Input;

    /// Draws a request that only reads.
    fn read(&self, rng: &mut Rng) -> <Self::Model as SequentialModel>::Input;

    /// Encodes a write for [`apply`](raft_core::StateMachine::apply). All copies of a write have the same id, and only
    /// one of them may be applied.
    fn command(&self, name: ClientRequestId, input: &<Self::Model as SequentialModel>::Input) -> Bytes;

    /// Encodes a read for [`query`](raft_core::StateMachine::query).
    fn query(&self, input: &<Self::Model as SequentialModel>::Input) -> Bytes;

    /// Decodes the reply of the state machine.
    ///
    /// # Errors
    /// The reply is invalid.
    fn reply(
        &self,
        input: &<Self::Model as SequentialModel>::Input,
        reply: &[u8],
    ) -> Result<<Self::Model as SequentialModel>::Output, String>;
}

/// Identifies a write. Retries have the same id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClientRequestId {
    /// The client, from 1 on.
    pub client: u32,
    /// The number of the operation. It increases, and a client has only one operation at a time.
    pub number: u64,
}

/// Clients that write and read, one operation after the other. They retry until they receive a response. At the end
/// their history must be linearizable.
#[derive(Debug)]
pub struct ModelledWorkload<P: Protocol> {
    protocol: P,
    clients: Vec<ModelledClient>,
    history: Vec<ModelOperation<P::Model>>,
    finishing: bool,
    completed: u64,
    error: Option<String>,
}

#[derive(Debug)]
struct ModelledClient {
    leader: NodeId,
    operations: u64,
    open: Option<OpenOperation>,
    begin_at: Time,
    final_operations: usize,
}

#[derive(Clone, Copy, Debug)]
struct OpenOperation {
    history_index: usize,
    is_read: bool,
    attempt: u64,
    retry_at: Time,
}

impl<P: Protocol> ModelledWorkload<P> {
    /// Creates this number of clients.
    #[must_use]
    pub fn new(protocol: P, clients: u32) -> Self {
        let client = |_| ModelledClient {
            leader: NodeId(1),
            operations: 0,
            open: None,
            begin_at: Time::ZERO,
            final_operations: 0,
        };
        Self {
            protocol,
            clients: (0..clients).map(client).collect(),
            history: Vec::new(),
            finishing: false,
            completed: 0,
            error: None,
        }
    }

    /// Returns all operations so far.
    #[must_use]
    pub fn history(&self) -> &[ModelOperation<P::Model>] {
        &self.history
    }

    fn client(&mut self, number: u32) -> Option<&mut ModelledClient> {
        self.clients.get_mut((number as usize).checked_sub(1)?)
    }

    fn begin(&mut self, number: u32, io: &mut ClientContext<'_>) {
        let finishing = self.finishing;
        let Some(client) = self.client(number) else { return };
        if client.open.is_some() || client.begin_at > io.now || (finishing && client.final_operations == 0) {
            return;
        }
        let is_read = if finishing { client.final_operations == 1 } else { chance(io.rng, 500) };
        client.operations += 1;
        let input = if is_read { self.protocol.read(io.rng) } else { self.protocol.write(io.rng) };
        let history_index = self.history.len();
        self.history.push(ClientOperation { client: number, input, invoked: io.now, returned: None });
        self.send(number, OpenOperation { history_index, is_read, attempt: 0, retry_at: io.now }, io);
    }

    fn send(&mut self, number: u32, open: OpenOperation, io: &mut ClientContext<'_>) {
        let Self { protocol, clients, history, .. } = self;
        let client = (number as usize).checked_sub(1).and_then(|at| clients.get_mut(at));
        let (Some(client), Some(operation)) = (client, history.get(open.history_index)) else { return };
        let attempt = open.attempt + 1;
        let call = if open.is_read {
            Call::Query(protocol.query(&operation.input))
        } else {
            Call::Command(
                protocol.command(ClientRequestId { client: number, number: client.operations }, &operation.input),
            )
        };
        let server = client.leader;
        io.record(|| format!("{:?} to server {server} (attempt {attempt})", operation.input));
        io.calls.push((server, client.operations << ATTEMPT_BITS | attempt & ATTEMPT_MASK, call));
        let retry_at = io.now + between(io.rng, RESPONSE_TIMEOUT.0, RESPONSE_TIMEOUT.1);
        client.open = Some(OpenOperation { attempt, retry_at, ..open });
    }

    fn returned(&mut self, number: u32, open: OpenOperation, reply: &[u8], io: &mut ClientContext<'_>) {
        let Some(operation) = self.history.get_mut(open.history_index) else { return };
        match self.protocol.reply(&operation.input, reply) {
            Ok(output) => {
                io.record(|| format!("{:?}: {output:?}", operation.input));
                operation.returned = Some((io.now, output));
            }
            Err(what) => {
                let message = format!("client {number}: invalid reply to {:?}: {what}", operation.input);
                self.error.get_or_insert(message);
            }
        }
        self.completed += 1;
        if let Some(client) = self.client(number) {
            client.open = None;
            client.final_operations = client.final_operations.saturating_sub(1);
            client.begin_at = exponential(io.rng, io.now + Time::millis(1), io.think);
        }
    }

    fn schedule_wake(&mut self, number: u32, io: &mut ClientContext<'_>) {
        let finishing = self.finishing;
        let Some(client) = self.client(number) else { return };
        io.wake_at = match client.open {
            Some(open) => Some(open.retry_at),
            None => (!finishing || client.final_operations > 0).then_some(client.begin_at),
        };
    }
}

impl<P: Protocol> Workload for ModelledWorkload<P> {
    fn wake(&mut self, client: u32, io: &mut ClientContext<'_>) {
        let servers = io.servers.max(1);
        let known = self.client(client).and_then(|known| Some((known.open?, known)));
        if let Some((open, known)) = known
            && open.retry_at <= io.now
        {
            if open.attempt > 0 {
                known.leader = NodeId(io.rng.random_range(1..=servers));
            }
            self.send(client, open, io);
        }
        self.begin(client, io);
        self.schedule_wake(client, io);
    }

    fn receive_response(
        &mut self,
        client: u32,
        server: NodeId,
        call: u64,
        outcome: Outcome,
        io: &mut ClientContext<'_>,
    ) {
        let Some(known) = self.client(client) else { return };
        if let (begun, Some(open)) = (known.operations, &mut known.open)
            && begun == call >> ATTEMPT_BITS
        {
            match outcome {
                Outcome::Applied { reply, .. } | Outcome::Answered { reply, .. } => {
                    let open = *open;
                    known.leader = server;
                    self.returned(client, open, &reply, io);
                }
                Outcome::Refused(_) | Outcome::Unknown | Outcome::ReplyLost => {
                    if let Outcome::Refused(Refusal::NotLeader { leader: Some(leader) }) = outcome {
                        known.leader = leader;
                    }
                    open.retry_at = io.now + between(io.rng, Time::millis(5), Time::millis(100));
                }
            }
        }
        self.schedule_wake(client, io);
    }

    fn finish(&mut self) {
        self.finishing = true;
    }

    fn begin_last(&mut self) {
        for client in &mut self.clients {
            (client.final_operations, client.begin_at) = (2, Time::ZERO);
        }
    }

    fn pending(&self) -> usize {
        self.clients.iter().map(|client| client.final_operations.max(usize::from(client.open.is_some()))).sum()
    }

    fn completed(&self) -> u64 {
        self.completed
    }

    fn check(&self) -> Result<(), String> {
        if let Some(wrong) = &self.error {
            return Err(wrong.clone());
        }
        check(&self.protocol.model(), &self.history).map_err(|error| error.to_string())
    }
}

const ATTEMPT_BITS: u32 = 16;
const ATTEMPT_MASK: u64 = (1 << ATTEMPT_BITS) - 1;

const RESPONSE_TIMEOUT: (Time, Time) = (Time::millis(300), Time::millis(1_500));
