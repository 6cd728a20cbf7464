//! Runs a transport without a server, for its tests.
//!
//! The transport gets the same threads and the same inbox as in a server. But the group behind that inbox has no
//! replica, so the received messages stay in its queue until the test takes them.

use std::any::TypeId;
use std::collections::BTreeMap;
use std::fmt;
use std::rc::Rc;
use std::sync::{Arc, mpsc};

use raft_core::config::PeerAddress;
use raft_core::internals::OpenMode;
use raft_core::machine::CommandNeeds;
use raft_core::storage::Incarnation;
use raft_core::{MemStorage, Message, Node, NodeId, Transport};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::spawn_local;

use crate::error::{Cause, ServerError};
use crate::event_loop::thread::{self, RunningHost};
use crate::inbox::host::{HostKind, HostShared};
use crate::inbox::loop_context::LoopContext;
use crate::inbox::machine::ApplicationType;
use crate::inbox::{Inbox, Shared};
use crate::options::RaftOptions;
use crate::storage::StorageContext;
use crate::transport::WithoutGroup;

/// Takes the place of a server in the tests of a [`Transport`], such as those of `raft-suite`. It gives the transport
/// an [`Inbox`], and keeps the messages that arrive there.
///
/// It implements `Transport` itself, by passing each call to your transport on that one's thread and waiting for the
/// result. So it needs no async runtime. Dropping it stops the transport.
///
/// ```
/// use raft_core::message::Body;
/// use raft_core::{Message, Term, Transport};
/// use raft_runtime::{Inbox, RaftOptions, TestInbox};
///
/// struct Loopback(Inbox);
///
/// impl Transport for Loopback {
///     fn send(&mut self, message: Message) {
///         self.0.receive(message);
///     }
/// }
///
/// let mut server = TestInbox::start(RaftOptions::new(1, [(1, "here")]), |inbox| Ok(Loopback(inbox)))?;
/// # let message = Message::new(1.into(), 1.into(), Term(1), Body::TimeoutNow);
/// server.send(message.clone());
/// assert_eq!(server.take_messages(), [message]);
/// # Ok::<(), raft_runtime::ServerError>(())
/// ```
pub struct TestInbox {
    shared: Arc<Shared>,
    incarnation: Incarnation,
    calls: UnboundedSender<Call>,
    _running: Arc<RunningHost>,
}

/// Runs on the transport's thread.
type Call = Box<dyn FnOnce(&mut dyn Transport) + Send>;

impl TestInbox {
    /// Starts a transport with the same function that you pass to [`Builder::transport`](crate::Builder::transport),
    /// and waits until that has returned. The inbox has these options, and the status of a server with an empty disk.
    ///
    /// # Errors
    /// The options are invalid, or the transport cannot start.
    pub fn start<T: Transport + 'static>(
        options: RaftOptions,
        transport: impl FnOnce(Inbox) -> Result<T, Cause> + Send + 'static,
    ) -> Result<Self, ServerError> {
        options.check()?;
        let (host, clients) = HostShared::new(options.clone(), HostKind::OneGroup);
        let shared = Shared::new(host.clone(), options, no_application());
        let incarnation = publish_empty_status(&shared)?;
        // No replica would ever answer a request.
        shared.close(&ServerError::ShutDown.into());
        let group = shared.clone();
        host.open_group(&shared, OpenMode::Open, Box::new(|context| Box::pin(wait_for_stop(group, context))))?;

        let (calls, received_calls) = unbounded_channel();
        let (report, opened) = mpsc::channel();
        let inbox = Inbox::new(shared.clone());
        let open = move |_| {
            let result = transport(inbox).map(|transport| drop(spawn_local(run_calls(transport, received_calls))));
            drop(report.send(result));
            // The event loop needs a transport too, although it has nothing to send.
            Ok(WithoutGroup(Vec::new()))
        };
        let running = thread::spawn(host, clients, open, |_| Ok(()))?;
        opened.recv().map_err(|_| ServerError::Panicked)?.map_err(|cause| ServerError::Transport(cause.into()))?;
        Ok(Self { shared, incarnation, calls, _running: running })
    }

    /// Removes and returns the messages that have arrived, oldest first.
    #[must_use]
    pub fn take_messages(&self) -> Vec<Message> {
        self.shared.queues().messages.take_all()
    }

    /// The id of the disk in the inbox's [status](Inbox::status). Each `TestInbox` has its own.
    #[must_use]
    pub const fn incarnation(&self) -> Incarnation {
        self.incarnation
    }

    /// Calls the transport, flushes it, and returns the result. Returns the default if the transport has panicked.
    fn call<R: Default + Send + 'static>(&self, call: impl FnOnce(&mut dyn Transport) -> R + Send + 'static) -> R {
        let (sender, result) = mpsc::channel();
        drop(self.calls.send(Box::new(move |transport| {
            let returned = call(transport);
            transport.flush();
            drop(sender.send(returned));
        })));
        result.recv().unwrap_or_default()
    }
}

/// Each call is followed by a [`flush`](Transport::flush).
impl Transport for TestInbox {
    fn send(&mut self, message: Message) {
        self.call(|transport| transport.send(message));
    }

    fn discard_data(&mut self) {
        self.call(|transport| transport.discard_data());
    }

    fn set_peers(&mut self, peers: &BTreeMap<NodeId, PeerAddress>) {
        let peers = peers.clone();
        self.call(move |transport| transport.set_peers(&peers));
    }

    /// Returns the address that the transport reports, or else the one in the options.
    fn address(&self) -> Option<String> {
        self.call(|transport| transport.address()).or_else(|| self.shared.options.own_address().map(String::from))
    }

    fn confirm_address(&mut self, peer: NodeId, disk: Incarnation) -> bool {
        self.call(move |transport| transport.confirm_address(peer, disk))
    }
}

impl fmt::Debug for TestInbox {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TestInbox").field("id", &self.shared.options.id).finish_non_exhaustive()
    }
}

fn no_application() -> ApplicationType {
    ApplicationType {
        id: TypeId::of::<()>(),
        check_command: |_| Ok(CommandNeeds::of_version(1)),
        claim_command: |_, _, _| false,
    }
}

/// Publishes the status of a server with a new disk, and returns the id of that disk.
fn publish_empty_status(shared: &Arc<Shared>) -> Result<Incarnation, ServerError> {
    let StorageContext { configuration, incarnation, .. } = shared.storage_context();
    let node = Node::new(shared.options.node_config(None), MemStorage::new(configuration, incarnation))?;
    shared.status.send_replace(Arc::new(Some(node.status())));
    Ok(incarnation)
}

/// The future of the group.
async fn wait_for_stop(shared: Arc<Shared>, context: Rc<LoopContext>) -> ServerError {
    while !shared.is_stopping() {
        context.next_poll().await;
    }
    ServerError::ShutDown
}

async fn run_calls(mut transport: impl Transport, mut calls: UnboundedReceiver<Call>) {
    while let Some(call) = calls.recv().await {
        call(&mut transport);
    }
}
