//! Reads the headers of a call, with which a client identifies its user and limits how long the call may wait.
//!
//! `grpc.rs` and `gateway.rs` parse them, and `Handler::handle` enforces the limits.

use std::future::pending;
use std::time::Duration;

use http::header::{AUTHORIZATION, ORIGIN};
use http::{HeaderMap, HeaderName};
use tokio::time::sleep;
use tonic::Status;

/// The conditions under which a call is refused, or fails instead of waiting longer.
#[derive(Clone, Copy)]
pub(super) struct CallOptions {
    /// Whether the call fails once this server has had no leader for a while.
    pub(super) needs_leader: bool,
    /// Whether a browser has sent the call on behalf of a web page, which it marks with the header `Origin`.
    pub(super) is_from_web_page: bool,
    /// The time until the deadline of the client.
    timeout: Option<Duration>,
}

impl CallOptions {
    /// Reads the options from the headers. `has_leader` is the name of the header `hasleader`, which differs between
    /// gRPC and the gateway.
    pub(super) fn new(headers: &HeaderMap, has_leader: HeaderName) -> Self {
        Self {
            needs_leader: headers.get(has_leader).is_some_and(|value| value == "true"),
            is_from_web_page: headers.contains_key(ORIGIN),
            timeout: headers.get(GRPC_TIMEOUT).and_then(|value| parse_timeout(value.as_bytes())),
        }
    }

    /// Waits for the deadline of the call, and returns the error for it. Never ends if the call has none.
    ///
    /// A client cancels its call at the deadline itself, but that does not arrive if the client is cut off. Its call
    /// must not get a lock long after that (fault N16).
    pub(super) async fn expired(self) -> Status {
        let Some(timeout) = self.timeout else { return pending().await };
        sleep(timeout).await;
        Status::deadline_exceeded("context deadline exceeded")
    }
}

/// Returns the token from a login, which identifies the user. It is empty if the call has none.
pub(super) fn token(headers: &HeaderMap) -> &[u8] {
    let value = headers.get(TOKEN).or_else(|| headers.get(AUTHORIZATION)).map_or(&[][..], |value| value.as_bytes());
    value.strip_prefix(b"Bearer ").unwrap_or(value)
}

/// Parses a timeout of gRPC: digits, and then one letter for the unit, as in `500m`.
fn parse_timeout(text: &[u8]) -> Option<Duration> {
    let (unit, count) = text.split_last()?;
    let unit = match unit {
        b'H' => Duration::from_hours(1),
        b'M' => Duration::from_mins(1),
        b'S' => Duration::from_secs(1),
        b'm' => Duration::from_millis(1),
        b'u' => Duration::from_micros(1),
        b'n' => Duration::from_nanos(1),
        _ => return None,
    };
    unit.checked_mul(str::from_utf8(count).ok()?.parse().ok()?)
}

const TOKEN: HeaderName = HeaderName::from_static("token");
const GRPC_TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");
