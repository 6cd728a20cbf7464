use std::fmt::{self, Write as _};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use raft_core::{Configuration, Entry, Message, Node};

use crate::disk::ModelDisk;
use crate::membership::{configurations, quorums_meet};
use crate::past::ClusterPast;
use crate::{Bounds, SERVERS};

/// A state of the exploration.
#[derive(Clone)]
pub struct ClusterState {
    pub(crate) servers: [Arc<ModelServer>; SERVERS as usize],
    pub(crate) network: Vec<SentMessage>,
    /// The bounds without the steps that led to this state.
    pub(crate) remaining: Bounds,
    pub(crate) past: ClusterPast,
}

/// A node, and values that follow from it. Many states share them.
pub(crate) struct ModelServer {
    pub(crate) node: Node<ModelDisk>,
    pub(crate) log: Vec<Entry>,
    pub(crate) configurations: Vec<(u64, Configuration)>,
    pub(crate) consecutive_quorums_meet: bool,
    pub(crate) digest: u64,
}

#[derive(Clone)]
pub(crate) struct SentMessage {
    pub(crate) message: Arc<Message>,
    pub(crate) digest: u64,
}

impl ClusterState {
    fn digests(&self) -> impl Iterator<Item = u64> {
        self.servers.iter().map(|server| server.digest).chain(self.network.iter().map(|sent| sent.digest))
    }
}

impl ModelServer {
    pub(crate) fn new(node: Node<ModelDisk>) -> Self {
        let configurations = configurations(node.storage());
        let consecutive_quorums_meet = configurations.windows(2).all(|two| quorums_meet(&two[0].1, &two[1].1));
        Self { digest: digest(&node), log: node.storage().log(), configurations, consecutive_quorums_meet, node }
    }
}

impl SentMessage {
    pub(crate) fn new(message: Message) -> Self {
        Self { digest: digest(&message), message: Arc::new(message) }
    }

    /// Returns the index of the receiving server.
    pub(crate) fn receiver(&self) -> usize {
        self.message.to.0 as usize - 1
    }
}

impl Hash for SentMessage {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.digest.hash(hasher);
    }
}

/// Hashes the `Debug` output, which for a node contains everything except the random generator.
fn digest(of: &impl fmt::Debug) -> u64 {
    struct Text(DefaultHasher);
    impl fmt::Write for Text {
        fn write_str(&mut self, text: &str) -> fmt::Result {
            self.0.write(text.as_bytes());
            Ok(())
        }
    }
    let mut text = Text(DefaultHasher::new());
    write!(text, "{of:?}").unwrap();
    text.0.finish()
}

impl Hash for ClusterState {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.digests().for_each(|digest| digest.hash(hasher));
        (self.remaining, &self.past).hash(hasher);
    }
}

impl PartialEq for ClusterState {
    fn eq(&self, other: &Self) -> bool {
        self.digests().eq(other.digests()) && self.remaining == other.remaining && self.past == other.past
    }
}

impl fmt::Debug for ClusterState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for server in &self.servers {
            let status = server.node.status();
            let log: Vec<u64> = server.log.iter().map(|entry| entry.term.0).collect();
            let id = status.id;
            let term = status.term;
            let commit = status.commit_index;
            let pending = server.node.storage().pending();
            writeln!(f, "{id}: {} of term {term}, log {log:?}, commit {commit}, writes {pending}", status.role)?;
        }
        for SentMessage { message, .. } in &self.network {
            writeln!(f, "   {} -> {} in term {}: {:?}", message.from, message.to, message.term, message.body)?;
        }
        write!(f, "{:?}", self.past)
    }
}
