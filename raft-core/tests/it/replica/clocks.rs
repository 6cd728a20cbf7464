//! The dates in the log follow the median of the voters' wall clocks (fault K4).

use std::time::Duration;

use raft_core::machine::LogTime;
use raft_core::replica::Outcome;
use raft_typed::{Application, Typed, encode};
use serde::{Deserialize, Serialize};

use crate::support::cluster::ELECTION_TIMEOUT;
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

#[test]
fn k4_a_leader_that_knows_two_clocks_uses_its_own_and_does_not_wait() {
    let mut servers = calendars(third_is_ahead);
    servers.stop(2);
    servers.restart(3);
    servers.run(2 * ELECTION_TIMEOUT);
    let leader = servers.leader();
    if leader != 3 {
        assert_eq!(servers.call(leader, transfer(Some(3))), Outcome::Done);
    }
    assert_eq!(dates(&mut servers, 3), [DATE + TWO_HOURS; 2]);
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
