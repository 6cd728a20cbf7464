//! Requests and commands from other threads, for the event loop of a server.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use raft_core::session::Sessions;
use raft_core::{LogIndex, MembershipChange, Refusal, Replica, StateMachine, Storage};
use serde_bytes::ByteBuf;
use tokio::sync::{Notify, mpsc, oneshot};

use crate::client::{ClientError, Delivery, RequestError};
use crate::hub::{Hub, LocalRequest};
use crate::links::LinkFaults;
use crate::peers::Peers;
use crate::protocol::ServerStatus;

/// Uses and controls a running server from any thread.
///
/// Every server of the cluster accepts requests, and forwards them to the leader. A request fails after 5 s.
pub struct ServerHandle<S, M> {
    jobs: Weak<mpsc::Sender<Job<S, M>>>,
    stop: Arc<Notify>,
}

/// Access to a server for one command. The event loop waits for the command, so it must be fast.
pub struct Control<'a, S, M> {
    hub: &'a mut Hub<S, M>,
}

/// The server has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the server has stopped")]
pub struct ServerStopped;

type Command<S, M> = Box<dyn FnOnce(&mut Control<'_, S, M>) + Send>;

pub(crate) enum Job<S, M> {
    Control(Command<S, M>),
    Request(LocalRequest<Bytes>, Delivery, oneshot::Sender<Result<Bytes, ClientError>>),
    Write(Bytes, oneshot::Sender<Result<ByteBuf, RequestError>>),
}

/// Owns both ends of the channel. A job that is sent while the receiver closes stays in the channel until the last sender is
/// dropped. If a handle kept a sender while it waits for the result, it would wait forever.
pub(crate) struct JobQueue<S, M> {
    pub(crate) receiver: mpsc::Receiver<Job<S, M>>,
    _sender: Arc<mpsc::Sender<Job<S, M>>>,
}

impl<S, M> ServerHandle<S, M> {
    pub(crate) fn new() -> (Self, JobQueue<S, M>) {
        let (sender, receiver) = mpsc::channel(JOBS_MAX);
        let sender = Arc::new(sender);
        (Self { jobs: Arc::downgrade(&sender), stop: Arc::default() }, JobQueue { receiver, _sender: sender })
    }

    /// Replicates and applies a command, at most once. Returns the state machine's reply.
    ///
    /// # Errors
    /// The command was not applied, unless [`ClientError::is_unknown`] holds.
    pub async fn submit(&self, command: impl Into<Bytes>) -> Result<Bytes, ClientError> {
        self.request(LocalRequest::Submit(command.into()), Delivery::AtMostOnce).await
    }

    /// Replicates and applies a command, with retries. The state machine must apply only one copy.
    pub async fn submit_idempotent(&self, command: impl Into<Bytes>) -> Result<Bytes, ClientError> {
        self.request(LocalRequest::Submit(command.into()), Delivery::AtLeastOnce).await
    }

    /// Sends a linearizable query.
    pub async fn query(&self, query: impl Into<Bytes>) -> Result<Bytes, ClientError> {
        self.request(LocalRequest::Query(query.into()), Delivery::AtLeastOnce).await
    }

    async fn request(&self, request: LocalRequest<Bytes>, delivery: Delivery) -> Result<Bytes, ClientError> {
        let unknown = matches!(request, LocalRequest::Submit(_));
        let (sender, result) = oneshot::channel();
        self.send(Job::Request(request, delivery, sender)).await?;
        result.await.unwrap_or_else(|_| Err(ClientError::Stopped { reason: ServerStopped.to_string(), unknown }))
    }

    async fn send(&self, job: Job<S, M>) -> Result<(), ServerStopped> {
        self.jobs.upgrade().ok_or(ServerStopped)?.send(job).await.map_err(|_| ServerStopped)
    }

    /// Runs `command` on the event loop.
    pub async fn with<R: Send + 'static>(
        &self,
        command: impl FnOnce(&mut Control<'_, S, M>) -> R + Send + 'static,
    ) -> Result<R, ServerStopped> {
        let (job, result) = job(command);
        self.send(job).await?;
        result.await.map_err(|_| ServerStopped)
    }

    /// Like [`with`](Self::with), outside of any runtime.
    pub fn with_blocking<R: Send + 'static>(
        &self,
        command: impl FnOnce(&mut Control<'_, S, M>) -> R + Send + 'static,
    ) -> Result<R, ServerStopped> {
        let (job, result) = job(command);
        self.jobs.upgrade().ok_or(ServerStopped)?.blocking_send(job).map_err(|_| ServerStopped)?;
        result.blocking_recv().map_err(|_| ServerStopped)
    }

    /// Asks the server to stop.
    pub fn stop(&self) {
        self.stop.notify_one();
    }

    pub(crate) async fn stopped(&self) {
        self.stop.notified().await;
    }
}

impl<S, M> ServerHandle<S, Sessions<M>> {
    /// Replicates a command of `M`, and applies it exactly once. Returns the reply of `M`.
    ///
    /// # Errors
    /// The command was not applied, unless [`RequestError::is_unknown`] holds.
    pub async fn write(&self, command: impl Into<Bytes>) -> Result<Bytes, RequestError> {
        let (sender, result) = oneshot::channel();
        self.send(Job::Write(command.into(), sender)).await.map_err(ClientError::from)?;
        let reply = result.await.map_err(|_| ClientError::Stopped { reason: ServerStopped.to_string(), unknown: true });
        Ok(reply??.into_vec().into())
    }
}

impl From<ServerStopped> for ClientError {
    fn from(stopped: ServerStopped) -> Self {
        Self::stopped(stopped.to_string())
    }
}

impl<S, M> Clone for ServerHandle<S, M> {
    fn clone(&self) -> Self {
        Self { jobs: self.jobs.clone(), stop: self.stop.clone() }
    }
}

impl<'a, S: Storage, M: StateMachine> Control<'a, S, M> {
    pub(crate) const fn new(hub: &'a mut Hub<S, M>) -> Self {
        Self { hub }
    }

    /// Read access to the replica.
    #[must_use]
    pub const fn replica(&self) -> &Replica<S, Peers, M> {
        &self.hub.replica
    }

    /// Access to the storage.
    pub const fn storage(&mut self) -> &mut S {
        self.hub.replica.storage_mut()
    }

    /// Allows cutting and restoring links.
    pub const fn links(&mut self) -> &mut LinkFaults {
        self.hub.replica.transport_mut().links_mut()
    }

    /// Starts an election.
    pub fn campaign(&mut self) {
        self.hub.replica.campaign();
    }

    /// Starts a membership change, and returns the index of its first log entry. The change is complete when
    /// [`ServerStatus::is_changing`] is `false`.
    pub fn change_members(&mut self, change: MembershipChange) -> Result<LogIndex, Refusal> {
        self.hub.change_members(change).map(|(index, _)| index)
    }

    /// Transfers the leadership to another server. Does nothing on a follower.
    pub fn transfer_leadership(&mut self) {
        self.hub.transfer_leadership();
    }

    /// Begins a snapshot, which then compacts the log. A [notice](crate::Notice) reports the result.
    pub fn create_snapshot(&mut self) {
        self.hub.replica.create_snapshot();
    }

    /// Adds or replaces the line `topic: text` in every status.
    pub fn set_remark(&mut self, topic: &str, text: &str) {
        self.hub.config.remarks.retain(|remark| !remark.starts_with(topic));
        self.hub.config.remarks.push(format!("{topic}: {text}"));
    }

    /// The current status of the server.
    pub fn status(&mut self) -> ServerStatus {
        self.hub.status()
    }
}

fn job<S, M, R: Send + 'static>(
    command: impl FnOnce(&mut Control<'_, S, M>) -> R + Send + 'static,
) -> (Job<S, M>, oneshot::Receiver<R>) {
    let (sender, result) = oneshot::channel();
    // Sending fails if the caller has stopped waiting.
    (Job::Control(Box::new(move |control| drop(sender.send(command(control))))), result)
}

const JOBS_MAX: usize = 256;

#[cfg(test)]
mod tests {
    use super::*;

    /// Tokio sends in two steps, and the server may stop between them.
    #[test]
    fn a_job_that_arrives_while_the_server_stops_fails() {
        let (handle, queue) = ServerHandle::<(), ()>::new();
        let (job, mut result) = job(|_| ());
        let jobs = handle.jobs.upgrade().unwrap();
        let slot = jobs.try_reserve().unwrap();
        drop(queue);
        slot.send(job);
        drop(jobs);
        assert_eq!(result.try_recv(), Err(oneshot::error::TryRecvError::Closed));
        assert_eq!(handle.with_blocking(|_| ()), Err(ServerStopped));
    }
}
