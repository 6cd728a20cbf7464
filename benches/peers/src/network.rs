//! A cluster of replicas without I/O: messages that are sent in a round arrive in the next one.

use bytes::Bytes;

use crate::cluster::{BenchCluster, Cell};

pub(crate) struct RoundCluster<R: RoundReplica> {
    /// The first one is the leader.
    pub(crate) replicas: Vec<R>,
    pub(crate) network: Network<R::Message>,
    /// The messages of the previous round.
    arrived: Vec<Mailbox<R::Message>>,
    readers: Vec<<R::Message as NetworkMessage>::Reader>,
}

pub(crate) trait RoundReplica: Sized {
    type Message: NetworkMessage;

    /// Only hands the batch to the library. The next `receive` stores and sends it.
    fn propose(&mut self, batch: Vec<Bytes>);

    /// Hands all messages of one round to the library, and then processes its output.
    fn receive(&mut self, inbox: impl Iterator<Item = Self::Message>, network: &mut Network<Self::Message>);

    fn applied(&self) -> u64;

    fn log_start(&self) -> u64;

    fn tick(cluster: &mut RoundCluster<Self>);

    fn end_round(_: &mut RoundCluster<Self>) {}
}

pub(crate) trait NetworkMessage: Sized {
    type Reader: Default;

    fn write(&self, stream: &mut Vec<u8>);

    /// Copies a stream once, as a socket does, and decodes all messages in it.
    fn read(reader: &mut Self::Reader, stream: &[u8], inbox: &mut Vec<Self>);
}

pub(crate) struct Network<M> {
    sent: Vec<Mailbox<M>>,
    encoded: bool,
    messages: u64,
}

/// The messages for one replica, either as values or encoded.
struct Mailbox<M> {
    values: Vec<M>,
    bytes: Vec<u8>,
}

impl<R: RoundReplica> RoundCluster<R> {
    pub(crate) fn of(cell: Cell, replicas: impl Iterator<Item = R>) -> Self {
        let mailboxes = || (0..cell.replicas).map(|_| Mailbox { values: Vec::new(), bytes: Vec::new() }).collect();
        let network = Network { sent: mailboxes(), encoded: cell.encoded, messages: 0 };
        let readers = (0..cell.replicas).map(|_| Default::default()).collect();
        Self { replicas: replicas.collect(), network, arrived: mailboxes(), readers }
    }
}

impl<R: RoundReplica> BenchCluster for RoundCluster<R> {
    fn propose(&mut self, batch: Vec<Bytes>) {
        self.replicas[0].propose(batch);
    }

    fn round(&mut self) {
        std::mem::swap(&mut self.network.sent, &mut self.arrived);
        for (replica, mailbox, reader) in itertools::izip!(&mut self.replicas, &mut self.arrived, &mut self.readers) {
            if !mailbox.bytes.is_empty() {
                R::Message::read(reader, &mailbox.bytes, &mut mailbox.values);
                mailbox.bytes.clear();
            }
            replica.receive(mailbox.values.drain(..), &mut self.network);
        }
        R::end_round(self);
    }

    fn tick(&mut self) {
        R::tick(self);
    }

    fn applied(&self) -> u64 {
        self.replicas.iter().map(R::applied).min().unwrap_or_default()
    }

    fn log_starts(&self) -> Vec<u64> {
        self.replicas.iter().map(R::log_start).collect()
    }

    fn messages(&self) -> u64 {
        self.network.messages
    }
}

impl<M: NetworkMessage> Network<M> {
    /// `to` is the position of the receiver.
    pub(crate) fn send(&mut self, to: usize, message: M) {
        self.messages += 1;
        let mailbox = &mut self.sent[to];
        if self.encoded { message.write(&mut mailbox.bytes) } else { mailbox.values.push(message) }
    }
}
