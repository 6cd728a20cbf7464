//! Classifies messages by their text.

pub(crate) fn kind(words: &str) -> &str {
    words.split([' ', ':', ',', '(']).next().unwrap_or(words)
}

pub(crate) fn is_routine(kind: &str) -> bool {
    let routine = ["AppendEntries", "Greeting", "Heartbeat", "InstallSnapshot", "ReadIndex"];
    routine.iter().any(|routine| kind.starts_with(routine))
}

#[cfg(test)]
mod tests {
    use super::*;
    use raft_core::message::{Body, RequestVote};
    use raft_core::{LogIndex, Term};

    #[test]
    fn the_description_of_a_message_begins_with_its_kind() {
        let last_log_index = LogIndex(9);
        let last_log_term = Term(3);
        let vote = Body::RequestVote(RequestVote { last_log_index, last_log_term, leadership_transfer: true });
        assert_eq!(vote.to_string(), "RequestVote last 9/3, for a leadership transfer");
        assert_eq!(kind(&vote.to_string()), "RequestVote");
        assert!(!is_routine(kind(&vote.to_string())));
        let heartbeat = Body::Heartbeat(raft_core::message::Heartbeat { leader_commit: LogIndex(4), round: 7 });
        assert_eq!(heartbeat.to_string(), "Heartbeat 7, commit 4");
        assert!(is_routine(kind(&heartbeat.to_string())));
        assert_eq!(kind(&Body::TimeoutNow.to_string()), "TimeoutNow");
        assert_eq!(kind(&format!("{vote:?}")), "RequestVote");
    }
}
