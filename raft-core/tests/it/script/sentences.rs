//! Checks that the sentences of the lesson are true. The test reads the claims and the numbers from the text, and
//! compares them with the nodes.

use std::collections::BTreeSet;

use proptest::prelude::ProptestConfig;
use raft_core::internals::Body;
use raft_core::message::MessageKind as Kind;
use raft_core::status::RoleName::{self, Candidate, Follower, Leader, PreCandidate};
use raft_core::{Configuration, Message, NodeId};
use raft_script::cluster::Cluster;
use raft_script::lesson::{scenes, source};
use raft_script::play::Play;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

/// A move, from the view of the server that it concerns.
struct Facts<'a> {
    id: u32,
    old: Server,
    new: Server,
    received: Option<Message>,
    sent: &'a [Message],
    cluster: &'a Cluster,
}

struct Server {
    role: RoleName,
    term: u64,
    vote: Option<u64>,
    leader: Option<u64>,
    votes: u64,
    elapsed: u64,
    commit: u64,
    log: Vec<u64>,
    members: Configuration,
}

/// A phrase, and whether it is true with the numbers that follow its beginning.
type Claim = (&'static str, fn(&Facts, &[u64]) -> bool);

#[rustfmt::skip]
const CLAIMS: &[Claim] = &[
    ("crashes", |it, _| (it.old.term, it.old.vote, &it.old.log) == (it.new.term, it.new.vote, &it.new.log)),
    ("restarts in term", |it, n| n == [it.new.term, it.new.commit]),
    ("their link is cut", |it, _| it.cluster.cut.contains(&(it.message().from.0, it.id))),
    ("the receiver has crashed", |it, _| it.cluster.down.contains(&it.id)),
    // Writes.
    (" as entry", |it, n| it.old.last().1 + 1 == n[0] && it.new.last() == (it.new.term, n[0])),
    ("the client waits", |it, _| it.new.commit < it.new.last().1),
    ("it alone is a majority", |it, _| it.cluster.nodes.len() == 1),
    ("refers the client to server", |it, n| it.old.role == Follower && it.old.leader == Some(n[0])),
    ("it follows none", |it, _| it.old.leader.is_none() && it.old.log == it.new.log),
    // Terms.
    ("ignores", |it, _| it.sent.is_empty() && (it.old.role, it.old.term) == (it.new.role, it.new.term)),
    ("the message is of term", |it, n| n == [it.message().term.0, it.old.term] && n[0] < n[1]),
    ("adopts term", |it, n| it.old.term < n[0] && it.new.term == n[0]),
    ("to follower in term", |it, n| it.old.role != Follower && (it.new.role, it.new.term) == (Follower, n[0])),
    ("carries that higher term", |it, _| it.message().term.0 == it.new.term && it.old.term < it.new.term),
    // Elections.
    ("asks for pre-votes", |it, n| it.has_sent(Kind::PreVoteRequest) && n == [it.old.term + 1]),
    ("grants server", |it, _| it.has_sent(Kind::PreVote)),
    ("refuses server", |it, _| it.has_sent(Kind::PreVoteRefusal) || it.has_sent(Kind::VoteRefusal)),
    ("no active leader", |it, _| it.old.leader.is_none() || it.old.elapsed >= 15),
    ("at least as up-to-date", |it, _| it.candidate_log() >= it.old.last()),
    ("the request is for term", |it, n| n == [it.message().term.0 + 1, it.old.term] && n[0] <= n[1]),
    ("it is a leader itself", |it, _| it.old.role == Leader),
    ("it still follows server", |it, n| it.old.leader == Some(n[0]) && it.old.elapsed < n[1]),
    ("an empty log", |it, _| it.candidate_log().1 == 0 && !it.old.log.is_empty()),
    ("ends in a later term", |it, n| n == [it.old.last().0, it.candidate_log().0] && n[0] > n[1]),
    ("but is longer", |it, n| it.old.last() == (it.candidate_log().0, n[0]) && it.candidate_log().1 == n[1] && n[0] > n[1]),
    ("votes for server", |it, n| it.has_sent(Kind::Vote) && it.new.vote == Some(n[0])),
    ("no other vote", |it, _| it.old.term < it.new.term || it.old.vote.is_none() || it.old.vote == it.new.vote),
    ("voted for itself", |it, n| (it.old.vote, it.old.term) == (Some(it.id.into()), n[0])),
    ("voted for server", |it, n| (it.old.vote, it.old.term) == (Some(n[0]), n[1])),
    ("has already won term", |it, n| it.old.leader.is_some() && it.old.term == n[0]),
    ("no longer collects votes", |it, _| it.old.role != Candidate),
    ("no longer collects pre-votes", |it, _| it.old.role != PreCandidate || it.is_old_pre_vote()),
    ("already counted", |it, _| it.old.role == PreCandidate && it.old.votes == it.new.votes),
    ("still needs the", |it, n| it.old.role == it.new.role && n == [it.new.votes]),
    ("becomes a candidate in term", |it, n| it.has_sent(Kind::VoteRequest) && n[0] == it.old.term + 1),
    ("becomes the leader of term", |it, n| it.old.role != Leader && (it.new.role, it.new.term) == (Leader, n[0])),
    ("gives up", |it, _| it.new.role == Follower && matches!(it.message().kind(), Kind::PreVoteRefusal | Kind::VoteRefusal)),
    // Replication.
    ("lacks the preceding entry", |it, n| it.has_sent(Kind::Rejection) && it.old.term_at(n[0]) != Some(n[1])),
    ("the terms differ at index", |it, n| it.old.term_at(n[0]) == Some(n[1]) && it.new.term_at(n[0]) == Some(n[2]) && n[1] != n[2]),
    ("stores and acknowledges", |it, n| it.new.log.starts_with(&it.old.log) && n[0] == it.old.last().1 + 1),
    ("no new entry", |it, _| it.has_sent(Kind::Acknowledgement) && it.old.log == it.new.log),
    ("as committed up to entry", |it, n| it.old.commit < n[0] && it.new.commit == n[0]),
    ("commits its log up to entry", |it, n| it.new.commit == n[0] && it.new.term_at(n[0]) == Some(it.new.term) && it.is_on_majority(n[0])),
    ("the acknowledgement of entry", |it, _| it.old.role == Leader && it.old.commit == it.new.commit),
    ("an extra heartbeat", |it, _| it.sent.iter().any(|sent| matches!(sent.body, Body::Heartbeat(beat) if beat.leader_commit.0 > 0))),
    ("to commit it", |it, _| it.new.commit < it.new.last().1),
    ("only for an entry of its own term", |it, _| it.is_on_majority(it.new.commit + 1) && it.new.term_at(it.new.commit + 1) < Some(it.new.term)),
    ("both the old and the new voters", |it, _| it.old.members.is_joint()),
    ("it is not the leader", |it, _| it.old.role != Leader),
    ("restarts its election timer", |it, _| it.new.elapsed == 0),
    ("whether that server has entry", |it, n| it.has_sent_append_after(n[0])),
    ("sends it entries from index", |it, n| it.has_sent_append_after(n[0] - 1)),
    ("sends it no entries", |it, _| !it.sent.iter().any(|sent| sent.to == it.message().from && sent.kind() == Kind::Append)),
];

#[test]
fn each_sentence_of_random_plays_is_true() {
    const MOVES: usize = 100;
    let steps: Vec<_> = scenes().into_iter().flat_map(|scene| scene.steps).collect();
    let plays = steps.len().max(ProptestConfig::default().cases as usize);
    let mut unseen: BTreeSet<&str> = CLAIMS.iter().map(|(phrase, _)| *phrase).collect();
    let mut quoted = BTreeSet::new();
    for (step, seed) in steps.iter().cycle().take(plays).zip(0..) {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut play = Play::new(&step.commands, None).unwrap();
        for _ in 0..MOVES {
            let (word, id, received) = random_move(play.cluster(), &mut rng);
            let old = Server::of(play.cluster(), id);
            let waiting = play.cluster().network.len() - usize::from(received.is_some());
            let Ok(explanation) = play.make(&word) else { continue };
            quoted.extend(explanation.events.iter().filter_map(|event| event.code));
            // The other moves concern no single server.
            if word.starts_with(['c', 'r', 'e', 'w', 'd']) {
                let cluster = play.cluster();
                let sent = &cluster.network[waiting..];
                let facts = Facts { id, old, new: Server::of(cluster, id), received, sent, cluster };
                for phrase in check(&explanation.summary.text, &facts, play.script()) {
                    unseen.remove(phrase);
                }
            }
        }
    }
    // This one is rare, and has the next test.
    unseen.remove("has already won term");
    assert!(unseen.is_empty(), "no sentence has these claims: {unseen:?}");
    assert_eq!(quoted.into_iter().find(|code| source(code).is_none()), None);
}

#[test]
fn a_vote_is_refused_because_the_term_has_a_leader() {
    let two_candidates = "nodes 5\ncampaign 1\ncampaign 2\ndeliver round\ndeliver round";
    let one_wins = "deliver 1->3\ndeliver 1->4\ndeliver RequestVoteResponse";
    let five_gets_only_a_heartbeat = "drop 1->5\ntick 1 3\ndeliver 1->5";
    let mut play = Play::new(&[two_candidates, one_wins, five_gets_only_a_heartbeat].join("\n"), None).unwrap();
    let position = play.cluster().network.iter().position(|message| message.to == NodeId(5)).unwrap();
    let text = play.make(&format!("d{position}")).unwrap().summary.text;
    assert_eq!(text, "Server 5 refuses server 2 its vote, because server 1 has already won term 1.");
}

#[test]
fn a_tick_is_explained_by_its_most_important_event() {
    let mut play = Play::new("nodes 2\nelect 1\nrun 3\ncrash 2", None).unwrap();
    let ticks: Vec<String> = (0..15).map(|_| play.make("t").unwrap().summary.text).collect();
    assert_eq!(ticks[0], "Time passes, and no message is sent or received.");
    assert_eq!(ticks[2], "Server 1 sends its regular heartbeats.");
    assert_eq!(ticks[14], "Server 1 steps down, because too few servers have responded in the last 15 ticks.");

    let mut play = Play::new("nodes 3\ncampaign 1\ndeliver round\ndeliver round\ndeliver round", None).unwrap();
    let explanation = play.make("t").unwrap();
    assert!(explanation.summary.text.starts_with("Server 1 becomes the leader of term 1"));
    assert!(explanation.events[1].text.starts_with("Server 1 ignores the vote from server 3"));
}

/// Returns the word of a move, the server that it concerns, and the message that it delivers.
fn random_move(cluster: &Cluster, rng: &mut ChaCha8Rng) -> (String, u32, Option<Message>) {
    if !cluster.network.is_empty() && rng.random_ratio(3, 4) {
        let position = rng.random_range(0..cluster.network.len());
        let message = cluster.network[position].clone();
        return (format!("d{position}"), message.to.0, Some(message));
    }
    let [id, other] = [(); 2].map(|()| rng.random_range(1..=cluster.nodes.len() as u32));
    let letters = b"crrreeeeewwxfflts";
    let word = match char::from(letters[rng.random_range(0..letters.len())]) {
        letter @ ('t' | 's') => letter.to_string(),
        letter @ ('x' | 'f') => format!("{letter}{id}-{other}"),
        letter => format!("{letter}{id}"),
    };
    (word, id, None)
}

/// Checks each claim of a sentence, and returns their phrases.
fn check(text: &str, facts: &Facts, script: &str) -> Vec<&'static str> {
    let mut phrases = Vec::new();
    for (phrase, is_true) in CLAIMS {
        let Some(start) = text.find(phrase) else { continue };
        let numbers: Vec<u64> = text[start..].split(|c: char| !c.is_ascii_digit()).flat_map(str::parse).collect();
        assert!(is_true(facts, &numbers), "{script}\n\"{phrase}\" is false in: {text}");
        phrases.push(*phrase);
    }
    assert!(!phrases.is_empty(), "{script}\nno claim is known in: {text}");
    let needs_reason = ["refuses", "rejects", "ignores"].iter().any(|verb| text.contains(verb));
    assert!(!needs_reason || text.contains("because"), "{script}\nthere is no reason in: {text}");
    phrases
}

impl Facts<'_> {
    fn message(&self) -> &Message {
        self.received.as_ref().unwrap()
    }

    fn has_sent(&self, kind: Kind) -> bool {
        self.sent.iter().any(|message| message.kind() == kind)
    }

    fn has_sent_append_after(&self, index: u64) -> bool {
        self.sent.iter().any(|sent| matches!(&sent.body, Body::AppendEntries(it) if it.prev_log_index.0 == index))
    }

    fn is_old_pre_vote(&self) -> bool {
        matches!(self.message().body, Body::PreVoteResponse(it) if it.next_term.0 <= self.old.term)
    }

    /// The term and the index of the last entry.
    fn candidate_log(&self) -> (u64, u64) {
        match &self.message().body {
            Body::PreVote(request) => (request.last_log_term.0, request.last_log_index.0),
            Body::RequestVote(request) => (request.last_log_term.0, request.last_log_index.0),
            other => panic!("{other} is no request of a candidate"),
        }
    }

    /// A server in a later term may have replaced the entry since it acknowledged it.
    fn is_on_majority(&self, index: u64) -> bool {
        self.old.members.is_quorum(|voter| {
            let voter = Server::of(self.cluster, voter.0);
            voter.term_at(index) == self.new.term_at(index) || voter.term > self.new.term
        })
    }
}

impl Server {
    fn of(cluster: &Cluster, id: u32) -> Self {
        let node = cluster.node(id);
        let number = |id: NodeId| u64::from(id.0);
        Self {
            role: node.role(),
            term: cluster.term(id),
            vote: node.voted_for().map(number),
            leader: node.leader().map(number),
            votes: node.votes() as u64,
            elapsed: node.election_timer().0.into(),
            commit: cluster.commit(id),
            log: cluster.log(id),
            members: node.configuration().clone(),
        }
    }

    /// The term and the index of the last entry.
    fn last(&self) -> (u64, u64) {
        (self.log.last().copied().unwrap_or(0), self.log.len() as u64)
    }

    fn term_at(&self, index: u64) -> Option<u64> {
        self.log.get(index as usize - 1).copied()
    }
}
