//! Checks that the sentences of the playground are true. The test reads the claims and the numbers from the text, and
//! compares them with the nodes.

use std::collections::BTreeSet;

use proptest::prelude::ProptestConfig;
use raft_core::error::Refusal;
use raft_core::message::Body;
use raft_core::message::MessageKind as Kind;
use raft_core::status::RoleName::{self, Candidate, Follower, Leader, PreCandidate};
use raft_core::{Action, Configuration, Message, NodeId};
use raft_script::cluster::Cluster;
use raft_script::lesson::{scenes, source};
use raft_script::play::{Explanation, Play, Sentence};
use raft_script::{Interpreter, notation};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

/// A command of a move, from the view of the server that it concerns.
struct Facts<'a> {
    id: u64,
    old: Server,
    new: Server,
    received: Option<Message>,
    sent: Vec<Message>,
    /// The end of a get, if the sentence is about that.
    answer: Option<&'a Action>,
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
    ("voted for itself", |it, n| (it.old.vote, it.old.term) == (Some(it.id), n[0])),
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
    ("checks whether server", |it, n| it.has_sent_append_after(n[1])),
    ("entries from index", |it, n| it.has_sent_append_after(n[0] - 1)),
    ("sends it no entries", |it, _| !it.sent.iter().any(|sent| sent.to == it.message().from && sent.kind() == Kind::Append)),
    ("responds to the heartbeat", |it, _| it.has_sent(Kind::HeartbeatResponse)),
    ("sends its heartbeats", |it, _| it.has_sent(Kind::Heartbeat)),
    ("too few servers have responded", |it, _| (it.old.role, it.new.role) == (Leader, Follower) && it.old.term == it.new.term),
    // Gets. The safety checks of the cluster also refuse an old value.
    ("does not answer", |it, _| it.answer.is_none() && !it.sent.iter().any(|sent| matches!(sent.body, Body::ReadIndexResponse(_)))),
    ("so it sends heartbeats", |it, _| it.has_sent(Kind::Heartbeat)),
    ("another server may lead", |it, _| it.new.role == Leader && it.new.has_committed_in_term()),
    ("may be too low", |it, _| it.new.role == Leader && !it.new.has_committed_in_term()),
    ("asks server", |it, n| it.old.leader == Some(n[0]) && it.sent.iter().any(|sent| matches!(sent.body, Body::ReadIndex(_)))),
    ("an earlier read request", |it, _| it.old.role == Follower && it.sent.is_empty() && it.cluster.observer.unanswered_reads() > 1),
    ("the two are a majority", |it, _| it.message().term.0 == it.new.term && it.old.members.is_quorum(|id| [it.id, it.message().from.0].contains(&id.0))),
    ("confirmed it as the leader", |it, _| it.old.role == Leader && it.message().kind() == Kind::HeartbeatResponse),
    ("the commit index ", |it, n| n.is_empty() || it.sent.iter().chain(&it.received).any(|message| read_index(message) == Some(n[0]))),
    ("receives no commit index", |it, _| read_index(it.message()).is_none()),
    ("answers “get x”", |it, n| it.is_answered_with("x=", n)),
    ("answers “get y”", |it, n| it.is_answered_with("y=", n)),
    ("it has executed its log", |it, _| matches!(it.answer, Some(Action::ReadReady { index, .. }) if index.0 <= it.new.commit)),
    ("refuses “get", |it, _| matches!(it.answer, Some(Action::ReadFailed { .. }))),
    ("no leader to ask", |it, _| it.old.leader.is_none()),
    ("waited too long", |it, _| matches!(it.answer, Some(Action::ReadFailed { reason: Refusal::ReadTimeout { .. }, .. }))),
    ("it no longer leads", |it, _| it.old.role == Leader && it.new.role != Leader),
    ("lost the leader that it asked", |it, _| (it.old.leader, it.old.term) != (it.new.leader, it.new.term) || it.cluster.node(it.message().from.0).role() != Leader || it.cluster.term(it.message().from.0) > it.new.term),
];

/// Commands and moves for the sentences that few random plays have.
const RARE_PLAYS: [(&str, &str); 5] = [
    ("nodes 3\nelect 1\ncut 2->1\nread 2 r1\nrun 44", "t"),
    ("nodes 3\nelect 1", "g2 g2 c1 r1 t t"),
    ("nodes 3\nelect 1\npropose 1 x=1\nrun 3", "g2 t t w1 t t g1 t t"),
    ("nodes 5\nelect 1", "g2 t t t t"),
    ("nodes 2\nelect 1", "c2 g1 s s s s s s s s s s s s"),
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
        let mut replay = Interpreter::new(true);
        replay.execute_all(&step.commands);
        for _ in 0..MOVES {
            let word = random_move(play.cluster(), &mut rng);
            for phrase in check_move(&mut play, &mut replay, &word, &mut quoted) {
                unseen.remove(phrase);
            }
        }
    }
    for (start, moves) in RARE_PLAYS {
        let mut play = Play::new(start, None).unwrap();
        let mut replay = Interpreter::new(true);
        replay.execute_all(start);
        for phrase in moves.split(' ').flat_map(|word| check_move(&mut play, &mut replay, word, &mut quoted)) {
            unseen.remove(phrase);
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
    assert_eq!(ticks[2], "Server 1 sends its heartbeats.");
    assert_eq!(ticks[14], "Server 1 steps down, because too few servers have responded in the last 15 ticks.");

    let mut play = Play::new("nodes 3\ncampaign 1\ndeliver round\ndeliver round\ndeliver round", None).unwrap();
    let explanation = play.make("t").unwrap();
    assert!(explanation.summary.text.starts_with("Server 1 becomes the leader of term 1"));
    assert!(explanation.events[1].text.starts_with("Server 1 ignores the vote from server 3"));
}

fn random_move(cluster: &Cluster, rng: &mut ChaCha8Rng) -> String {
    if !cluster.network.is_empty() && rng.random_ratio(3, 4) {
        return format!("d{}", rng.random_range(0..cluster.network.len()));
    }
    let [id, other] = [(); 2].map(|()| u64::from(rng.random_range(1..=cluster.nodes.len() as u32)));
    let letters = b"crrreeeeewwgggxfflts";
    match char::from(letters[rng.random_range(0..letters.len())]) {
        letter @ ('t' | 's') => letter.to_string(),
        letter @ ('x' | 'f') => format!("{letter}{id}-{other}"),
        letter => format!("{letter}{id}"),
    }
}

/// Makes a move, if it is possible. Repeats its commands one by one in `replay`, to check the sentences of each.
/// Returns the phrases of their claims.
fn check_move(play: &mut Play, replay: &mut Interpreter, word: &str, quoted: &mut BTreeSet<&str>) -> Vec<&'static str> {
    let start = play.script().len();
    let Ok(explanation) = play.make(word) else { return Vec::new() };
    let script = play.script();
    check_summary(word, &explanation, script);
    quoted.extend(explanation.events.iter().filter_map(|event| event.code));

    let mut events = explanation.events.iter();
    let mut phrases = Vec::new();
    for command in script[start..].lines().filter(|line| line.starts_with(char::is_alphabetic)) {
        let words: Vec<&str> = command.split(' ').collect();
        let received =
            words[1].strip_prefix('#').map(|at| replay.cluster.network[at.parse::<usize>().unwrap()].clone());
        let id = received.as_ref().map_or_else(|| words[1].parse().unwrap(), |message| message.to.0);
        let old = Server::of(&replay.cluster, id);
        let waiting = replay.cluster.network.len() - usize::from(received.is_some());
        replay.execute_all(command);

        let cluster = &replay.cluster;
        let sent = cluster.network[waiting..].to_vec();
        let mut facts = Facts { id, old, new: Server::of(cluster, id), received, sent, answer: None, cluster };
        let actions = replay.last_steps.iter().flat_map(|step| &step.actions);
        let answers: Vec<_> =
            actions.filter(|it| matches!(it, Action::ReadReady { .. } | Action::ReadFailed { .. })).collect();
        let has_own_sentence = match words[0] {
            // These concern no single server.
            "cut" | "heal" | "drop" => return phrases,
            "tick" => facts.old.role != facts.new.role || !facts.sent.is_empty(),
            "read" => answers.is_empty(),
            _ => true,
        };
        if has_own_sentence {
            phrases.extend(check(events.next().unwrap(), &facts, script));
        }
        for answer in answers {
            facts.answer = Some(answer);
            phrases.extend(check(events.next().unwrap(), &facts, script));
        }
    }
    assert!(events.next().is_none(), "{script}\na sentence has no event");
    phrases
}

/// Checks that both lengths of the main sentence name the main event.
fn check_summary(word: &str, Explanation { summary, events }: &Explanation, script: &str) {
    let ranking = [
        "becomes the leader",
        "becomes a candidate",
        "steps down from leader|steps down, ",
        "“get",
        "commits its log",
        "votes for server|stores and|replaces its",
    ];
    let has = |text: &str, phrases: &str| phrases.split('|').any(|phrase| text.replace('.', ", ").contains(phrase));
    let timeouts = events.iter().filter(|event| event.text.contains("times out")).count();
    if let Some(id) = word.strip_prefix('e') {
        assert!(timeouts <= 1 && summary.text.starts_with(&format!("Server {id} ")), "{script}");
    } else if let Some(main) = ranking.into_iter().find(|it| events.iter().any(|event| has(&event.text, it))) {
        assert!(has(&summary.text, main) && has(&summary.short, main), "{script}\n{summary:?} lacks: {main}");
    }
}

fn read_index(message: &Message) -> Option<u64> {
    if let Body::ReadIndexResponse(response) = message.body { Some(response.index?.0) } else { None }
}

/// Checks each claim of a sentence, and returns their phrases.
fn check(Sentence { text, short, .. }: &Sentence, facts: &Facts, script: &str) -> Vec<&'static str> {
    const SHORT_WORDS_MAX: usize = 16;
    let clause = short.trim_start_matches(&format!("Server {} ", facts.id)).trim_end_matches('.');
    assert!(text.contains(clause) && short.split(' ').count() <= SHORT_WORDS_MAX, "{short} stands for: {text}");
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

    /// Whether a get has succeeded, and the numbers are the value of the last executed write with this prefix.
    fn is_answered_with(&self, prefix: &str, numbers: &[u64]) -> bool {
        let executed = self.cluster.applied[self.id as usize - 1].iter().map(notation::payload);
        let value: Option<u64> = executed.rev().find_map(|command| command.strip_prefix(prefix)?.parse().ok());
        matches!(self.answer, Some(Action::ReadReady { .. })) && numbers == value.as_slice()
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
    fn of(cluster: &Cluster, id: u64) -> Self {
        let node = cluster.node(id);
        let number = |id: NodeId| id.0;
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

    fn has_committed_in_term(&self) -> bool {
        self.commit > 0 && self.term_at(self.commit) == Some(self.term)
    }

    fn term_at(&self, index: u64) -> Option<u64> {
        self.log.get(index as usize - 1).copied()
    }
}
