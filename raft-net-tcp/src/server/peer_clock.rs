//! Compares the wall clock of another server with this one's, by the responses to pings (fault K4).
//!
//! Keys expire by the median of the voters' clocks, which only hides a wrong clock as long as the others are right. So
//! an operator must correct it. Two servers cannot tell which of them is right, so both report the difference.

use std::time::{Duration, Instant};

use metrics::gauge;
use raft_core::NodeId;
use tracing::warn;

/// The last measured offset of another server's wall clock.
#[derive(Debug, Default)]
pub(super) struct PeerClock {
    /// In seconds; positive if the other clock is ahead.
    offset: f64,
    warned_at: Option<Instant>,
}

impl PeerClock {
    /// Records an offset from [`least_offset`], and warns if it is large.
    pub(super) fn record(&mut self, peer: NodeId, offset: f64) {
        self.offset = offset;
        gauge!("raft_network_peer_clock_offset_seconds", "peer" => peer.to_string()).set(offset);
        if let Some(remark) = self.remark(peer)
            && self.warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL)
        {
            self.warned_at = Some(Instant::now());
            warn!("{remark}");
        }
    }

    /// Describes the offset, if it is large.
    pub(super) fn remark(&self, peer: NodeId) -> Option<String> {
        if self.offset.abs() < OFFSET_SECONDS_MAX {
            return None;
        }
        let amount = humantime::format_duration(Duration::from_secs(self.offset.abs().round() as u64));
        let direction = if self.offset > 0.0 { "ahead of" } else { "behind" };
        Some(format!(
            "the clock of server {peer} is {amount} {direction} this server's: correct the wrong one, because keys expire by the servers' clocks"
        ))
    }
}

/// Returns the offset closest to zero that explains the response to a ping, in seconds.
///
/// `theirs` is the Unix time in the response, and `received` is ours at its arrival. The other server may have read its
/// clock at any moment of the round trip, so a slow network or a pause causes no false warning.
pub(super) fn least_offset(theirs: Duration, received: Duration, round_trip: Duration) -> f64 {
    // The offset is lowest if they read their clock at the end of the round trip, and highest at its beginning.
    let lowest = theirs.as_secs_f64() - received.as_secs_f64();
    let highest = lowest + round_trip.as_secs_f64();
    0_f64.clamp(lowest, highest)
}

/// An offset of this size is reported, as in etcd. Synchronized clocks differ by milliseconds.
const OFFSET_SECONDS_MAX: f64 = 1.0;

/// The time between two warnings about one server. Each ping measures the offset again, twice per second.
const WARNING_INTERVAL: Duration = Duration::from_mins(10);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn k4_a_wrong_clock_is_reported_but_a_slow_response_is_not() {
        let remark = |theirs, round_trip| {
            let [theirs, received, round_trip] = [theirs, 10_000, round_trip].map(Duration::from_secs);
            let mut clock = PeerClock::default();
            clock.record(NodeId(3), least_offset(theirs, received, round_trip));
            clock.remark(NodeId(3)).unwrap_or_default()
        };
        assert!(remark(17_200, 0).starts_with("the clock of server 3 is 2h ahead of"));
        assert!(remark(9_990, 4).starts_with("the clock of server 3 is 6s behind"));
        assert_eq!([remark(10_000, 30), remark(9_975, 30)], ["", ""]);
    }
}
