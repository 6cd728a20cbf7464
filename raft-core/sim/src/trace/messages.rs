//! Joins the events of each message: when it was sent, and when its copies arrived or were lost.

use std::collections::BTreeMap;

use raft_core::{NodeId, Term};

use super::{TraceEntry, TraceEvent};
use crate::time::Time;

#[derive(Clone, Debug)]
pub(crate) struct MessageTrace<'a> {
    pub(crate) sent: Time,
    pub(crate) from: NodeId,
    pub(crate) to: NodeId,
    pub(crate) term: Term,
    pub(crate) words: &'a str,
    pub(crate) arrivals: Vec<Time>,
    pub(crate) losses: Vec<Time>,
}

impl MessageTrace<'_> {
    pub(crate) const fn is_lost(&self) -> bool {
        self.arrivals.is_empty() && !self.losses.is_empty()
    }
}

pub(crate) fn message_traces(trace: &[TraceEntry]) -> BTreeMap<u64, MessageTrace<'_>> {
    let mut fates = BTreeMap::new();
    for TraceEntry { at, event } in trace {
        match event {
            TraceEvent::Sent { message, from, to, term, words } => {
                let arrivals = Vec::new();
                let losses = Vec::new();
                let fate = MessageTrace { sent: *at, from: *from, to: *to, term: *term, words, arrivals, losses };
                fates.entry(*message).or_insert(fate);
            }
            TraceEvent::Delivered { message } => {
                fates.entry(*message).and_modify(|fate| fate.arrivals.push(*at));
            }
            TraceEvent::Lost { message } => {
                fates.entry(*message).and_modify(|fate| fate.losses.push(*at));
            }
            _ => {}
        }
    }
    fates
}
