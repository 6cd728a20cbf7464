//! A replica with its clocks, and with one short method for each kind of input and output.

use std::collections::VecDeque;
use std::ops::{Deref, DerefMut};
use std::time::Duration;

use raft_core::error::{InitRefusal, Refusal};
use raft_core::internals::PAUSE;
use raft_core::message::Body;
use raft_core::replica::{
    ClusterRequest, Deadline, Input, Now, Operation, Outcome, Output, Reply, RequestId, StateAccess, StopKind,
    StopStep, Task,
};
use raft_core::status::Notice;
use raft_core::{Configuration, Message, NodeId, Replica, StateMachine, Storage, Transport};

use crate::support::controlled_storage::ControlledStorage;
use crate::support::outbox::Outbox;
use crate::support::sum::Sum;

pub struct Server<M = Sum, S = ControlledStorage, T = Outbox> {
    replica: Replica<S, T, M>,
    pub now: Now,
    /// The snapshot tasks that `take_task` has passed over.
    snapshot_tasks: VecDeque<Task<M>>,
    notices: VecDeque<Notice>,
    replies: VecDeque<Reply>,
    /// The steps of a stop, as far as the outputs were taken.
    pub stop_steps: Vec<StopStep>,
}

impl<M: StateMachine, S: Storage, T: Transport> Server<M, S, T> {
    pub fn of(replica: Replica<S, T, M>) -> Self {
        Self {
            replica,
            now: Now::default(),
            snapshot_tasks: VecDeque::new(),
            notices: VecDeque::new(),
            replies: VecDeque::new(),
            stop_steps: Vec::new(),
        }
    }

    pub fn set_time(&mut self, monotonic: Duration, unix: Duration) {
        self.now = Now { monotonic, uptime: monotonic, unix };
    }

    pub fn accept(&mut self, input: Input<'_, M>) {
        self.replica.accept(self.now, input);
    }

    pub fn tick(&mut self) {
        self.accept(Input::Tick);
    }

    pub fn campaign(&mut self) {
        self.accept(Input::Campaign);
    }

    /// Passes a message, and decodes its commands at once.
    pub fn receive(&mut self, message: Message) {
        let has_commands = message.carries_data() && matches!(message.body, Body::Forward(_) | Body::Cluster(_));
        self.accept(Input::Message(message));
        if has_commands && let Some(task) = self.take_task() {
            self.run_task(task);
        }
    }

    pub fn begin(&mut self, request: RequestId, operation: Operation<'_>) {
        self.accept(Input::Request(request, Deadline::NEVER, operation));
    }

    pub fn submit(&mut self, request: RequestId, command: &[u8]) {
        self.begin(request, Operation::Write { command, term: None });
    }

    /// Begins a read that isn't repeated.
    pub fn read(&mut self, request: RequestId) {
        let mut deadline = Deadline::NEVER;
        deadline.needs_leader = true;
        self.accept(Input::Request(request, deadline, Operation::Read));
    }

    pub fn request(&mut self, request: RequestId, change: ClusterRequest) {
        self.begin(request, Operation::Change(change));
    }

    pub fn check_stoppable(&mut self, request: RequestId, server: NodeId) {
        self.begin(request, Operation::CheckStoppable(server));
    }

    pub fn cancel(&mut self, is_cancelled: impl Fn(RequestId) -> bool) {
        self.accept(Input::Cancel(&is_cancelled));
    }

    /// Begins a planned stop, and returns once the server asks for a digest of its state.
    pub fn stop_for_digest(&mut self) {
        self.accept(Input::Stop(StopKind::Planned));
        while self.stop_steps.last() != Some(&StopStep::Digest) {
            self.replica.poll(self.now);
            while self.take_output() {}
        }
    }

    pub fn awaits_digest_entry(&self) -> bool {
        self.stop_steps.last() == Some(&StopStep::Digest)
    }

    /// Makes one attempt, without waiting for reports.
    pub fn init(&mut self, members: Option<&Configuration>) -> Result<(), InitRefusal> {
        self.accept(Input::Request(RequestId(0), Deadline::at(Duration::ZERO), Operation::Init(members.cloned())));
        while self.take_output() {}
        match self.replies.pop_back().unwrap().outcome {
            Outcome::Done => Ok(()),
            Outcome::Unfounded(refusal) => Err(refusal),
            outcome => panic!("{outcome:?}"),
        }
    }

    /// Polls, and closes the batch if that has stayed open.
    pub fn poll(&mut self) {
        self.replica.poll(self.now);
        if self.replica.next_poll().is_some_and(|wait| wait <= PAUSE) {
            self.replica.poll(self.now);
        }
    }

    pub fn run_tasks(&mut self) {
        while self.run_next_task() {
            self.poll();
        }
    }

    pub fn run_next_task(&mut self) -> bool {
        let Some(task) = self.next_task() else { return false };
        self.run_task(task);
        true
    }

    pub fn run_task(&mut self, task: Task<M>) {
        let task = task.run(&mut |request| self.replica.serve(request));
        self.finish_task(task);
    }

    pub fn next_task(&mut self) -> Option<Task<M>> {
        self.take_task().or_else(|| self.snapshot_tasks.pop_front())
    }

    /// The next task that isn't for a snapshot.
    pub fn take_task(&mut self) -> Option<Task<M>> {
        loop {
            match self.replica.next_task()? {
                task @ Task::Snapshot(_) => self.snapshot_tasks.push_back(task),
                task => return Some(task),
            }
        }
    }

    pub fn finish_task(&mut self, task: Task<M>) {
        self.accept(Input::Finished(task));
    }

    pub fn next_reply(&mut self) -> Option<Reply> {
        while self.replies.is_empty() && self.take_output() {}
        self.replies.pop_front()
    }

    pub fn next_notice(&mut self) -> Option<Notice> {
        while self.notices.is_empty() && self.take_output() {}
        self.notices.pop_front()
    }

    pub fn is_halted(&self) -> bool {
        matches!(self.access(), StateAccess::Halted(_))
    }

    pub fn dispute(&self) -> Option<Refusal> {
        if let StateAccess::Disputed(refusal) = self.access() { Some(refusal) } else { None }
    }

    fn take_output(&mut self) -> bool {
        match self.replica.next_output() {
            Some(Output::Notice(notice)) => self.notices.push_back(notice),
            Some(Output::Reply(reply)) => self.replies.push_back(reply),
            Some(Output::Stop(step)) => self.stop_steps.push(step),
            Some(Output::Access(access)) => assert_eq!(access, self.access()),
            None => return false,
        }
        true
    }
}

impl<M, S, T> Deref for Server<M, S, T> {
    type Target = Replica<S, T, M>;

    fn deref(&self) -> &Self::Target {
        &self.replica
    }
}

impl<M, S, T> DerefMut for Server<M, S, T> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.replica
    }
}
