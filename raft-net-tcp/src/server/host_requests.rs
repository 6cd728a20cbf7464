//! Answers the requests about the whole host (`wire/host.rs`).
//!
//! Each has a connection of its own, which counts as a handshake until it ends. That limits their number and their time.

use tokio::io::AsyncWriteExt as _;

use super::Endpoint;
use crate::tls::Socket;
use crate::wire::frame::FrameKind;
use crate::wire::handshake::{self, HandshakeError, HandshakeRefusal, Hello};
use crate::wire::host::{HostGroups, HostRequest};
use crate::wire::protocol::{Response, ResponseBody};

impl Endpoint {
    /// Completes the handshake with `hello`, and sends the response to `request`.
    pub(super) async fn serve_host_request(
        &self,
        request: HostRequest,
        mut socket: Socket,
        hello: Hello,
    ) -> Result<(), HandshakeError> {
        let limits = &self.tcp.options.connections;
        let is_allowed = match request {
            HostRequest::Groups => limits.clients_max > 0 || limits.admins_max > 0,
            // An extension may require a login of operators, which this connection can't present.
            HostRequest::CheckStoppable => limits.admins_max > 0 && self.tcp.extension.get().is_none(),
        };
        if !is_allowed {
            return handshake::refuse(&mut socket, HandshakeRefusal::RoleNotAllowed).await;
        }
        handshake::send(&mut socket, FrameKind::Hello, &hello).await?;

        let body = match request {
            HostRequest::Groups => {
                let groups = HostGroups {
                    id: self.policy.this,
                    stored: self.host.stored_groups(),
                    status: self.host.status(),
                    members: self.host.members().into_keys().collect(),
                    servers: self.host.known_servers(),
                };
                ResponseBody::Groups(groups.into())
            }
            HostRequest::CheckStoppable => match self.host.check_stoppable().await {
                Ok(()) => ResponseBody::Done,
                Err(error) => ResponseBody::Denied(error.redacted_message()),
            },
        };
        handshake::send(&mut socket, FrameKind::Response, &Response { number: 0, body }).await?;
        Ok(socket.shutdown().await?)
    }
}
