//! The notation of messages and actions.

use raft_core::status::Notice;
use raft_core::{Action, NodeId};
use raft_script::notation::{action, message, parse_message};

#[test]
fn a_formatted_message_parses_to_the_same_message() {
    let lines = [
        "1->2 t0 PreVote next=1 last=3@2",
        "1->2 t0 PreVoteResponse next=1 granted",
        "1->2 t0 PreVoteResponse next=1 refused",
        "3->1 t4 RequestVote last=3@2",
        "3->1 t4 RequestVote last=3@2 transfer",
        "3->1 t4 RequestVoteResponse granted",
        "1->2 t5 AppendEntries prev=1@1 commit=1 [2@1 -; 3@1 x; 4@2 {1,2, outgoing 2,3, learners 4}; 5@2 y*20; 6@2 #3=7; 7@2 #?]",
        "1->2 t5 AppendEntries prev=1@1 commit=1 []",
        "2->1 t5 Accepted 4",
        "2->1 t5 Rejected prev=7 hint=6@3",
        "2->1 t5 Diverged 2",
        "2->1 t5 HeartbeatResponse round=2 disk=20",
        "1->2 t5 Heartbeat commit=1 round=2",
        "2->1 t5 HeartbeatResponse round=2",
        "1->2 t5 TimeoutNow",
        "2->1 t5 ReadIndex boot=1 request=2",
        "1->2 t5 ReadIndexResponse boot=1 request=2 index=9",
        "1->2 t5 ReadIndexResponse boot=1 request=2 index=none",
        "1->2 t5 ReadIndexResponse boot=1 request=2 index=9 lease",
        "1->2 t5 InstallSnapshot 9@2 {1,2, learners 4} offset=4 data=c,d done",
        "1->2 t5 InstallSnapshot 9@2 {1} offset=0 data=",
        "2->1 t5 InstallSnapshotResponse 9 offset=0 next=4",
        "2->1 t5 StateDigest 8=7",
        "2->1 t5 StateDigest 8=7 restored",
    ];
    for line in lines {
        assert_eq!(message(&parse_message(line).unwrap()), line);
    }
    for wrong in ["", "1->2", "1-2 t1 TimeoutNow", "1->2 t1 Vote", "1->2 1 TimeoutNow", "1->2 t1 Heartbeat commit=1"] {
        assert!(parse_message(wrong).is_err(), "{wrong}");
    }
}

#[test]
fn actions_are_formatted_without_newtypes() {
    let reason = raft_core::error::Refusal::NotLeader { leader: Some(NodeId(1)) };
    assert_eq!(action(&Action::ProposalRefused(reason)), "ProposalRefused(NotLeader leader=1)");
    let refused = Action::Notice(Notice::TransferRefused {
        target: NodeId(9),
        reason: raft_core::error::Refusal::NotVoter { id: NodeId(9) },
    });
    assert_eq!(action(&refused), "TransferRefused target=9 reason=NotVoter id=9");
}
