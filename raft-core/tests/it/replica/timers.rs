//! Log time and timers: the bounds in the documentation of `LogTime`.

use std::collections::VecDeque;
use std::time::Duration;

use raft_core::Message;
use raft_core::NodeId;
use raft_core::Payload;
use raft_core::error::Refusal;
use raft_core::machine::LogTime;
use raft_core::message::Body;
use raft_core::replica::{ClusterRequest, Outcome, RequestId};
use raft_core::status::Notice;
use raft_typed::{Application, Typed, encode};
use serde::{Deserialize, Serialize};

use crate::support::cluster::{ELECTION_TIMEOUT, all_entries};
use crate::support::servers::{Servers, TICK, transfer};

/// A command sets a timer. It counts each time that it finds the timer due.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Alarm {
    now: Duration,
    unix: Duration,
    deadline: Option<Duration>,
    fired: u32,
    /// Whether it wrongly keeps its deadline.
    repeats: bool,
    /// Its size, which shrinks each time that the timer fires.
    backlog: u64,
}

impl Application for Alarm {
    type Command = Duration;
    type Reply = ();
    fn apply(&mut self, delay: Duration) {
        self.deadline = Some(self.now + delay);
    }
    fn advance(&mut self, time: LogTime) {
        assert!(time.now >= self.now, "log time never goes back");
        self.now = time.now;
        self.unix = time.unix;
        if self.deadline.is_some_and(|deadline| deadline <= time.now) {
            self.deadline = self.deadline.filter(|_| self.repeats);
            self.fired += 1;
            self.backlog = self.backlog.saturating_sub(1);
        }
    }
    fn size(&self) -> Option<u64> {
        Some(self.backlog)
    }
    fn next_deadline(&self) -> Option<Duration> {
        self.deadline
    }
}

type Alarms = Servers<Typed<Alarm>>;

const SECOND: Duration = Duration::from_secs(1);

/// The cluster has been idle for a while, so its last entry is old.
fn alarms() -> Alarms {
    let mut servers = Servers::stopped(|_| Typed::new(Alarm::default())).started();
    servers.run(50);
    servers
}

/// Returns the real time at which the timer is due.
fn set(servers: &mut Alarms, delay: Duration) -> Duration {
    let due = servers.now + delay;
    assert!(matches!(servers.write(2, &encode(&delay).unwrap()), Outcome::Applied { .. }));
    due
}

fn has_fired(servers: &Alarms) -> bool {
    servers.running.values().any(|server| server.machine().unwrap().application().fired > 0)
}

/// Waits for the timer, which must fire once on every server. Returns how late it was.
#[track_caller]
fn lateness(servers: &mut Alarms, due: Duration) -> Duration {
    servers.run_until(has_fired);
    let late = servers.now.checked_sub(due).expect("a timer is never early");
    servers.run(50);
    servers.converge();
    let states: Vec<_> = servers.running.values().map(|server| server.machine().unwrap().application()).collect();
    assert!(states.iter().all(|state| state.fired == 1 && *state == states[0]), "{states:?}");
    late
}

#[test]
fn a_timer_fires_once_within_a_tick_and_an_idle_cluster_appends_nothing() {
    let mut servers = alarms();
    let before = servers[1].status().last_index.0;
    let due = set(&mut servers, Duration::from_millis(555));
    assert!(lateness(&mut servers, due) < TICK);
    servers.run(300);
    assert_eq!(servers[1].status().last_index.0, before + 4, "the command, the entry for its timer, and their digests");
}

#[test]
fn a1_entries_that_only_advance_the_time_cause_no_digests() {
    let mut servers = alarms();
    set(&mut servers, Duration::from_secs(10));
    servers.run(400);
    let entries = all_entries(servers[1].node());
    assert!(matches!(entries.last().unwrap().payload, Payload::Command(_)));
    assert_eq!(entries.iter().filter(|entry| matches!(entry.payload, Payload::StateDigest(_))).count(), 1);
}

#[test]
fn a_failover_delays_a_timer_by_the_time_without_a_leader_and_at_most_a_second() {
    let mut servers = alarms();
    let due = set(&mut servers, 5 * SECOND);
    servers.run(390);
    servers.stop(1);
    let stopped = servers.now;
    servers.converge();
    let without_leader = servers.now - stopped;
    let late = lateness(&mut servers, due);
    assert!(without_leader <= late && late <= without_leader + SECOND + TICK, "{late:?}");
}

/// Runs for this time on a link that delays each message with entries by `delay`. The leader gets the command `renewal`
/// whenever `interval` has passed.
fn run_on_narrow_link(servers: &mut Alarms, time: Duration, delay: Duration, interval: Duration, renewal: Duration) {
    let has_entries = |message: &Message| matches!(&message.body, Body::AppendEntries(it) if !it.entries.is_empty());
    servers.is_lost = has_entries;
    let mut on_the_way = VecDeque::new();
    let end = servers.now + time;
    let mut renew_at = servers.now;
    while servers.now < end {
        if servers.now >= renew_at {
            servers.submit(1, &encode(&renewal).unwrap());
            renew_at += interval;
        }
        servers.run(1);
        on_the_way.extend(servers.undelivered.drain(..).map(|message| (servers.now + delay, message)));
        while let Some((_, message)) = on_the_way.pop_front_if(|(arrives_at, _)| *arrives_at <= servers.now) {
            servers.deliver(message);
        }
    }
    servers.is_lost = |_| false;
    on_the_way.into_iter().for_each(|(_, message)| servers.deliver(message));
    servers.converge();
}

#[test]
fn p8_a_timer_outlasts_renewals_that_are_slower_than_it() {
    let mut servers = alarms();
    // The client sends each renewal as soon as the previous one has been committed.
    run_on_narrow_link(&mut servers, 30 * SECOND, 5 * SECOND, 5 * SECOND, 2 * SECOND);
    assert!(!has_fired(&servers));
}

#[test]
fn p8_log_time_passes_at_a_tenth_of_its_speed_only_while_entries_are_overdue() {
    let millis = Duration::from_millis;
    for (delay, expected) in [(millis(400), millis(20_000)), (millis(3000), millis(500 + 1950))] {
        let mut servers = alarms();
        let log_time = |servers: &mut Alarms| {
            set(servers, 3600 * SECOND);
            servers[1].machine().unwrap().application().now
        };
        let before = log_time(&mut servers);
        run_on_narrow_link(&mut servers, 20 * SECOND, delay, SECOND / 10, 3600 * SECOND);
        let passed = log_time(&mut servers) - before;
        assert!(passed.abs_diff(expected) <= 10 * TICK, "{passed:?} with a delay of {delay:?}");

        let due = set(&mut servers, 2 * SECOND);
        assert!(lateness(&mut servers, due) < TICK);
    }
}

#[test]
fn k4_slow_log_time_is_no_jump_of_the_wall_clock() {
    let mut servers = alarms();
    set(&mut servers, 3600 * SECOND);
    run_on_narrow_link(&mut servers, 10 * SECOND, 5 * SECOND, 60 * SECOND, 3600 * SECOND);
    let batches = all_entries(servers[1].node()).into_iter().filter(|it| matches!(it.payload, Payload::Command(_)));
    assert_eq!(batches.count(), 2);
}

#[test]
fn a_timer_survives_a_restart_of_all_servers_and_does_not_fire_again_on_replay() {
    for has_snapshot in [false, true] {
        let mut servers = alarms();
        let due = set(&mut servers, 2 * SECOND);
        servers.run(120);
        servers.running.values_mut().filter(|_| has_snapshot).for_each(|server| server.create_snapshot());
        servers.settle();
        servers.now += 60 * SECOND;
        (1..=3).for_each(|id| servers.restart(id));
        let late = lateness(&mut servers, due);
        assert!((60 * SECOND..61 * SECOND).contains(&late), "the downtime does not count: {late:?}");
        (1..=3).for_each(|id| servers.restart(id));
        lateness(&mut servers, due);
    }
}

#[test]
fn k4_the_first_read_after_downtime_sees_the_new_date() {
    for reader in 1..=3 {
        let mut servers = alarms();
        set(&mut servers, 3600 * SECOND);
        servers.now += 60 * SECOND;
        let restarted = servers.now;
        (1..=3).for_each(|id| servers.restart(id));
        servers.run_until(|servers| servers[reader].node().leader().is_some());
        let read = servers.query(reader);
        assert!(matches!(servers.outcome(read), Outcome::Readable { .. }));
        assert!(servers[reader].machine().unwrap().application().unix >= restarted);
    }
}

/// Server 2 is the new leader, and holds the returned read: the entry with its time reaches no follower.
fn with_held_read() -> (Alarms, RequestId) {
    let mut servers = alarms();
    set(&mut servers, 3600 * SECOND);
    servers.is_lost = |message| {
        let Body::AppendEntries(append) = &message.body else { return false };
        append.entries.iter().any(|entry| matches!(entry.payload, Payload::Command(_)))
    };
    assert_eq!(servers.call(1, transfer(Some(2))), Outcome::Done);
    let read = servers.query(2);
    servers.settle();
    assert_eq!(servers.outcomes.get(&read), None);
    (servers, read)
}

#[test]
fn k4_a_held_read_waits_for_at_most_four_election_timeouts() {
    let (mut servers, read) = with_held_read();
    servers.run(4 * ELECTION_TIMEOUT - 1);
    assert_eq!(servers.outcomes.get(&read), None);
    servers.run(1);
    assert!(matches!(servers.outcomes[&read], Outcome::Readable { .. }));
}

#[test]
fn k4_a_held_read_is_served_when_the_disk_is_full() {
    let (mut servers, read) = with_held_read();
    servers[2].storage_mut().is_full = true;
    servers.settle();
    assert!(matches!(servers.outcomes[&read], Outcome::Readable { .. }));
}

#[test]
fn k4_a_held_read_is_refused_when_the_server_halts() {
    let (mut servers, read) = with_held_read();
    servers[2].storage_mut().poisoned = true;
    servers.settle();
    assert_eq!(servers.outcomes[&read], Outcome::Refused(Refusal::Halted));
}

#[test]
fn k4_a_wall_clock_that_jumps_ahead_causes_an_entry() {
    let mut servers = alarms();
    set(&mut servers, 3600 * SECOND);
    servers.wall_clock = |_, now| now + 600 * SECOND;
    servers.run(2);
    assert!(servers[1].machine().unwrap().application().unix > 600 * SECOND);
}

#[test]
fn p3_wall_clocks_have_no_effect_on_timers() {
    const YEAR: Duration = Duration::from_secs(365 * 86_400);
    let mut servers = alarms();
    // The clocks jump ahead under the first leader, and run backwards under the second.
    servers.wall_clock = |_, now| YEAR * now.as_secs() as u32;
    let due = set(&mut servers, 3 * SECOND);
    servers.run(105);
    assert_eq!(servers[1].machine().unwrap().application().unix, YEAR);
    servers.wall_clock = |_, now| 9 * YEAR - now;
    assert_eq!(servers.call(1, ClusterRequest::TransferLeadership { target: Some(NodeId(2)) }), Outcome::Done);
    let late = lateness(&mut servers, due);
    assert!(late < SECOND, "{late:?}");
    assert!(servers[1].machine().unwrap().application().unix > 8 * YEAR);
}

#[test]
fn a_timer_fires_although_no_leader_lasts_until_its_deadline() {
    let mut servers = alarms();
    let due = set(&mut servers, 4 * SECOND);
    for _ in 0..4 {
        assert!(!has_fired(&servers));
        servers.run(105);
        assert_eq!(servers.call(1, ClusterRequest::TransferLeadership { target: None }), Outcome::Done);
    }
    assert!(lateness(&mut servers, due) < SECOND);
}

#[test]
fn a_deadline_that_stays_in_the_past_costs_one_entry_per_tick_while_the_state_shrinks() {
    let mut servers =
        Servers::stopped(|_| Typed::new(Alarm { repeats: true, backlog: 20, ..Alarm::default() })).started();
    set(&mut servers, Duration::ZERO);
    servers.run(20);
    assert_eq!(servers[1].machine().unwrap().application().fired, 20);
}

#[test]
fn a_timer_that_stays_due_causes_a_warning_and_one_entry_per_second() {
    let mut servers = Servers::stopped(|_| Typed::new(Alarm { repeats: true, ..Alarm::default() })).started();
    let fired = |servers: &Alarms| servers[1].machine().unwrap().application().fired;
    set(&mut servers, Duration::ZERO);
    servers.run(200);
    let before = fired(&servers);
    servers.run(300);
    assert!(before < 20, "{before}");
    assert_eq!((fired(&servers), servers.count(1, &Notice::TimerStaysDue)), (before + 3, 1));

    let due = set(&mut servers, 5 * TICK);
    let before = fired(&servers);
    servers.run_until(|servers| fired(servers) > before);
    assert!(servers.now <= due + TICK, "the next timer is on time");
}
