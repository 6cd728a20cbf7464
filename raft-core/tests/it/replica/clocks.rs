//! The dates in the log follow the median of the voters' wall clocks (fault K4).

use std::time::Duration;

use raft_core::MemStorage;
use raft_core::machine::LogTime;
use raft_core::replica::Outcome;
use raft_typed::{Application, Typed, encode};
use serde::{Deserialize, Serialize};

use crate::support::cluster::{ELECTION_TIMEOUT, HEARTBEAT_INTERVAL};
use crate::support::servers::{Servers, transfer};

const DATE: Duration = Duration::from_secs(1_800_000_000);
const TWO_HOURS: Duration = Duration::from_secs(7200);

/// Keeps the date of the last entry, and the latest one of any entry.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Calendar {
    last: Duration,
    latest: Duration,
}

impl Application for Calendar {
    type Command = ();
    type Reply = ();
    fn apply(&mut self, (): ()) {}
    fn advance(&mut self, time: LogTime) {
        self.last = time.unix;
        self.latest = self.latest.max(time.unix);
    }
}

type Calendars = Servers<Typed<Calendar>>;

/// Server 1 leads.
fn calendars(wall_clock: fn(u64, Duration) -> Duration) -> Calendars {
    Servers { wall_clock, ..Servers::stopped(|_| Typed::new(Calendar::default())) }.started()
}

fn third_is_ahead(id: u64, now: Duration) -> Duration {
    if id == 3 { DATE + now + TWO_HOURS } else { DATE + now }
}

/// Writes on server `id`, and returns the entry's date and the latest date so far, without the time since the start.
fn dates(servers: &mut Calendars, id: u64) -> [Duration; 2] {
    let request = servers.submit(id, &encode(&()).unwrap());
    servers.settle();
    assert!(matches!(servers.outcomes[&request], Outcome::Applied { .. }));
    let calendar = servers[id].machine().unwrap().application();
    [calendar.last, calendar.latest].map(|date| date - servers.now)
}

#[test]
fn k4_a_leader_whose_clock_is_ahead_or_behind_uses_that_of_the_others() {
    let third_is_behind = |id, now| if id == 3 { DATE + now - TWO_HOURS } else { DATE + now };
    for wall_clock in [third_is_ahead, third_is_behind] {
        let mut servers = calendars(wall_clock);
        assert_eq!(dates(&mut servers, 1), [DATE; 2]);
        assert_eq!(servers.call(1, transfer(Some(3))), Outcome::Done);
        assert_eq!(dates(&mut servers, 3), [DATE; 2]);
    }
}

#[test]
fn k4_the_clock_of_a_stopped_voter_still_counts() {
    let mut servers = calendars(third_is_ahead);
    servers.stop(1);
    servers
        .run_until(|servers| servers.running.values().any(|server| server.status().leader.is_some_and(|id| id.0 != 1)));
    if servers.leader() != 3 {
        assert_eq!(servers.call(2, transfer(Some(3))), Outcome::Done);
    }
    servers.run(100 * ELECTION_TIMEOUT);
    assert_eq!(dates(&mut servers, 3), [DATE; 2]);
}

#[test]
fn k4_a_jump_of_the_leaders_clock_has_no_effect_but_one_of_all_clocks_has() {
    let mut servers = calendars(|_, now| DATE + now);
    servers.wall_clock = |id, now| if id == 1 { DATE + now + TWO_HOURS } else { DATE + now };
    assert_eq!(dates(&mut servers, 1), [DATE; 2]);
    // Two questions from the same instant would count as copies.
    servers.run(1);
    servers.wall_clock = |_, now| DATE + now + TWO_HOURS;
    servers.settle();
    assert_eq!(dates(&mut servers, 1), [DATE + TWO_HOURS; 2]);
}

#[test]
fn k4_a_slow_response_does_not_shift_the_date() {
    let mut servers = calendars(third_is_ahead);
    let is_response = |message: &raft_core::Message| message.to.0 == 3 && message.to_string().contains("clock:");
    servers.request(1, transfer(Some(3)));
    let late = servers.withhold(is_response);
    assert!(late.len() >= 2 && servers.leader() == 3);
    servers.now += Duration::from_secs(30);
    late.into_iter().for_each(|message| servers.deliver(message));
    assert_eq!(dates(&mut servers, 3), [DATE; 2]);
}

/// The ways in which the clock of server 3 is wrong: ahead, behind, and reset to 1970.
const WRONG_CLOCKS: [fn(u64, Duration) -> Duration; 3] = [
    third_is_ahead,
    |id, now| if id == 3 { DATE + now - TWO_HOURS } else { DATE + now },
    |id, now| if id == 3 { now } else { DATE + now },
];

fn make_leader(servers: &mut Calendars, id: u64) {
    servers.converge();
    let leader = servers.leader();
    if leader != id {
        assert_eq!(servers.call(leader, transfer(Some(id))), Outcome::Done);
    }
}

/// Stops all servers for a minute, and starts the servers 2 and 3 with these clocks. Returns the disk of server 1.
fn cut_power(servers: &mut Calendars, wall_clock: fn(u64, Duration) -> Duration) -> MemStorage {
    let disk = servers.stop(1);
    servers.now += Duration::from_secs(60);
    servers.wall_clock = wall_clock;
    (2..=3).for_each(|id| servers.restart(id));
    disk
}

#[test]
fn k4_of_two_clocks_the_right_one_counts_whichever_server_leads() {
    for (kind, wall_clock) in WRONG_CLOCKS.into_iter().enumerate() {
        for (leader, has_snapshot) in [(2, false), (3, false), (2, true), (3, true)] {
            let mut servers = calendars(|_, now| DATE + now);
            dates(&mut servers, 1);
            servers.converge();
            servers.running.values_mut().filter(|_| has_snapshot).for_each(|server| server.create_snapshot());
            servers.settle();

            let disk = cut_power(&mut servers, wall_clock);
            make_leader(&mut servers, leader);
            assert_eq!(dates(&mut servers, leader), [DATE; 2], "clock {kind}, leader {leader}");
            servers.start(1, Some(disk), |_| ());
            servers.converge();
            assert_eq!(dates(&mut servers, 1), [DATE; 2], "clock {kind}, leader {leader}");
        }
    }
}

#[test]
fn k4_a_right_clock_may_be_a_little_behind_the_last_date() {
    const SKEW: Duration = Duration::from_secs(5);
    let mut servers = calendars(|id, now| if id == 2 { DATE + now - SKEW } else { third_is_ahead(id, now) });
    assert_eq!(dates(&mut servers, 1), [DATE; 2]);
    servers.stop(1);
    servers.restart(3);
    make_leader(&mut servers, 3);
    assert_eq!(dates(&mut servers, 3)[0], DATE - SKEW);
}

#[test]
fn k4_the_earlier_of_two_clocks_counts_if_both_precede_the_last_date() {
    let mut servers = calendars(|_, now| DATE + now + 2 * TWO_HOURS);
    dates(&mut servers, 1);
    cut_power(&mut servers, third_is_ahead);
    make_leader(&mut servers, 3);
    assert_eq!(dates(&mut servers, 3)[0], DATE);
}

#[test]
fn k4_a_clock_in_1970_is_ignored_even_if_the_log_has_no_date() {
    let mut servers = calendars(|_, now| DATE + now);
    cut_power(&mut servers, WRONG_CLOCKS[2]);
    make_leader(&mut servers, 3);
    assert_eq!(dates(&mut servers, 3), [DATE; 2]);
}

#[test]
fn k4_a_leader_stamps_nothing_until_it_has_a_second_reading() {
    for wall_clock in WRONG_CLOCKS {
        let mut servers = calendars(|_, now| DATE + now);
        dates(&mut servers, 1);
        cut_power(&mut servers, wall_clock);
        servers.is_lost = |message| message.to.0 == 3 && message.to_string().contains("clock:");
        make_leader(&mut servers, 3);
        let request = servers.submit(3, &encode(&()).unwrap());
        servers.run(20 * ELECTION_TIMEOUT);
        assert_eq!(servers.outcomes.get(&request), None);

        servers.is_lost = |_| false;
        servers.run(HEARTBEAT_INTERVAL);
        assert!(matches!(servers.outcomes[&request], Outcome::Applied { .. }));
        assert_eq!(dates(&mut servers, 3), [DATE; 2]);
    }
}

#[test]
fn k4_a_voter_whose_clock_has_jumped_exchanges_one_question_with_each_other_voter() {
    let mut servers = calendars(|_, now| DATE + now);
    servers.run(ELECTION_TIMEOUT);
    servers.sent.clear();
    servers.wall_clock = third_is_ahead;
    servers.run(ELECTION_TIMEOUT);
    let questions = servers.sent.iter().filter(|it| it.to_string().contains("clock?"));
    let mut questions: Vec<_> = questions.map(|it| (it.from.0, it.to.0)).collect();
    questions.sort_unstable();
    assert_eq!(questions, [(1, 3), (2, 3), (3, 1), (3, 2)]);
}
