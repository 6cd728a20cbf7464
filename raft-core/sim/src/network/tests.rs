//! Tests of the simulated network: latency, loss, duplication, order, capacity and link faults.

use super::*;
use crate::plan::{FaultTarget, InjectedFault};
use crate::time::rng;

const LASTS: Time = Time::secs(1);

fn calm() -> plan::NetworkProfile {
    let reliable = plan::RunPlan::calm(1, 5).shape.network;
    plan::NetworkProfile { latency_min: Time::millis(1), latency_mean: Time::ZERO, in_order: false, ..reliable }
}

fn network(shape: plan::NetworkProfile) -> Network {
    Network::new(shape, 5, rng(1, "network"))
}

fn ten_thousand(shape: plan::NetworkProfile) -> Vec<Vec<Time>> {
    let mut network = network(shape);
    let carry = |number| {
        let now = Time::millis(number);
        network.transmit(now, 1, 2, 100).into_iter().map(|at| at - now).collect()
    };
    (0..10_000).map(carry).collect()
}

fn about(count: usize, expected: usize) {
    let near = expected * 9 / 10..=expected * 11 / 10;
    assert!(near.contains(&count), "{count} is not about {expected}");
}

#[test]
fn a_calm_link_delivers_each_message_once_after_its_latency() {
    assert!(ten_thousand(calm()).iter().all(|copies| *copies == [Time::millis(1)]));
}

#[test]
fn messages_are_lost_at_the_given_rate() {
    let lost =
        |loss| ten_thousand(plan::NetworkProfile { loss, ..calm() }).iter().filter(|copies| copies.is_empty()).count();
    assert_eq!((lost(0), lost(1000)), (0, 10_000));
    about(lost(200), 2_000);
}

#[test]
fn messages_are_duplicated_at_the_given_rate() {
    let with_copies = |duplication, copies| {
        let all = ten_thousand(plan::NetworkProfile { duplication, ..calm() });
        all.iter().filter(|arrivals| arrivals.len() == copies).count()
    };
    assert_eq!((with_copies(0, 1), with_copies(1000, 3)), (10_000, 10_000));
    about(with_copies(400, 1), 6_000);
    about(with_copies(400, 2), 2_400);
    about(with_copies(400, 3), 1_600);
}

#[test]
fn latency_is_exponentially_distributed_above_its_minimum() {
    let took: Vec<Time> = ten_thousand(plan::NetworkProfile { latency_mean: Time::millis(4), ..calm() }).concat();
    assert!(took.iter().all(|took| *took >= Time::millis(1)));
    about(took.iter().map(|took| took.0 as usize).sum::<usize>() / took.len(), 5_000);
    // In an exponential distribution, 1/e of the values are above the mean.
    about(took.iter().filter(|took| **took > Time::millis(5)).count(), 3_679);
}

#[test]
fn late_messages_are_delayed_by_at_most_the_maximum() {
    let took = ten_thousand(plan::NetworkProfile { late: 100, late_max: Time::secs(3), ..calm() }).concat();
    let late: Vec<Time> = took.into_iter().filter(|took| *took > Time::millis(1)).collect();
    about(late.len(), 1_000);
    assert!(late.iter().all(|took| *took <= Time::millis(3_001)));
    about(late.iter().filter(|took| **took > Time::millis(1_500)).count(), late.len() / 2);
}

fn arrivals_in_a_burst(shape: plan::NetworkProfile) -> Vec<Time> {
    let mut network = network(shape);
    (0..1_000).flat_map(|number| network.transmit(Time::micros(number * 10), 1, 2, 100)).collect()
}

#[test]
fn messages_stay_in_order_except_for_late_ones() {
    let shape = plan::NetworkProfile { latency_mean: Time::millis(5), duplication: 300, in_order: true, ..calm() };
    let ordered = |times: &[Time]| times.windows(2).all(|pair| pair[0] < pair[1]);
    assert!(ordered(&arrivals_in_a_burst(shape.clone())));
    assert!(!ordered(&arrivals_in_a_burst(plan::NetworkProfile { in_order: false, ..shape.clone() })));
    let late = plan::NetworkProfile { late: 100, late_max: Time::secs(1), ..shape };
    let mut times = arrivals_in_a_burst(late);
    assert!(!ordered(&times));
    times.retain(|at| *at < Time::millis(100));
    assert!(times.len() > 1_000, "{}", times.len());
}

#[test]
fn a_link_has_a_limited_capacity_and_a_limited_queue() {
    let mut network = network(plan::NetworkProfile { capacity: Some(100), ..calm() });
    // Each message takes 10 ms and all are sent at once, so the queue is full after a second.
    let arrivals: Vec<Time> = (0..200).flat_map(|_| network.transmit(Time::ZERO, 1, 2, 1_000)).collect();
    let expected: Vec<Time> = (1..=101).map(|number| Time::millis(10 * number + 1)).collect();
    assert_eq!(arrivals, expected);
    for (from, to) in [(2, 1), (1, 3), (3, 2)] {
        assert_eq!(network.transmit(Time::ZERO, from, to, 1_000).as_slice(), [Time::millis(11)]);
    }
    // After a pause the link is free again.
    assert_eq!(network.transmit(Time::secs(5), 1, 2, 1_000).as_slice(), [Time::millis(5_011)]);
    network.set_shape(plan::NetworkProfile { capacity: Some(100_000), ..calm() });
    for sent in 1..100 {
        assert_eq!(network.transmit(Time::secs(6), 1, 2, 1).as_slice(), [Time::micros(6_001_000 + sent)]);
    }
}

#[test]
fn links_of_clients_have_no_queue_and_cannot_be_cut() {
    let mut network = network(plan::NetworkProfile { capacity: Some(1), in_order: true, ..calm() });
    network.cut(0, 1);
    network.clog(1, 6);
    assert!(!network.is_cut(0, 1) && !network.is_clogged(1, 6));
    for (from, to) in [(0, 1), (1, 0), (6, 5), (5, 6), (2, 2)] {
        for _ in 0..3 {
            assert_eq!(network.transmit(Time::ZERO, from, to, 5).as_slice(), [Time::millis(6)]);
        }
    }
}

/// For each server, the ids of the servers whose messages it receives, one digit each.
fn received_from(network: &mut Network) -> [String; 5] {
    let senders = |to: u32| {
        let arrives = |from: &u32| {
            let arrives = !network.transmit(Time::ZERO, *from, to, 1).is_empty();
            assert_eq!(arrives, !network.is_cut(*from, to));
            arrives
        };
        (1..=5).filter(|from| *from != to).filter(arrives).map(|from| from.to_string()).collect()
    };
    [1, 2, 3, 4, 5].map(senders)
}

const ALL_CONNECTED: [&str; 5] = ["2345", "1345", "1245", "1235", "1234"];

#[test]
fn each_fault_cuts_the_expected_links_until_it_ends() {
    let target = FaultTarget::Server(3);
    let partition = |sides| InjectedFault::Partition { sides, lasts: LASTS };
    let cases = [
        (partition(vec![vec![1, 2], vec![3, 4]]), ["2", "1", "4", "3", ""]),
        // Server 3 is in both parts and connects them.
        (partition(vec![vec![1, 2, 3], vec![3, 4, 5]]), ["23", "13", "1245", "35", "34"]),
        (InjectedFault::Isolate { target, lasts: LASTS }, ["245", "145", "", "125", "124"]),
        (InjectedFault::OneWay { target, outgoing: true, lasts: LASTS }, ["245", "145", "1245", "125", "124"]),
        (InjectedFault::OneWay { target, outgoing: false, lasts: LASTS }, ["2345", "1345", "", "1235", "1234"]),
        (InjectedFault::Chain { lasts: LASTS }, ["2", "13", "24", "35", "4"]),
    ];
    for (fault, expected) in cases {
        let mut network = network(calm());
        let id = network.apply(&fault).unwrap();
        assert_eq!(received_from(&mut network), expected, "{fault:?}");
        network.end_fault(id);
        network.end_fault(id);
        assert_eq!(received_from(&mut network), ALL_CONNECTED, "{fault:?}");
    }
}

#[test]
fn a_link_works_again_when_all_its_faults_have_ended() {
    let mut network = network(calm());
    let chain = network.apply(&InjectedFault::Chain { lasts: LASTS }).unwrap();
    let isolated = network.apply(&InjectedFault::Isolate { target: FaultTarget::Server(1), lasts: LASTS }).unwrap();
    network.cut(1, 5);
    network.end_fault(chain);
    assert!(network.is_cut(1, 2) && network.is_cut(1, 3) && !network.is_cut(2, 4));
    network.end_fault(isolated);
    assert!(!network.is_cut(1, 2) && !network.is_cut(5, 1) && network.is_cut(1, 5));
    network.restore(1, 5);
    network.restore(1, 5);
    assert_eq!(received_from(&mut network), ALL_CONNECTED);
    network.cut(1, 5);
    assert!(network.is_cut(1, 5), "restoring a working link must have no effect on later cuts");
}

#[test]
fn clogs_are_reported_and_counted() {
    let mut network = network(calm());
    let clog = InjectedFault::Clog { from: 1, to: 2, lasts: LASTS };
    let first = network.apply(&clog).unwrap();
    let second = network.apply(&clog).unwrap();
    assert!(network.is_clogged(1, 2) && !network.is_clogged(2, 1) && !network.is_cut(1, 2));
    network.end_fault(second);
    assert!(network.is_clogged(1, 2));
    network.end_fault(first);
    assert!(!network.is_clogged(1, 2));
}

#[test]
fn a_detour_delays_messages_and_later_ones_overtake_them() {
    let mut network = network(plan::NetworkProfile { in_order: true, ..calm() });
    let longer = Time::millis(100);
    let detour = network.apply(&InjectedFault::Detour { from: 1, to: 2, lasts: LASTS, longer }).unwrap();
    assert_eq!(network.transmit(Time::ZERO, 1, 2, 1).as_slice(), [Time::millis(101)]);
    assert_eq!(network.transmit(Time::ZERO, 2, 1, 1).as_slice(), [Time::millis(1)]);
    network.end_fault(detour);
    assert_eq!(network.transmit(Time::ZERO, 1, 2, 1).as_slice(), [Time::millis(1)]);
    network.apply(&InjectedFault::Detour { from: 1, to: 2, lasts: LASTS, longer }).unwrap();
    network.heal();
    assert_eq!(network.transmit(Time::millis(9), 1, 2, 1).as_slice(), [Time::millis(10)]);
}

#[test]
fn healing_ends_all_faults_and_ending_them_again_has_no_effect() {
    let mut network = network(calm());
    let clog = network.apply(&InjectedFault::Clog { from: 1, to: 2, lasts: LASTS }).unwrap();
    let chain = network.apply(&InjectedFault::Chain { lasts: LASTS }).unwrap();
    network.cut(4, 5);
    network.heal();
    assert!(!network.is_clogged(1, 2));
    assert_eq!(received_from(&mut network), ALL_CONNECTED);
    network.cut(1, 3);
    network.clog(1, 2);
    network.end_fault(chain);
    network.end_fault(clog);
    assert!(network.is_cut(1, 3) && network.is_clogged(1, 2));
}

#[test]
fn faults_of_other_kinds_and_unresolved_targets_are_refused() {
    let mut network = network(calm());
    assert_eq!(network.apply(&InjectedFault::HandOver), None);
    assert_eq!(network.apply(&InjectedFault::Isolate { target: FaultTarget::Leader, lasts: LASTS }), None);
    assert_eq!(received_from(&mut network), ALL_CONNECTED);
}

#[test]
fn equal_seeds_give_equal_arrivals() {
    let shape = plan::NetworkProfile {
        latency_mean: Time::millis(3),
        loss: 100,
        duplication: 200,
        late: 50,
        late_max: Time::secs(1),
        in_order: true,
        capacity: Some(200),
        ..calm()
    };
    let run = |seed| {
        let mut network = Network::new(shape.clone(), 3, rng(seed, "network"));
        let carry = |number: u64| {
            let (from, to) = (number % 3 + 1, number % 2 + number % 3 + 2);
            network.transmit(Time::micros(number * 50), from as u32, to as u32 % 4, number % 900)
        };
        (0..5_000).map(carry).collect::<Vec<Arrivals>>()
    };
    assert!(run(1) == run(1) && run(1) != run(2));
}

#[test]
fn an_outbox_sets_the_sender() {
    let mut outbox = Outbox::new(NodeId(4));
    let message = Message::new(NodeId(1), NodeId(2), raft_core::Term(3), Body::TimeoutNow);
    assert!(outbox.is_empty());
    outbox.send(message.clone());
    assert!(!outbox.is_empty());
    assert_eq!(outbox.drain().collect::<Vec<_>>(), [Message { from: NodeId(4), ..message }]);
    assert!(outbox.is_empty());
}
