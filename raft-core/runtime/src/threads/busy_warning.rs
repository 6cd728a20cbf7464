//! A warning about late ticks.

use std::time::{Duration, Instant};

use tracing::warn;

use super::clocks::thread_time;
use crate::options::RaftOptions;

/// Reports a thread that computes for so long that heartbeats are late (fault P4).
#[derive(Debug)]
pub(crate) struct BusyWarning {
    thread_time: Duration,
    reported: Option<Instant>,
}

impl BusyWarning {
    pub(crate) fn new() -> Self {
        Self { thread_time: thread_time(), reported: None }
    }

    pub(crate) fn tick(&mut self, options: &RaftOptions) {
        let before = std::mem::replace(&mut self.thread_time, thread_time());
        let excess = self.thread_time.saturating_sub(before).saturating_sub(options.tick());
        if excess > options.election_timeout / 10 && self.reported.is_none_or(|at| at.elapsed() > REPORT_INTERVAL) {
            self.reported = Some(Instant::now());
            let advice = "If this repeats, send smaller requests";
            warn!("the event loop was busy for {} ms, so heartbeats were late. {advice}", excess.as_millis());
        }
    }
}

const REPORT_INTERVAL: Duration = Duration::from_secs(60);
