//! The two connections to one process, called *lanes*, and the choice between them.
//!
//! Two servers have a *main* connection for all messages. While it may have a backlog, heartbeats, votes and responses
//! use a *control* connection instead, so that they do not wait behind data (fault N12). At other times they share
//! their system calls with the entries. A priority queue on one connection would not do, because it cannot reorder the
//! bytes in the operating system.

use std::collections::BTreeSet;
use std::task::Context;
use std::time::Instant;

use raft_core::{GroupId, Message};
use tokio::task::AbortHandle;

use super::round_trips::RoundTrips;
use super::{Loss, sent_failures};
use crate::server::backlog::{Backlog, QUANTUM_BYTES};
use crate::server::connection::{AfterFlush, OpenConnection};
use crate::wire::handshake::Lane;

/// The connections to one process. The control connection exists only beside a main one.
#[derive(Debug)]
pub(super) struct Process {
    pub(super) number: u64,
    pub(super) main: PeerConnection,
    pub(super) control: Option<PeerConnection>,
    pub(super) round_trips: RoundTrips,
    /// The main connection may have a backlog for this number of calls to `keep_alive`. Most of a backlog is in the
    /// operating system and in the network, where it cannot be seen.
    busy_checks: u8,
}

/// The sending side of one connection to a process.
#[derive(Debug)]
pub(in crate::server) struct PeerConnection {
    pub(in crate::server) open: OpenConnection,
    pub(in crate::server) backlog: Backlog,
    /// The task that reads from it. It is aborted with the connection, unless it has closed it itself.
    pub(in crate::server) reader: Option<AbortHandle>,
    pub(in crate::server) dialer: Dialer,
}

/// The server that has opened a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::server) enum Dialer {
    This,
    Other,
}

impl Process {
    pub(super) fn new(number: u64, main: PeerConnection) -> Self {
        Self { number, main, control: None, round_trips: RoundTrips::default(), busy_checks: 0 }
    }

    /// Chooses the lane for a message, and queues it there. Returns `false` if the message is lost.
    pub(super) fn send(&mut self, group: GroupId, message: Message) -> bool {
        let carries_data = message.carries_data();
        // Data must keep its order, so only the other messages may overtake a backlog.
        let should_overtake = self.busy_checks > 0 && !carries_data;
        if should_overtake && let Some(control) = &mut self.control {
            return control.push(group, message);
        }

        let is_queued = self.main.push(group, message);
        // The heartbeats of many groups alone are no backlog while the socket accepts them, so they share one write.
        let may_cause_backlog = carries_data || self.main.open.is_stalled();
        if may_cause_backlog && self.main.open.queued_bytes() > BUSY_BYTES_MIN {
            self.busy_checks = BUSY_CHECKS;
        }
        is_queued
    }

    /// Records that parts of a large message are arriving at the process. The main connection is then not stalled, but
    /// still has a backlog.
    pub(super) fn mark_arriving(&mut self, now: Instant) {
        self.main.open.mark_arriving(now);
        self.busy_checks = BUSY_CHECKS;
    }

    /// Counts a call of `keep_alive`. After enough of them, the main connection counts as free of a backlog.
    pub(super) const fn count_check(&mut self) {
        self.busy_checks = self.busy_checks.saturating_sub(1);
    }

    /// Drops the queued data of a group, if that spares its other messages.
    pub(super) fn discard_data(&mut self, group: GroupId) {
        // `discard` drops all kinds of messages. Recent votes and responses must survive, and they are off the main
        // connection only while the control connection is in use.
        let uses_control = self.busy_checks > 0 && self.control.is_some();
        if uses_control {
            self.main.discard(|queued| queued == group);
        }
    }

    pub(super) const fn connection(&mut self, lane: Lane) -> Option<&mut PeerConnection> {
        match lane {
            Lane::Main => Some(&mut self.main),
            Lane::Control => self.control.as_mut(),
        }
    }
}

impl PeerConnection {
    /// Queues a message. Returns `false` if it is dropped.
    fn push(&mut self, group: GroupId, message: Message) -> bool {
        // The send queue has a fixed order, so it takes only about one quantum: the bytes that a group may send before
        // the next one. Further messages wait in the backlog, where the groups are served round-robin. No message may
        // overtake those.
        if self.backlog.is_empty() && self.open.ready_bytes() < QUANTUM_BYTES {
            self.open.push_message(group, &message)
        } else {
            self.backlog.push(group, message)
        }
    }

    /// Sends until the socket is full or the backlog is empty.
    pub(super) fn flush(&mut self, lost: &mut BTreeSet<Loss>, context: &mut Context<'_>, now: Instant) -> AfterFlush {
        let Self { open, backlog, .. } = self;
        loop {
            let after = open.flush(context, now);
            if backlog.is_empty() || open.is_stalled() || matches!(after, AfterFlush::Remove(_)) {
                return after;
            }

            // The socket has accepted all that was ready, so refill the send queue.
            while open.ready_bytes() < QUANTUM_BYTES
                && let Some((group, message)) = backlog.pop()
            {
                let is_queued = open.push_message(group, &message);
                if !is_queued {
                    lost.insert(Loss::Group(group));
                    sent_failures(message.to).increment(1);
                }
            }
        }
    }

    /// Drops the unsent messages of the groups that `is_discarded` selects.
    pub(super) fn discard(&mut self, is_discarded: impl Fn(GroupId) -> bool) {
        self.open.discard_unsent(&is_discarded);
        self.backlog.discard(is_discarded);
    }
}

impl Drop for PeerConnection {
    fn drop(&mut self) {
        if let Some(reader) = &self.reader {
            reader.abort();
        }
    }
}

/// More queued bytes than this may cause a backlog. A lower value protects heartbeats on narrower links, but they then
/// need a write of their own more often.
const BUSY_BYTES_MIN: usize = 4 << 10;

/// The calls of `keep_alive` for which a backlog is assumed: about a second. The reports of the receiver prolong it.
pub(super) const BUSY_CHECKS: u8 = 10;
