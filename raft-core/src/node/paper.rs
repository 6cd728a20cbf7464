//! An introduction: how Raft works, and which function implements each of its rules.
//!
//! Each rule is followed by its name in Figure 2 of the paper, and by its function. The functions are private methods
//! of [`Node`](crate::Node). The [first page](crate#the-rules-of-figure-2) lists their files; most are in
//! `src/node/paper/`.
//!
//! # The idea
//!
//! A service on one machine stops when that machine fails. So we run it on several servers, which must then agree on
//! its state. They do if the service is deterministic, and if each server executes the same commands in the same order.
//! That list of commands is the **log**. Raft keeps the logs equal, although servers crash and messages are lost,
//! delayed or repeated.
//!
//! One server, the **leader**, decides the order. The others, its **followers**, copy its log. The hard part is to
//! replace a failed leader without losing a command that a client saw succeed. Raft solves it with one fact: **two
//! majorities always share a server**. A command needs a majority, and so does a new leader. Three servers therefore
//! tolerate one failure, and five tolerate two.
//!
//! # Terms
//!
//! A server cannot tell a crashed leader from a slow one, so a replaced leader may still be running. To recognize it,
//! elections are numbered. That number is the **term**. Each term has at most one leader, and each message has its
//! sender's term.
//!
//! * A server that receives a higher term adopts it, and becomes a follower (All Servers 2: `adopt_term`).
//! * It refuses a request with a lower term. The response makes the sender step down (RequestVote 1, AppendEntries 1:
//!   `reject_old_term`).
//!
//! Every other request goes to its handler (Followers 1: `on_message`).
//!
//! # Electing a leader
//!
//! The leader sends **heartbeats** at a fixed interval (Leaders 1: `tick_heartbeat`). If they stop, a follower's
//! election timer expires (Followers 2: `tick_election`). That server becomes a **candidate**: it begins the next term,
//! gives itself its vote, and asks the others for theirs (Candidates 1: `request_votes`). The election ends in one of
//! three ways:
//!
//! * A majority votes for it, and it becomes the leader (Candidates 2: `record_vote`).
//! * A message shows that another server has won, and it follows that one (Candidates 3: `follow`).
//! * The votes are split, and it tries again after a timeout (Candidates 4: `tick_election`). Timeouts are random, so
//!   one server usually asks first and wins.
//!
//! A server has one vote per term, so two candidates cannot both collect a majority in one term. It also refuses a
//! candidate whose log is behind its own: it compares the terms of the two last entries, and then their indexes
//! (RequestVote 2: `on_request_vote`).
//!
//! A vote must outlive a crash, or the server could cast it twice. A message therefore waits until the term, the vote
//! and the entries that it acknowledges are on disk (State: `send_after`).
//!
//! # Copying the log
//!
//! The leader appends each command as an **entry**, with the next index and its own term (Leaders 2: `on_propose`). It
//! sends each follower the entries that it lacks, with the index and term of the entry before them (Leaders 3:
//! `send_append`). A leader uses each index once, so these two numbers identify an entry. Here is the term of each
//! entry in three logs:
//!
//! ```text
//! index        1  2  3  4  5
//! leader       1  1  3  3  3
//! follower A   1  1  3         is only behind
//! follower B   1  1  2  2      led term 2, and crashed before it had sent entries 3 and 4
//! ```
//!
//! A follower does the following (AppendEntries 2 to 5: `on_append_entries`):
//!
//! 2. It refuses the request unless it has that preceding entry. Each earlier append passed the same check, so one
//!    equal entry proves that the logs are equal up to there.
//! 3. Where its own entry has another term than the leader's, it cuts off its log. B loses entries 3 and 4.
//! 4. It appends the entries that it lacks.
//! 5. It adopts the leader's commit index (see below), but only as far as this request has shown the logs to be equal.
//!
//! After a refusal, the leader retries from an earlier index: B accepts once the preceding entry is number 2. After a
//! success, the leader records how much of its log the follower has (Leaders 3: `on_append_entries_response`).
//!
//! # Committing
//!
//! An entry of the leader's own term is **committed** once a majority has it on disk, and so are all entries before it.
//! The **commit index** marks the last one (Leaders 4: `update_commit_index`). Each server executes the committed
//! commands in order (All Servers 1: `apply_committed`). Only then does the client get its reply, so B's entries were
//! never promised to anybody.
//!
//! A committed entry is never lost. A majority has it, and the next leader needs the vote of at least one server of
//! that majority. That server refuses a candidate whose log is behind its own. So the next leader has the entry, and
//! passes it on.
//!
//! Why only the leader's own term? Suppose that a leader of term 4 copies an old entry of term 2 to a majority. Another
//! server may have an entry of term 3 at that index. Its log counts as newer, so it can still win, and replace all the
//! copies (Figure 8). It cannot win once a majority has an entry of term 4. A new leader therefore appends an empty
//! entry at once (Leaders 1: `become_leader`).
//!
//! None of these arguments depends on time. Slow clocks and networks can stop progress, but cannot change a committed
//! entry.
//!
//! # An example
//!
//! Let's watch three servers replace a leader that gets cut off. A [`Node`](crate::Node) does no I/O: it takes an event
//! and returns actions, so a short loop can stand in for the disks and the network.
//!
//! ```
//! use raft_core::storage::Incarnation;
//! use raft_core::{Action, Config, Configuration, Event, LogIndex, MemStorage, Node, NodeId, Storage};
//!
//! let ids = [1, 2, 3].map(NodeId);
//! // Like the paper, this example assumes that no disk is ever lost, so the disks need no ids.
//! let storage = || MemStorage::new(Configuration::new(ids), Incarnation::UNKNOWN);
//! let nodes = ids.map(|id| Node::new(Config::new(id), storage()).unwrap());
//! let mut cluster = Cluster { nodes, isolated: None };
//!
//! // Server 1 wins the election for term 1 and commits a command.
//! cluster.step(1, Event::Campaign);
//! cluster.step(1, Event::Propose(vec!["x = 1".into()]));
//! assert_eq!(cluster.terms(2), [1, 1]); // the leader's empty entry and the command
//! assert_eq!(cluster.node(1).commit_index(), LogIndex(2));
//!
//! // Without a majority, the leader can still append a command, but it can't commit it.
//! cluster.isolated = Some(NodeId(1));
//! cluster.step(1, Event::Propose(vec!["x = 2".into()]));
//! assert_eq!(cluster.terms(1), [1, 1, 1]);
//! assert_eq!(cluster.node(1).commit_index(), LogIndex(2));
//!
//! // The other two time out and elect a leader for term 2. The committed command survives.
//! cluster.tick(100);
//! assert_eq!(cluster.terms(2), [1, 1, 2]);
//!
//! // Server 1 returns. The new leader's empty entry replaces "x = 2", which no server has executed.
//! cluster.isolated = None;
//! cluster.tick(10);
//! assert_eq!(cluster.terms(1), [1, 1, 2]);
//! assert_eq!(cluster.node(1).commit_index(), LogIndex(3));
//!
//! struct Cluster {
//!     nodes: [Node<MemStorage>; 3],
//!     isolated: Option<NodeId>,
//! }
//!
//! impl Cluster {
//!     /// Gives an event to a server, and then handles everything that follows from it.
//!     fn step(&mut self, id: u64, event: Event) {
//!         let mut events = std::collections::VecDeque::from([(id, event)]);
//!         while let Some((id, event)) = events.pop_front() {
//!             for action in self.node(id).step(event) {
//!                 match action {
//!                     Action::Send(message) if self.isolated == Some(message.from) => {}
//!                     Action::Send(message) if self.isolated == Some(message.to) => {}
//!                     Action::Send(message) => events.push_back((message.to.0, Event::Message(message))),
//!                     Action::Persist(write) => {
//!                         events.push_back((id, Event::Persisted(write.id)));
//!                         self.node(id).storage_mut().write(write).unwrap();
//!                     }
//!                     _ => {} // A real server also applies the committed commands and answers its clients.
//!                 }
//!             }
//!         }
//!     }
//!
//!     /// Advances every server's clock.
//!     fn tick(&mut self, ticks: u32) {
//!         for _ in 0..ticks {
//!             (1..=3).for_each(|id| self.step(id, Event::Tick));
//!         }
//!     }
//!
//!     /// Returns the term of each entry in a server's log.
//!     fn terms(&mut self, id: u64) -> Vec<u64> {
//!         let log = self.node(id).storage();
//!         (1..=log.last_index().0).map(|index| log.term(LogIndex(index)).unwrap().0).collect()
//!     }
//!
//!     fn node(&mut self, id: u64) -> &mut Node<MemStorage> {
//!         &mut self.nodes[id as usize - 1]
//!     }
//! }
//! ```
//!
//! To see the RPCs behind these steps, print each message in `step`. The [`message`](crate::message) module describes
//! them.
//!
//! # The rest of the paper
//!
//! **Members change** through entries of the log (§6: `on_membership_change`). The servers receive such an entry at
//! different times, and a majority of the old members need not overlap with one of the new. So a change has two steps.
//! Between them, each decision needs both majorities.
//!
//! **Snapshots** keep the log short (§7). A server saves its state, and removes the entries that led to it
//! (`compact_log`). A follower that needs a removed entry gets the snapshot instead (Figure 13: `on_install_snapshot`).
//!
//! **Reads** need no entry (§8). But the leader may have been replaced, as server 1 was above. Once its empty entry is
//! committed, it notes its commit index. It answers when a majority has responded to a new heartbeat and that index is
//! applied (`read_as_leader`).
//!
//! # Reading the handlers
//!
//! A handler states the paper's rule. Our further conditions are in a function beside it, which you can skip at first:
//! `on_request_vote` has `must_withhold_vote`. You will also meet three differences from Figure 2:
//!
//! * Before a server begins a term, it asks whether it could win (`start_pre_vote`). That is why server 1 returned
//!   without a higher term, and caused no election.
//! * A leader that no majority responds to steps down (`reason_to_step_down`).
//! * A heartbeat is a message of its own, not an append without entries (`on_heartbeat`).

pub(crate) mod election;
pub(crate) mod heartbeat;
pub(crate) mod install_snapshot;
#[cfg(debug_assertions)]
pub(crate) mod invariants;
pub(crate) mod membership;
pub(crate) mod read_index;
pub(crate) mod replication;
pub(crate) mod snapshot;
pub(crate) mod term;
