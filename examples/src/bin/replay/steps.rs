//! Formats the steps of a replay: one line per event, state and action.

use raft_core::{
    Action, Body, Bytes, Commands, Configuration, Entry, Event, LogIndex, MembershipChange, Message, Node, NodeId,
    Notice, Payload, ReadKind, SnapshotChunk, SnapshotMeta, StateDigest, StateReport, Status, Storage, WriteOp,
};
use raft_kv::recording::ReplayedStep;

use raft_examples::server_console;

/// Returns the line for the event, and the lines for the actions.
pub(crate) fn step(step: &ReplayedStep<'_>) -> (String, String) {
    let (seconds, millis) = (step.millis / 1000, step.millis % 1000);
    let head = format!("{} +{seconds}.{millis:03}s {}", step.number, event(&step.event));
    (head, step.actions.iter().map(|taken| format!("    -> {}\n", action(taken))).collect())
}

pub(crate) fn state<S: Storage>(node: &Node<S>) -> String {
    let status = node.status();
    let transfer =
        status.transfer.map(|target| format!(", transferring leadership to server {target}")).unwrap_or_default();
    let lease = status.lease.map(|ticks| format!(", lease for {ticks} ticks")).unwrap_or_default();
    let promotion = status
        .promotion
        .map(|change| format!(", waiting for new voters to catch up: {}", members(&change)))
        .unwrap_or_default();
    let fault = status.fault.map(|fault| format!(", halted: {fault}")).unwrap_or_default();
    let Status { role, term, last_index, persisted_index, commit_index, last_applied, configuration, .. } = status;
    let (vote, leader) = (id(node.voted_for()), id(status.leader));
    format!(
        "    {role} term {term} vote {vote} leader {leader} last {last_index} durable {persisted_index} \
         commit {commit_index} applied {last_applied} members {configuration}{lease}{transfer}{promotion}{fault}"
    )
}

fn event(event: &Event) -> String {
    match event {
        Event::Tick => "tick".into(),
        Event::Message(message) => format!("from {}: {}", message.from, content(message)),
        Event::Propose(payloads) => {
            let bytes: usize = payloads.iter().map(Bytes::len).sum();
            format!("propose {} ({bytes} bytes): {}", payloads.len(), commands(payloads.iter()))
        }
        Event::Read(read) => format!("read {}", read.0),
        Event::Campaign => "campaign".into(),
        Event::ChangeMembership(change) => format!("change membership to {}", members(change)),
        Event::TransferLeadership(target) => format!("transfer leadership to server {target}"),
        Event::ResignLeadership => "transfer leadership".into(),
        Event::Persisted(write) => format!("write {} is durable", write.0),
        Event::WriteFailed(error) => format!("a write failed: {error}"),
        Event::Applied(index) => format!("applied up to {index}"),
        Event::SnapshotChunk(created) => format!("created {}", chunk(created)),
        Event::Restored(index) => format!("the snapshot of entry {index} is restored"),
        Event::SnapshotOutOfSpace => "the disk is full: the snapshot cannot be completed".into(),
        Event::SnapshotUnreadable(reason) => format!("the snapshot cannot be read back: {reason}"),
        Event::SnapshotChangedState => "the trial restore of the snapshot changed the state".into(),
        Event::EntryUnreadable(entry) => format!("entry {} cannot be decoded: {}", entry.index, entry.what),
        Event::RestoreFailed(index) => format!("the snapshot of entry {index} cannot be restored"),
        Event::Unreachable(peer) => format!("server {peer} is unreachable"),
        Event::StateDigested(report) => state_report(report),
        Event::StateDiverged(index) => format!("the state after entry {index} differs from that of a majority"),
        Event::PeerCannotGreet => "a server that may have data cannot respond".into(),
        Event::StateCorrupted(index) => format!("the state after entry {index} changed without a command"),
    }
}

fn action(action: &Action) -> String {
    match action {
        Action::Send(message) => format!("to {}: {}", message.to, content(message)),
        Action::Persist(write) => format!("write {}: {}", write.id.0, operation(&write.op)),
        Action::Apply { first, last } => format!("apply {}", span(*first, *last)),
        Action::ProposalAppended { first, last, term } => format!("appended as {} of term {term}", span(*first, *last)),
        Action::ProposalRefused(reason) => format!("proposal refused: {reason}"),
        Action::ReadReady { read, index, kind } => {
            format!("read {} may be served at {index}, {}", read.0, read_kind(*kind))
        }
        Action::ReadFailed { read, reason } => format!("read {} failed: {reason}", read.0),
        Action::Notice(Notice::RoleChanged { role, term, leader }) => {
            format!("now {role} in term {term}, leader {}", id(*leader))
        }
        Action::Notice(Notice::PeerDiverged { peer, index }) => {
            format!("the log of server {peer} differs at entry {index}")
        }
        Action::Notice(Notice::EntriesLost { peer, last }) => {
            format!("server {peer} has lost the entries after {last}")
        }
        Action::Notice(Notice::StateDiffers { peer, index }) => {
            format!("the state of server {peer} differs after entry {index}")
        }
        Action::Notice(Notice::MembershipAppended { index, term }) => {
            format!("membership change appended as entry {index} of term {term}")
        }
        Action::Notice(Notice::MembershipRefused(reason)) => format!("membership change refused: {reason}"),
        Action::Notice(Notice::MembershipChanged(configuration)) => format!("members are now {configuration}"),
        Action::Notice(Notice::DiskReplaced { id }) => {
            format!("server {id} has another disk: it does not count until it is removed and added again")
        }
        Action::Notice(Notice::TransferRefused { target, reason }) => {
            format!("leadership transfer to server {target} refused: {reason}")
        }
        Action::Notice(Notice::TransferAborted { target }) => format!("leadership transfer to server {target} aborted"),
        Action::Restore(meta) => format!("restore {}", snapshot(meta)),
        Action::Notice(Notice::SnapshotInstalled { index, first_index }) => {
            format!("snapshot of entry {index} installed, the log begins at {first_index}")
        }
        Action::Notice(Notice::SnapshotRefused(reason)) => format!("snapshot refused: {reason}"),
        Action::Notice(Notice::SnapshotDiscarded(reason)) => format!("snapshot discarded: {reason}"),
        Action::Notice(Notice::SnapshotRejected { peer, index }) => {
            format!("server {peer} cannot restore the snapshot of entry {index}")
        }
        Action::Notice(Notice::MessageDropped { from, reason }) => {
            format!("message from server {from} dropped: {reason}")
        }
        Action::Notice(Notice::PeerRefused { peer, mismatch }) => format!("server {peer} refused: {mismatch}"),
        Action::Notice(Notice::ClusterFound { peer, .. }) => format!("server {peer} has the data of the cluster"),
        Action::Notice(notice @ (Notice::SnapshotReceived { .. } | Notice::Halted(_))) => notice.to_string(),
        Action::Halt(fault) => format!("halt: {fault}"),
    }
}

/// The summary of a message, followed by the details that it omits.
fn content(Message { term, body, .. }: &Message) -> String {
    let details = match body {
        Body::AppendEntries(request) if !request.entries.is_empty() => format!("; {}", entries_text(&request.entries)),
        Body::InstallSnapshot(chunk) => format!("; members {}", chunk.meta.configuration),
        Body::ReadIndex(request) => format!("; run {:x}", request.token.boot_id),
        Body::ReadIndexResponse(response) => {
            format!("{}; run {:x}", if response.lease { " by lease" } else { "" }, response.token.boot_id)
        }
        _ => String::new(),
    };
    format!("[term {term}] {body}{details}")
}

fn operation(op: &WriteOp) -> String {
    match op {
        WriteOp::HardState(hard_state) => {
            format!("term {} and vote {}", hard_state.current_term, id(hard_state.voted_for))
        }
        WriteOp::Truncate(from) => format!("truncate the log from {from} on"),
        WriteOp::SnapshotChunk(part) => chunk(part),
        WriteOp::DiscardSnapshot => "discard the incomplete snapshot".into(),
        WriteOp::InstallSnapshot { index, keep_from: Some(first) } => {
            format!("install the snapshot of entry {index}, keep the log from {first} on")
        }
        WriteOp::InstallSnapshot { index, keep_from: None } => {
            format!("install the snapshot of entry {index}, discard the log")
        }
        WriteOp::Append { entries, .. } => entries_text(entries),
    }
}

fn snapshot(meta: &SnapshotMeta) -> String {
    let SnapshotMeta { last_included_index, last_included_term, configuration, .. } = meta;
    format!("the snapshot of entry {last_included_index} of term {last_included_term}, members {configuration}")
}

fn chunk(chunk: &SnapshotChunk) -> String {
    let last = if chunk.done { " (last chunk)" } else { "" };
    format!("{} bytes at offset {}{last} of {}", chunk.data.len(), chunk.offset, snapshot(&chunk.meta))
}

fn entries_text(entries: &[Entry]) -> String {
    let (Some(first), Some(last)) = (entries.first(), entries.last()) else { return "no entries".into() };
    let bytes: usize = entries.iter().map(|entry| entry.payload.bytes().len()).sum();
    let (mut parts, mut payloads) = (Vec::new(), Vec::new());
    for entry in entries {
        match &entry.payload {
            Payload::Noop => {}
            Payload::Command(payload) => payloads.push(payload),
            Payload::Configuration(bytes) => parts.push(match Configuration::from_bytes(bytes) {
                Some(members) => format!("members {members}"),
                None => "unreadable configuration".into(),
            }),
            Payload::StateDigest(bytes) => parts.push(match StateDigest::from_bytes(bytes) {
                Some(digest) => state_digest(&digest),
                None => "unreadable state digest".into(),
            }),
        }
    }
    if parts.is_empty() || !payloads.is_empty() {
        parts.push(commands(payloads.into_iter()));
    }
    format!("{} ({bytes} bytes): {}", span(first.index, last.index), parts.join("; "))
}

fn state_report(report: &StateReport) -> String {
    let source = if report.is_independent { "" } else { ", restored from a snapshot of another server" };
    format!("{}{source}", state_digest(&report.digest))
}

fn state_digest(digest: &StateDigest) -> String {
    format!("state digest {:.8} after entry {}", digest.state, digest.index)
}

fn members(change: &MembershipChange) -> String {
    let catch_up = if change.catch_up { " after new voters have caught up" } else { "" };
    let at = change.addresses.iter().map(|(id, address)| format!(", {id} at {address}"));
    format!("members {}{catch_up}{}", change.configuration(), at.collect::<String>())
}

/// The first command, and the number of the others.
fn commands<'a>(payloads: impl Iterator<Item = &'a Bytes>) -> String {
    let mut commands = payloads.flat_map(|payload| Commands::of(payload));
    let Some(first) = commands.next() else { return "no commands".into() };
    let first = truncated(server_console::request(first));
    match commands.count() {
        0 => first,
        more => format!("{first} and {more} more"),
    }
}

fn span(first: LogIndex, last: LogIndex) -> String {
    if first == last { format!("entry {first}") } else { format!("entries {first}-{last}") }
}

fn id(id: Option<NodeId>) -> String {
    id.map_or_else(|| "none".into(), |id| id.to_string())
}

const fn read_kind(kind: ReadKind) -> &'static str {
    match kind {
        ReadKind::Quorum => "by a quorum",
        ReadKind::Lease => "by lease",
        ReadKind::ForwardedQuorum => "by the leader's quorum",
        ReadKind::ForwardedLease => "by the leader's lease",
    }
}

fn truncated(mut text: String) -> String {
    if let Some((at, _)) = text.char_indices().nth(TEXT_CHARS_MAX) {
        text.truncate(at);
        text.push('…');
    }
    text
}

const TEXT_CHARS_MAX: usize = 160;

#[cfg(test)]
mod tests {
    use raft_core::{
        Config, Digest, InstallSnapshotResponse, MemStorage, PeerFault, ReadId, ReadIndex, ReadIndexResponse,
        ReadToken, Refusal, Term, Write, WriteId,
    };

    use super::*;

    fn change() -> MembershipChange {
        let (voters, learners) = (vec![NodeId(1), NodeId(4)], vec![NodeId(5)]);
        MembershipChange { voters, learners, catch_up: true, addresses: vec![(NodeId(4), "127.0.0.1:8004".into())] }
    }

    fn body(body: Body) -> String {
        let text = content(&Message::new(NodeId(1), NodeId(2), Term(4), body));
        text.strip_prefix("[term 4] ").expect("the term of the message").to_owned()
    }

    #[test]
    fn membership_changes_and_leadership_transfers_are_described() {
        let target = NodeId(3);
        assert_eq!(
            event(&Event::ChangeMembership(change())),
            "change membership to members 1,4, learners 5 after new voters have caught up, 4 at 127.0.0.1:8004"
        );
        assert_eq!(event(&Event::TransferLeadership(target)), "transfer leadership to server 3");
        let reason = Refusal::NotVoter { id: target };
        let appended = Action::Notice(Notice::MembershipAppended { index: LogIndex(7), term: Term(2) });
        assert_eq!(action(&appended), "membership change appended as entry 7 of term 2");
        let refused = Action::Notice(Notice::MembershipRefused(Refusal::ChangeInProgress));
        assert_eq!(action(&refused), format!("membership change refused: {}", Refusal::ChangeInProgress));
        let changed = Action::Notice(Notice::MembershipChanged(Box::new(change().configuration())));
        assert_eq!(action(&changed), "members are now 1,4, learners 5");
        let refused = Action::Notice(Notice::TransferRefused { target, reason });
        assert_eq!(action(&refused), format!("leadership transfer to server 3 refused: {reason}"));
        assert_eq!(
            action(&Action::Notice(Notice::TransferAborted { target })),
            "leadership transfer to server 3 aborted"
        );
        assert_eq!(body(Body::TimeoutNow), "TimeoutNow");
    }

    #[test]
    fn reads_are_described() {
        let token = ReadToken { boot_id: 0xbeef, sequence: 7 };
        assert_eq!(body(Body::ReadIndex(ReadIndex { token })), "ReadIndex request 7; run beef");
        for (index, lease, expected) in
            [(None, false, "refused"), (Some(9), false, "read at 9"), (Some(9), true, "read at 9 by lease")]
        {
            let response = ReadIndexResponse { token, index: index.map(LogIndex), lease };
            let expected = format!("ReadIndexResponse request 7: {expected}; run beef");
            assert_eq!(body(Body::ReadIndexResponse(response)), expected);
        }
        let ready = Action::ReadReady { read: ReadId(3), index: LogIndex(9), kind: ReadKind::ForwardedLease };
        assert_eq!(action(&ready), "read 3 may be served at 9, by the leader's lease");
    }

    #[test]
    fn snapshots_are_described() {
        let meta = SnapshotMeta {
            last_included_index: LogIndex(9),
            last_included_term: Term(3),
            digest: None,
            configuration: change().configuration(),
            state: None,
        };
        let snapshot = "the snapshot of entry 9 of term 3, members 1,4, learners 5";
        assert_eq!(action(&Action::Restore(Box::new(meta.clone()))), format!("restore {snapshot}"));
        let installed = Action::Notice(Notice::SnapshotInstalled { index: LogIndex(9), first_index: LogIndex(7) });
        assert_eq!(action(&installed), "snapshot of entry 9 installed, the log begins at 7");
        let dropped = Action::Notice(Notice::MessageDropped { from: NodeId(2), reason: PeerFault::InvalidSnapshot });
        assert_eq!(action(&dropped), format!("message from server 2 dropped: {}", PeerFault::InvalidSnapshot));
        let chunk = |done| SnapshotChunk { meta: meta.clone(), offset: 4, data: Bytes::from_static(b"e"), done };
        let last = format!("1 bytes at offset 4 (last chunk) of {snapshot}");
        assert_eq!(event(&Event::SnapshotChunk(chunk(true).into())), format!("created {last}"));
        let install = body(Body::InstallSnapshot(Box::new(chunk(false))));
        assert_eq!(install, "InstallSnapshot 9/3, 1 bytes at 4; members 1,4, learners 5");
        let response = InstallSnapshotResponse { last_included_index: LogIndex(9), offset: 0, next_offset: 5 };
        let response = Body::InstallSnapshotResponse(raft_core::Incarnation::UNKNOWN, response);
        assert_eq!(body(response), "InstallSnapshotResponse 9, 5 bytes received");
        let install = |keep_from| WriteOp::InstallSnapshot { index: LogIndex(9), keep_from };
        for (op, expected) in [
            (WriteOp::SnapshotChunk(Box::new(chunk(true))), last.as_str()),
            (install(Some(LogIndex(7))), "install the snapshot of entry 9, keep the log from 7 on"),
            (install(None), "install the snapshot of entry 9, discard the log"),
        ] {
            assert_eq!(action(&Action::Persist(Write { id: WriteId(2), op })), format!("write 2: {expected}"));
        }
    }

    #[test]
    fn entries_are_described_by_their_content() {
        let entry = |index, payload| Entry { index: LogIndex(index), term: Term(1), payload };
        let joint = Configuration::joint([NodeId(1), NodeId(4)], [NodeId(1)], []);
        let members = entry(2, Payload::Configuration(joint.to_bytes().into()));
        assert_eq!(entries_text(std::slice::from_ref(&members)), "entry 2 (24 bytes): members 1,4, outgoing 1");
        let digest = StateDigest { index: LogIndex(8), state: Digest([0x9f; 32]) };
        let digest = entry(9, Payload::StateDigest(digest.to_bytes()));
        assert_eq!(entries_text(&[digest]), "entry 9 (40 bytes): state digest 9f9f9f9f after entry 8");
        let damaged = entry(3, Payload::Configuration(Bytes::from_static(b"x")));
        assert_eq!(entries_text(&[damaged]), "entry 3 (1 bytes): unreadable configuration");
        assert_eq!(entries_text(&[entry(1, Payload::Noop)]), "entry 1 (0 bytes): no commands");
        let both = entries_text(&[members, entry(3, Payload::Command(Bytes::new()))]);
        assert!(both.starts_with("entries 2-3 (24 bytes): members 1,4, outgoing 1; "), "{both}");
    }

    #[test]
    fn the_state_of_a_node_contains_its_members() {
        let node = Node::new(Config::new(NodeId(1)), MemStorage::new(change().configuration())).unwrap();
        assert_eq!(
            state(&node),
            "    follower term 0 vote none leader none last 0 durable 0 commit 0 applied 0 members 1,4, learners 5"
        );
    }
}
