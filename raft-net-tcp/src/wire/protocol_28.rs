//! Supports protocol 28, which the servers and clients of release 0.4.0 speak.
//!
//! Protocol 28 encodes the fields of a status by position, while protocol 29 names them. All other frames have the same
//! layout in both, and Raft messages need no translation because the core negotiates its own formats.
//!
//! Release 0.4.0 can't decode a server id above `u32::MAX`. A server with such an id therefore doesn't speak protocol
//! 28, and a request or response that contains one is replaced by an explanation.
//!
//! Only the release after 0.4.0 has to work with it. To drop protocol 28, delete this module and its uses.

use std::collections::BTreeMap;
use std::time::Duration;

use raft_core::error::{Fault, Mismatch, Obstacle, Refusal, StorageError};
use raft_core::message::MessageKind;
use raft_core::status::{MemberStatus, PendingUpgrade, Readiness, RoleName, SnapshotProgress};
use raft_core::storage::{Incarnation, LineageId};
use raft_core::{Digest, LogIndex, NodeId, Term};
use raft_typed::codec::{self, CodecError};
use serde::{Deserialize, Serialize};

use super::frame::{CLIENT_FRAME_BYTES_MAX, GROUP_AND_KIND_BYTES};
use super::handshake::{HandshakeError, HandshakeRefusal, Hello, PROTOCOL_VERSION, Role};
use super::protocol::{RequestBody, Response, ResponseBody};
use super::status::{ServerDetails, ServerStatus};
use crate::link::Link;

mod large_ids;

use large_ids::has_large_id;

/// The version in a [`Hello`].
pub(crate) const VERSION: u32 = 28;

/// The limit for requests and responses. Release 0.4.0 closes the connection if it receives a longer frame.
const FRAME_BYTES_MAX: usize = 4 << 20;

/// Returns the limit for the frames between a client and a server that speak this version.
pub(crate) const fn client_frame_bytes_max(version: u32) -> usize {
    if version == VERSION { FRAME_BYTES_MAX } else { CLIENT_FRAME_BYTES_MAX }
}

/// Returns whether the acceptor refused `hello` because it only speaks protocol 28, so the dialer should try that.
pub(crate) fn is_required(hello: &Hello, error: &HandshakeError) -> bool {
    let names_large_id = match hello.role {
        Role::Server | Role::Control | Role::Probe => NodeId(hello.sender).is_large(),
        Role::Tunnel(server) => server.is_large(),
        Role::Client | Role::Admin => false,
    };
    hello.version > VERSION
        && !names_large_id
        && matches!(error, HandshakeError::Refused(HandshakeRefusal::WrongVersion { ours: VERSION, .. }))
}

/// Refuses a hello in protocol 28 if the acceptor, `this`, has a large id.
pub(crate) const fn check_acceptor(this: NodeId, hello: &Hello) -> Result<(), HandshakeRefusal> {
    if hello.version == VERSION && this.is_large() {
        return Err(HandshakeRefusal::WrongVersion { ours: PROTOCOL_VERSION, yours: VERSION });
    }
    Ok(())
}

/// Returns the response to a request that a server with protocol 28 couldn't decode, or `None` if it can be sent.
pub(crate) fn refuse_request(body: &RequestBody<'_>) -> Option<ResponseBody> {
    let text =
        "the server runs release 0.4.0, which only supports server ids from 1 to 4294967295: upgrade all servers";
    if has_large_id(body) { Some(ResponseBody::Denied(text.into())) } else { None }
}

/// Prepares a response for a client that speaks protocol 28. Every response to such a client passes through here, so
/// this is the place to replace a value that release 0.4.0 can't decode.
///
/// Returns the value to send instead of `response` if protocol 28 has another layout for it.
pub(crate) fn translate_response(response: &mut Response) -> Option<impl Serialize + use<>> {
    replace_new_errors(&mut response.body);
    if matches!(response.body, ResponseBody::Blocks(..))
        && GROUP_AND_KIND_BYTES + codec::encoded_len(response) > FRAME_BYTES_MAX
    {
        response.body =
            ResponseBody::Denied("the log has an entry that is too large for this client: upgrade it".into());
    }
    replace_large_ids(&mut response.body);
    let (variant, old) = match &response.body {
        ResponseBody::Status(status) => (STATUS, OldBody::Status(StatusParts::of(status))),
        ResponseBody::ChangeTimedOut(status) => {
            (CHANGE_TIMED_OUT, OldBody::ChangeTimedOut(OldStatus(ServerStatus::clone(status))))
        }
        _ => return None,
    };
    Some(Box::new((response.number, variant, old)))
}

/// Replaces the refusals and faults that release 0.4.0 doesn't have by variants that carry their text.
fn replace_new_errors(body: &mut ResponseBody) {
    let fault = match body {
        ResponseBody::Refused(refusal @ Refusal::FoundsAlone { .. }) => {
            *body = ResponseBody::Denied(refusal.to_string());
            return;
        }
        ResponseBody::Status(status) | ResponseBody::ChangeTimedOut(status) => status.fault.as_mut(),
        ResponseBody::Blocked(obstacle) => match &mut **obstacle {
            Obstacle::Halted { fault, .. } => Some(&mut **fault),
            _ => None,
        },
        _ => None,
    };
    if let Some(fault @ Fault::OtherCluster { .. }) = fault {
        *fault = StorageError::Io { what: fault.to_string() }.into();
    }
}

/// Replaces a response that contains a large id.
fn replace_large_ids(body: &mut ResponseBody) {
    let is_unreadable = match body {
        ResponseBody::Status(status) | ResponseBody::ChangeTimedOut(status) => {
            // A server that only tries to join must not hide the status from the client.
            status.connected.retain(|id| !id.is_large());
            status.cut.retain(|link| !has_large_id(link));
            status.refused.retain(|(id, _)| !id.is_large());
            status.sent.retain(|(id, _), _| !id.is_large());
            has_large_id(status)
        }
        _ => has_large_id(body),
    };
    if is_unreadable {
        let text = "the cluster has server ids above 4294967295, which release 0.4.0 can't read: upgrade this client";
        *body = ResponseBody::Denied(text.into());
    }
}

/// Returns the response to a server of release 0.4.0 that asks for this one's report, to create a cluster in its way.
pub(crate) fn refuse_report() -> ResponseBody {
    ResponseBody::Denied("it runs a newer release: use the same release on all servers for the first start".into())
}

/// Decodes a response from a server that speaks protocol 28.
pub(crate) fn decode_response(bytes: &[u8]) -> Result<Response, CodecError> {
    let mut content = bytes;
    let (number, variant) = codec::decode_next::<(u64, u32)>(&mut content)?;
    let body = match variant {
        STATUS => ResponseBody::Status(codec::decode::<StatusParts>(content)?.join().into()),
        CHANGE_TIMED_OUT => ResponseBody::ChangeTimedOut(codec::decode::<OldStatus>(content)?.0.into()),
        _ => return codec::decode(bytes),
    };
    Ok(Response { number, body })
}

/// The content of a response that has another layout in protocol 28. It follows the variant number.
#[derive(Serialize)]
#[serde(untagged)]
enum OldBody {
    Status(StatusParts),
    ChangeTimedOut(OldStatus),
}

/// The content of [`ResponseBody::Status`].
#[derive(Serialize, Deserialize)]
struct StatusParts {
    status: OldStatus,
    details: Option<OldDetails>,
    sync_time: Option<Duration>,
}

impl StatusParts {
    fn of(status: &ServerStatus) -> Self {
        let mut status = status.clone();
        let details = status.details.take();
        let sync_time = details.as_ref().and_then(|details| details.sync_time);
        Self { status: OldStatus(status), details: details.map(OldDetails), sync_time }
    }

    fn join(self) -> ServerStatus {
        let details = self.details.map(|details| ServerDetails { sync_time: self.sync_time, ..details.0 });
        ServerStatus { details, ..self.status.0 }
    }
}

#[derive(Serialize, Deserialize)]
struct OldStatus(#[serde(with = "StatusLayout")] ServerStatus);

#[derive(Serialize, Deserialize)]
struct OldDetails(#[serde(with = "DetailsLayout")] ServerDetails);

/// The fields of a status, in the order of protocol 28. List any new field here with `#[serde(skip)]`.
#[derive(Serialize, Deserialize)]
#[serde(remote = "ServerStatus")]
struct StatusLayout {
    id: NodeId,
    role: RoleName,
    term: Term,
    leader: Option<NodeId>,
    members: Vec<MemberStatus>,
    is_changing: bool,
    configuration_index: LogIndex,
    first_index: LogIndex,
    last_index: LogIndex,
    last_terms: Vec<Term>,
    persisted_index: LogIndex,
    commit_index: LogIndex,
    last_applied: LogIndex,
    head: Option<Digest>,
    followers: Vec<(NodeId, Option<LogIndex>)>,
    connected: Vec<NodeId>,
    cut: Vec<Link>,
    has_free_space: bool,
    growth_refusal: Option<Refusal>,
    readiness: Readiness,
    remarks: Vec<String>,
    lineage: LineageId,
    refused: Vec<(NodeId, Mismatch)>,
    snapshot_progress: Option<SnapshotProgress>,
    version: u32,
    upgrade: Option<PendingUpgrade>,
    fault: Option<Fault>,
    silence: Duration,
    election_timeout: Duration,
    votes: usize,
    applied_commands: u64,
    sent: BTreeMap<(NodeId, MessageKind), u64>,
    #[serde(skip)]
    details: Option<ServerDetails>,
}

/// Like [`StatusLayout`], for the details.
#[derive(Serialize, Deserialize)]
#[serde(remote = "ServerDetails")]
struct DetailsLayout {
    release: String,
    address: Option<String>,
    state_bytes: Option<u64>,
    quota_bytes: Option<u64>,
    disk: Incarnation,
    recorded_disks: BTreeMap<NodeId, Incarnation>,
    #[serde(skip)]
    sync_time: Option<Duration>,
}

/// The variant number of [`ResponseBody::ChangeTimedOut`].
const CHANGE_TIMED_OUT: u32 = 13;

/// The variant number of [`ResponseBody::Status`].
const STATUS: u32 = 19;

#[cfg(test)]
pub(crate) mod tests {
    use raft_core::GroupId;
    use raft_core::replica::ClusterRequest;
    use tokio::net::{TcpListener, TcpStream};
    use tokio::time::timeout;

    use super::*;
    use crate::wire::frame::{FrameKind, FrameReader, HANDSHAKE_FRAME_BYTES_MAX};
    use crate::wire::handshake;
    use crate::wire::status::tests::full_status;

    /// Returns the bytes of response 7 with this body, in protocol 28.
    fn encode(body: ResponseBody) -> Vec<u8> {
        let mut response = Response { number: 7, body };
        match translate_response(&mut response) {
            Some(old) => codec::encode(&old).to_vec(),
            None => codec::encode(&response).to_vec(),
        }
    }

    /// Checks that response 7 with `body` is sent as the bytes in `hex`, and that they are decoded as `decoded`.
    fn assert_bytes(body: ResponseBody, hex: &str, decoded: ResponseBody) {
        let bytes = encode(body);
        assert_eq!(bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>(), hex);
        assert_eq!(decode_response(&bytes), Ok(Response { number: 7, body: decoded }));
        assert!((0..bytes.len()).all(|length| decode_response(&bytes[..length]).is_err()));
    }

    #[test]
    fn a_status_has_the_bytes_of_release_0_4_0() {
        let body = ResponseBody::Status(full_status().into());
        assert_bytes(body.clone(), &format!("070000000000000013000000{STATUS_HEX}{DETAILS_HEX}"), body);
    }

    #[test]
    fn a_timed_out_change_has_the_bytes_of_release_0_4_0() {
        let body = ResponseBody::ChangeTimedOut(full_status().into());
        let decoded = ResponseBody::ChangeTimedOut(ServerStatus { details: None, ..full_status() }.into());
        assert_bytes(body, &format!("07000000000000000d000000{STATUS_HEX}"), decoded);
    }

    #[test]
    fn another_response_is_unchanged() {
        assert_bytes(ResponseBody::Done, "07000000000000000b000000", ResponseBody::Done);
    }

    /// Returns the body that a client of release 0.4.0 receives instead of this one.
    fn as_received(body: ResponseBody) -> ResponseBody {
        decode_response(&encode(body)).unwrap().body
    }

    const LARGE: NodeId = NodeId(1 << 32);

    #[test]
    fn a_response_with_a_large_id_is_replaced_by_an_explanation() {
        let redirect = |id| ResponseBody::Refused(Refusal::NotLeader { leader: Some(id) });
        let status = ResponseBody::Status(ServerStatus { leader: Some(LARGE), ..full_status() }.into());
        for body in [redirect(LARGE), status] {
            assert!(matches!(as_received(body), ResponseBody::Denied(text) if text.ends_with("upgrade this client")));
        }
        assert_eq!(as_received(redirect(u32::MAX.into())), redirect(u32::MAX.into()));
    }

    #[test]
    fn a_status_leaves_out_a_non_member_with_a_large_id() {
        let mut status = full_status();
        status.connected.push(LARGE);
        status.cut.push(Link::Server(LARGE));
        assert_eq!(as_received(ResponseBody::Status(status.into())), ResponseBody::Status(full_status().into()));
    }

    #[test]
    fn a_request_with_a_large_id_is_not_sent() {
        let remove = |id| RequestBody::Change { request: ClusterRequest::Remove { id }.into(), timeout: Duration::MAX };
        assert!(matches!(refuse_request(&remove(LARGE)), Some(ResponseBody::Denied(_))));
        assert_eq!(refuse_request(&remove(u32::MAX.into())), None);
    }

    #[test]
    fn a_server_with_a_large_id_does_not_speak_protocol_28() {
        let hello = |version, sender, role| {
            let group = GroupId(0);
            Hello { version, cluster: [7; 16], sender, receiver: None, role, group, process: 0 }
        };
        let refused = HandshakeError::Refused(HandshakeRefusal::WrongVersion { ours: 28, yours: 29 });
        assert!(!is_required(&hello(29, LARGE.0, Role::Server), &refused));
        assert!(!is_required(&hello(29, 1, Role::Tunnel(LARGE)), &refused));
        assert!(is_required(&hello(29, LARGE.0, Role::Client), &refused), "the ids of clients always had 64 bits");

        let refusal = HandshakeRefusal::WrongVersion { ours: 29, yours: 28 };
        assert_eq!(check_acceptor(LARGE, &hello(28, 1, Role::Client)), Err(refusal));
        assert_eq!(check_acceptor(LARGE, &hello(29, 1, Role::Client)), Ok(()));
    }

    #[test]
    fn entries_that_exceed_the_old_frame_limit_are_denied() {
        let blocks = |bytes| {
            let payload = raft_core::Payload::Command(vec![7; bytes].into());
            ResponseBody::Blocks(None, vec![raft_core::Entry { index: LogIndex(1), term: Term(1), payload }])
        };
        assert!(matches!(as_received(blocks(3 << 20)), ResponseBody::Blocks(..)));
        assert!(matches!(as_received(blocks(4 << 20)), ResponseBody::Denied(reason) if reason.contains("upgrade")));
    }

    #[test]
    fn the_refusal_to_grow_from_one_server_is_sent_as_text() {
        let refusal = Refusal::FoundsAlone { id: NodeId(1) };
        assert_eq!(as_received(ResponseBody::Refused(refusal)), ResponseBody::Denied(refusal.to_string()));
        let known = ResponseBody::Refused(Refusal::ChangeInProgress);
        assert_eq!(as_received(known.clone()), known);
    }

    #[test]
    fn the_fault_of_a_second_cluster_is_sent_as_text() {
        let responses_with = |fault: Fault| {
            let status = ServerStatus { fault: Some(fault.clone()), ..full_status() };
            [
                ResponseBody::Status(status.clone().into()),
                ResponseBody::ChangeTimedOut(ServerStatus { details: None, ..status }.into()),
                ResponseBody::Blocked(Obstacle::Halted { id: NodeId(1), version: 2, fault: fault.into() }.into()),
            ]
        };
        let fault = Fault::OtherCluster { peer: NodeId(2) };
        let as_text = StorageError::Io { what: fault.to_string() }.into();
        assert_eq!(responses_with(fault).map(as_received), responses_with(as_text));
    }

    /// Runs the handshake as a server that speaks only `version`, and returns whether it accepted the hello.
    pub(crate) async fn greet(socket: &mut TcpStream, id: u64, version: u32) -> bool {
        let hello = handshake::receive_hello(socket, &mut FrameReader::new(HANDSHAKE_FRAME_BYTES_MAX)).await.unwrap();
        if hello.version == version {
            handshake::send(socket, FrameKind::Hello, &hello.response(NodeId(id), 1)).await.unwrap();
        } else {
            let refusal = HandshakeRefusal::WrongVersion { ours: version, yours: hello.version };
            handshake::refuse::<()>(socket, refusal).await.unwrap_err();
        }
        hello.version == version
    }

    pub(crate) async fn listen() -> (TcpListener, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        (listener, address)
    }

    #[tokio::test]
    async fn a_dialer_in_any_role_falls_back_to_protocol_28_but_no_further() {
        for role in [Role::Server, Role::Control, Role::Probe, Role::Client, Role::Admin] {
            for (version, connections) in [(29, 1), (28, 2), (27, 1)] {
                let (listener, address) = listen().await;
                let hello = Hello {
                    version: 29,
                    cluster: [7; 16],
                    sender: 2,
                    receiver: Some(1),
                    role,
                    group: GroupId(0),
                    process: 1,
                };
                let server = async move {
                    for _ in 0..connections {
                        greet(&mut listener.accept().await.unwrap().0, 1, version).await;
                    }
                };
                let both = async { tokio::join!(handshake::connect(&address, None, None, None, hello), server) };
                match timeout(PATIENCE, both).await.unwrap().0 {
                    Ok(connection) => assert_eq!(connection.version, version),
                    Err(error) => assert!(version == 27 && matches!(error, HandshakeError::Refused(_)), "{error}"),
                }
            }
        }
    }

    pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

    /// The encoding of `full_status()` in release 0.4.0, without its details.
    const STATUS_HEX: &str = "\
        01000000030000000200000000000000010300000001000000000000000100000003000000010300000000000000613a310104000000\
        000000000500000000000000060000000000000001000000000000000700000000000000080000000000000009000000000000000a00\
        00000000000001abababababababababababababababababababababababababababababababab020000000000000002000000010b00\
        00000000000003000000000100000000000000020000000100000000000000010000000c0000000000000001010a0000000d00000000\
        0000000400000001000000000000000400000000000000736c6f77ffffffffffffffff010000000000000003000000000000000e0000\
        00000000001b0000000000000001000000000f0000000000000010000000011100000001000000000000000200000001010000001200\
        000000000000130000000000000000000000000000000000000000a3e111140000000000000015000000000000000100000000000000\
        02000000040000001600000000000000";

    /// The details and the sync time that follow it in a response to a status request.
    const DETAILS_HEX: &str = "\
        010500000000000000302e342e30010300000000000000613a3101170000000000000001180000000000000019000000000000000100\
        000000000000010000001a00000000000000010000000000000000a0bb0d00";
}
