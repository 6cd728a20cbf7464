//! Finds out whether the dates of a certificate would keep a server from returning after a restart (fault N15).
//!
//! Open connections outlast their certificates, so a cluster may look healthy although some of its servers can't
//! connect again. A restarted server must reach the leader, and any voter may be the leader by then. So the check opens
//! a new connection to each voter, and to the server itself. Only a new handshake shows the files that a server has
//! now.

use std::time::Duration;

use futures_util::future::join_all;
use raft_core::NodeId;
use raft_runtime::{HostInbox, Inbox};

use super::TcpOptions;
use crate::client::connection::{ClientConnection, Identity};
use crate::tls::{DateError, Tls};
use crate::wire::handshake::{HandshakeError, HandshakePolicy, Role};

/// Makes each check whether a server of `host` may be stopped fail while a certificate is in the way.
pub(super) fn install(host: &HostInbox, options: &TcpOptions, policy: &HandshakePolicy) {
    let TcpOptions { tls, streams, .. } = options.clone();
    if tls.is_none() {
        return;
    }
    let own = tls.clone();
    host.set_restart_check(
        move || if own.as_ref().is_some_and(Tls::has_expired) { Err(EXPIRED.into()) } else { Ok(()) },
    );

    let cluster = policy.cluster;
    host.set_reconnect_check(move |inbox, stopped| {
        let options = inbox.options();
        let client = options.id.0;
        // Anyone may cause these connections with a probe, so they must not use the few places of operators.
        let (tls, streams) = (tls.clone(), streams.clone());
        let identity = Identity { cluster, group: options.group, client, role: Role::Client, tls, streams };
        check_others(inbox, stopped, identity)
    });
}

/// Connects to the other voters and to `stopped`, and returns the first failure that a date has caused.
async fn check_others(inbox: Inbox, stopped: NodeId, identity: Identity) -> Result<(), String> {
    let this = inbox.options().id;
    let Some(status) = inbox.status().borrow().clone() else { return Ok(()) };
    let matters = |id| id != this && (id == stopped || status.configuration.is_voter(id));
    let others = status.members.iter().filter(|member| matters(member.id));
    let checks = others.map(async |member| {
        match ClientConnection::connect(member.address.as_ref()?, Some(member.id), &identity, CHECK_TIME).await {
            Err(HandshakeError::Io(error)) => Some((member.id, DateError::of(&error)?)),
            _ => None,
        }
    });

    match join_all(checks).await.into_iter().flatten().next() {
        None => Ok(()),
        Some((_, DateError::OwnExpired)) => {
            Err(format!("it could not connect again to server {this}, whose certificate has expired"))
        }
        Some((id, error)) if id == stopped => Err(error.to_string()),
        Some((id, error)) => Err(format!("it could not connect again to server {id}: {error}")),
    }
}

/// Why a server must not be stopped, although the cluster would continue without it.
const EXPIRED: &str = "its certificate has expired, so it could not return: replace its files first";

/// Enough for a handshake between continents, and within the second for which a client waits. A server that takes
/// longer is probably down, so its certificate doesn't matter.
const CHECK_TIME: Duration = Duration::from_millis(700);
