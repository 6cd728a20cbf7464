//! The state that all tasks of a server share.
//!
//! For an overview, see `server.rs`.

use std::sync::Arc;
use std::task::Context;
use std::time::{Duration, Instant};

use bytes::Bytes;
use raft_core::{
    MachineTask, NodeId, Outcome, Refusal, Replica, Reply, RequestId, RoleName, StateMachine, Status, Storage,
};
use tokio::sync::watch;

use crate::buffer_budget::BufferBudget;
use crate::clients::ConnectedClients;
use crate::codec;
use crate::config::ServerConfig;
use crate::connection::ConnectionId;
use crate::frame::{FrameKind, FrameReader, WireFrame};
use crate::handshake::PeerIdentity;
use crate::lease_clock::LeaseClock;
use crate::links::Link;
use crate::notice::{Notice, NoticeSink};
use crate::panic_alarm::PanicAlarm;
use crate::peers::Peers;
use crate::protocol::{
    ClientRequest, CloseReason, FetchedBlocks, MemberStatus, RequestBody, ResponseBody, ServerActivity, ServerStatus,
};
use crate::waker::Waker;

mod admin;
mod commit_timer;
mod connections;
mod local_requests;
mod members;
mod open_batch;
mod proofs;

use commit_timer::CommitTimer;
pub(crate) use local_requests::LocalRequest;
use local_requests::LocalRequests;
use members::{MemberDirectory, is_settled};
use open_batch::OpenBatch;
use proofs::{ProofRequest, Proofs};

pub(crate) struct Hub<S, M> {
    pub(crate) replica: Replica<S, Peers, M>,
    pub(crate) config: ServerConfig,
    pub(crate) waker: Waker,
    /// Wakes the task that runs a slow state machine.
    pub(crate) machine_waker: Waker,
    pub(crate) alarm: PanicAlarm,
    pub(crate) buffers: Arc<BufferBudget>,
    clients: ConnectedClients,
    local_requests: LocalRequests,
    members: MemberDirectory,
    pub(crate) proofs: Proofs<S>,
    notices: NoticeSink,
    pub(crate) published_status: watch::Sender<Option<Status>>,
    batch: OpenBatch,
    commit_timer: CommitTimer,
    last_connection: u64,
    last_tick: Option<Instant>,
    lease_clock: Option<LeaseClock>,
    ticks: u64,
    /// For this many ticks, the configuration has contained another disk for this server.
    replaced_ticks: u64,
}

impl<S: Storage, M: StateMachine> Hub<S, M> {
    pub(crate) fn new(config: ServerConfig, replica: Replica<S, Peers, M>, waker: Waker, notices: NoticeSink) -> Self {
        let mut hub = Self {
            buffers: BufferBudget::new(config.connections.client_buffers_bytes_max),
            clients: ConnectedClients::new(config.connections),
            lease_clock: LeaseClock::new(&config),
            replica,
            config,
            waker,
            machine_waker: Waker::new(),
            alarm: PanicAlarm::default(),
            local_requests: LocalRequests::default(),
            members: MemberDirectory::default(),
            proofs: Proofs::default(),
            notices,
            published_status: watch::Sender::new(None),
            batch: OpenBatch::default(),
            commit_timer: CommitTimer::default(),
            last_connection: 0,
            last_tick: None,
            ticks: 0,
            replaced_ticks: 0,
        };
        hub.update_members();
        hub
    }

    pub(crate) const fn id(&self) -> NodeId {
        self.config.raft.id
    }

    pub(crate) fn notice(&mut self, notice: Notice) {
        (self.notices)(notice);
    }

    pub(crate) fn status(&mut self) -> ServerStatus {
        let (status, node, tick) = (self.replica.status(), self.replica.node(), self.config.tick);
        let (elapsed, timeout) = node.election_timer();
        let activity = ServerActivity {
            silence: tick.saturating_mul(elapsed),
            election_timeout: tick.saturating_mul(timeout),
            votes: node.votes(),
            applied_commands: self.replica.applied_commands(),
            sent: self.replica.transport_mut().sent().collect(),
        };
        let member = |id| MemberStatus {
            id,
            role: self.member_role(&status, id),
            address: self.address_of(&status.configuration, id),
        };
        ServerStatus {
            id: status.id,
            role: status.role,
            term: status.term,
            leader: status.leader,
            members: status.configuration.members().into_iter().map(member).collect(),
            is_changing: !is_settled(&status) || self.pending_change(&status).is_some(),
            configuration_index: status.configuration_index,
            last_index: status.last_index,
            persisted_index: status.persisted_index,
            commit_index: status.commit_index,
            last_applied: status.last_applied,
            head: status.head,
            followers: status.followers.iter().map(|(id, progress)| (*id, progress.known_match_index())).collect(),
            connected: self.replica.transport_mut().connected().collect(),
            cut: self.replica.transport_mut().links().iter().collect(),
            has_free_space: status.has_free_space,
            remarks: self.config.remarks.clone(),
            history: status.history,
            refused: status.refused,
            fault: status.fault,
            activity,
        }
    }
}

/// Input.
impl<S: Storage, M: StateMachine> Hub<S, M> {
    /// The caller must close the connection for the returned reason.
    pub(crate) fn on_bytes(
        &mut self,
        peer: PeerIdentity,
        id: ConnectionId,
        frames: &mut FrameReader,
    ) -> Result<(), CloseReason> {
        self.count_lease_ticks();
        if let Some(connection) = self.connection_mut(peer, id) {
            connection.mark_received(Instant::now());
        }
        self.waker.wake();
        while let Some(frame) = frames.next_frame().map_err(malformed)? {
            match (peer, frame.kind) {
                (PeerIdentity::Server(server), FrameKind::Message) => self.on_message(server, frame)?,
                (PeerIdentity::Client { .. } | PeerIdentity::Admin(_), FrameKind::Request) => {
                    self.on_request(peer, id, frame.body)?
                }
                (_, FrameKind::Ping) => {}
                (_, FrameKind::Goodbye) => return Err(codec::decode(frame.body).map_err(malformed)?),
                _ => return Err(CloseReason::NotAllowed),
            }
        }
        Ok(())
    }

    fn on_message(&mut self, server: NodeId, frame: WireFrame<'_>) -> Result<(), CloseReason> {
        let mut message = crate::message::read(frame).map_err(malformed)?;
        if message.term.0.saturating_sub(self.replica.node().current_term().0) > TERM_JUMP_MAX {
            return Err(malformed(format!("term {} is impossibly high", message.term)));
        }
        // The sender is the server that the handshake has identified, whatever the message contains.
        message.from = server;
        if !self.replica.transport_mut().links().is_cut(Link::Server(server)) && self.may_receive(&message) {
            self.replica.receive(message);
        }
        Ok(())
    }

    fn on_request(&mut self, peer: PeerIdentity, id: ConnectionId, body: &[u8]) -> Result<(), CloseReason> {
        let ClientRequest { number, body } = codec::decode(body).map_err(malformed)?;
        let is_cut = |link| self.replica.transport_mut().links().is_cut(link);
        if self.clients.link(id).is_none_or(is_cut) {
            return Ok(());
        }
        if !self.permits(peer, body) {
            return Err(CloseReason::NotAllowed);
        }
        self.serve_request(id, number, body);
        Ok(())
    }

    fn permits(&self, peer: PeerIdentity, body: RequestBody<'_>) -> bool {
        match (peer, body) {
            (PeerIdentity::Admin(_), _) => true,
            (PeerIdentity::Client { id, is_certified: true }, RequestBody::Submit(command)) => {
                self.config.command_owner.is_none_or(|owner| owner(command) == Some(id))
            }
            _ => body.is_for_clients(),
        }
    }

    /// Commands, queries and proofs get their responses in a later iteration, all other requests at once.
    fn serve_request(&mut self, id: ConnectionId, number: u64, body: RequestBody<'_>) {
        let response = match body {
            RequestBody::Submit(command) => {
                return self.start_request(id, number, |hub, request| hub.submit(request, command));
            }
            RequestBody::Query(query) => {
                let query = Bytes::copy_from_slice(query);
                return self.start_request(id, number, |hub, request| hub.replica.query(request, query));
            }
            RequestBody::Head => return self.start_proof(id, number, ProofRequest::Head),
            RequestBody::ProveBlock { height, head } => {
                return self.start_proof(id, number, ProofRequest::Block { height, head });
            }
            RequestBody::ProvePrefix { older, newer } => {
                return self.start_proof(id, number, ProofRequest::Prefix { older, newer });
            }
            RequestBody::Status => ResponseBody::Status(self.status().into()),
            RequestBody::Blocks { first, last } => ResponseBody::Blocks(self.read_blocks(first, last)),
            RequestBody::SnapshotChunk { offset } => {
                self.read_snapshot(offset).unwrap_or(ResponseBody::Blocks(FetchedBlocks::Unable))
            }
            RequestBody::CreateSnapshot => self.on_create_snapshot(),
            RequestBody::TransferLeadership { target } => self.on_transfer_leadership(target),
            RequestBody::AddMember { id, address } => self.start_change(self.plan_to_add(id, address, true)),
            RequestBody::AddLearner { id, address } => self.start_change(self.plan_to_add(id, address, false)),
            RequestBody::RemoveMember { id } => self.start_change(self.plan_to_remove(id)),
        };
        self.respond(id, number, response);
    }

    /// Only the leader accepts commands.
    fn submit(&mut self, request: RequestId, command: &[u8]) {
        let node = self.replica.node();
        if node.role() == RoleName::Leader || node.is_halted() {
            self.replica.submit(request, command);
        } else {
            self.finish_request(request, ResponseBody::Refused(Refusal::NotLeader { leader: node.leader() }));
        }
    }

    fn start_request(&mut self, id: ConnectionId, number: u64, start: impl FnOnce(&mut Self, RequestId)) {
        match self.clients.begin(id, number) {
            Some(request) => start(self, request),
            None => self.respond(id, number, ResponseBody::Refused(Refusal::Overloaded)),
        }
    }

    fn start_proof(&mut self, id: ConnectionId, number: u64, proof: ProofRequest) {
        self.start_request(id, number, |hub, request| hub.proofs.pending.push_back((request, proof)));
    }

    /// Call this before all other events, so that a lease ends in time.
    fn count_lease_ticks(&mut self) {
        let ticks = self.lease_clock.as_mut().map_or(0, LeaseClock::elapsed_ticks);
        (0..ticks).for_each(|_| self.replica.tick());
    }

    pub(crate) fn tick(&mut self, now: Instant) {
        let since_last_tick = self.last_tick.map_or(Duration::ZERO, |last| now.saturating_duration_since(last));
        self.last_tick = Some(now);
        if self.lease_clock.is_some() {
            self.count_lease_ticks()
        } else {
            self.replica.tick()
        }
        if since_last_tick > self.config.connections.ping_interval {
            // This process was stopped. Messages of the peers may be waiting in the sockets.
            self.replica.transport_mut().restart_idle_timeouts(now);
        }
        let lost = self.replica.transport_mut().keep_alive(now);
        self.notice_lost(lost);
        let status = self.replica.status();
        self.report_replaced_disk(status.is_replaced);
        let status = Some(status);
        if *self.published_status.borrow() != status {
            self.published_status.send_replace(status);
        }
        self.ticks = self.ticks.saturating_add(1);
        if self.ticks.is_multiple_of(CLIENT_CHECK_TICKS) {
            self.local_requests.expire(now);
            let expired = self.clients.expire(now);
            self.notice_closed(expired);
        }
        self.waker.wake();
    }
}

/// Output.
impl<S: Storage, M: StateMachine> Hub<S, M> {
    /// Returns the time of the next iteration if delayed messages are waiting.
    pub(crate) fn run_iteration(&mut self, context: &mut Context<'_>) -> Option<Instant> {
        self.count_lease_ticks();
        if self.replica.node().role() != RoleName::Leader {
            self.replica.cancel(|_| true);
        }
        if self.batch.stays_open(self.replica.poll_writes(), Instant::now()) {
            self.waker.wake();
        } else {
            self.replica.poll();
        }
        self.commit_timer.update(self.replica.node());
        while let Some(peer) = self.replica.transport_mut().next_lost() {
            self.replica.unreachable(peer);
        }
        if self.replica.transport_mut().discard_for_cut_links() {
            self.clients.discard_for_cut_links(self.replica.transport_mut().links());
        }
        // Messages to followers leave first: their disks work while this server encodes replies.
        self.flush_peers(context);
        self.send_replies();
        self.handle_raft_notices();
        self.resume_deferred_change();
        self.serve_proofs();
        let peers_due = self.flush_peers(context);
        let (clients_due, closed) = self.clients.flush(context, Instant::now());
        self.notice_closed(closed);
        if self.replica.has_task() {
            self.machine_waker.wake();
        }
        [peers_due, clients_due].into_iter().flatten().min()
    }

    pub(crate) fn take_machine_task(&mut self) -> Option<MachineTask<M>> {
        self.replica.take_task(|request| self.clients.awaits(request) || self.local_requests.awaits(request))
    }

    fn flush_peers(&mut self, context: &mut Context<'_>) -> Option<Instant> {
        let (due, lost) = self.replica.transport_mut().flush(context, Instant::now());
        self.notice_lost(lost);
        due
    }

    /// The replica runs a query only when its reply is taken, so [`REPLY_BYTES_PER_ITERATION`] also bounds the time
    /// that queries take.
    fn send_replies(&mut self) {
        let mut sent_bytes = 0_usize;
        while sent_bytes < REPLY_BYTES_PER_ITERATION
            && let Some(reply) = self
                .replica
                .next_reply_if(|request| self.clients.awaits(request) || self.local_requests.awaits(request))
        {
            sent_bytes = sent_bytes.saturating_add(self.send_reply(reply));
        }
        if sent_bytes >= REPLY_BYTES_PER_ITERATION {
            self.waker.wake();
        }
    }

    fn send_reply(&mut self, Reply { request, outcome }: Reply) -> usize {
        let bytes = match &outcome {
            Outcome::Applied { reply, .. } | Outcome::Answered { reply, .. } => reply.len(),
            Outcome::Refused(_) | Outcome::Unknown | Outcome::ReplyLost | Outcome::Done => 0,
        };
        let body = match outcome {
            Outcome::Applied { position, reply } => ResponseBody::Applied {
                index: position.index,
                term: position.term,
                hash: position.digest,
                number: position.number,
                reply,
            },
            Outcome::Answered { index, reply, .. } => {
                let hash = self.replica.node().digest(index).ok().flatten();
                ResponseBody::Answered { index, hash, reply }
            }
            Outcome::Refused(Refusal::Cancelled) => {
                ResponseBody::Refused(Refusal::NotLeader { leader: self.replica.node().leader() })
            }
            Outcome::Refused(refusal) => ResponseBody::Refused(refusal),
            Outcome::Unknown | Outcome::ReplyLost | Outcome::Done => ResponseBody::Unknown,
        };
        self.finish_request(request, body);
        bytes
    }

    fn finish_request(&mut self, request: RequestId, body: ResponseBody) {
        if let Some(body) = self.local_requests.finish(request, body) {
            let closed = self.clients.finish(request, body, self.replica.transport_mut().links());
            self.notice_closed(closed);
        }
    }

    fn respond(&mut self, id: ConnectionId, number: u64, body: ResponseBody) {
        let closed = self.clients.respond(id, number, body, self.replica.transport_mut().links());
        self.notice_closed(closed);
    }
}

fn malformed(error: impl std::fmt::Display) -> CloseReason {
    CloseReason::Malformed { what: error.to_string() }
}

/// More replies wait for the next iteration, so that they do not delay heartbeats (fault P4).
const REPLY_BYTES_PER_ITERATION: usize = 4 << 20;

/// The last block may exceed this size, but the response still fits into a frame.
pub(crate) const BLOCKS_RESPONSE_BYTES: usize = 512 << 10;

/// No cluster holds this many elections, but a higher term would leave too few for later ones.
const TERM_JUMP_MAX: u64 = 1 << 32;

const CLIENT_CHECK_TICKS: u64 = 25;
