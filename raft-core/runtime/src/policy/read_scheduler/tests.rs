use std::collections::VecDeque;

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

/// A thread whose reads use the scheduler as those of `inbox/reads.rs` do. The waker of a read is its number.
struct Model {
    scheduler: ReadScheduler<usize>,
    now: Instant,
    /// The place and the cost of each waiting read.
    waiting: BTreeMap<usize, (Place, Duration)>,
    /// The reads that the thread will poll.
    runnable: VecDeque<usize>,
    arrivals: usize,
    done: Vec<usize>,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Arrive {
        client: Option<u64>,
        micros: u64,
    },
    Poll,
    /// The caller of a waiting read drops it. The number selects the read.
    Leave(usize),
    /// The caller of the next runnable read keeps it, but never polls it.
    Neglect,
    BeginTask,
    EndTask,
    Tick,
}

impl Model {
    fn new() -> Self {
        let scheduler = ReadScheduler::default();
        let now = Instant::now();
        Self { scheduler, now, waiting: BTreeMap::new(), runnable: VecDeque::new(), arrivals: 0, done: Vec::new() }
    }

    fn run(&mut self, step: Step) {
        match step {
            Step::Arrive { client, micros } => self.arrive(client, Duration::from_micros(micros)),
            Step::Poll => self.poll(),
            Step::Leave(choice) => {
                if let Some(number) = self.waiting.keys().cycle().nth(choice).copied() {
                    self.leave(number);
                }
            }
            Step::Neglect => drop(self.runnable.pop_front()),
            Step::BeginTask => self.scheduler.begin_task(self.now),
            Step::EndTask => self.scheduler.end_task(self.now),
            Step::Tick => self.scheduler.tick(),
        }
        self.runnable.extend(self.scheduler.next_wave());
    }

    fn arrive(&mut self, client: Option<u64>, cost: Duration) {
        let number = self.arrivals;
        self.arrivals += 1;
        if !self.try_read(number, cost) {
            self.waiting.insert(number, (self.scheduler.join(client, self.now), cost));
            self.runnable.push_back(number);
        }
    }

    fn poll(&mut self) {
        let Some(number) = self.runnable.pop_front() else { return };
        let Some(&(place, cost)) = self.waiting.get(&number) else { return };
        if self.scheduler.is_due_to_begin_slice(place) {
            self.scheduler.begin_slice();
        }
        if self.try_read(number, cost) { self.leave(number) } else { self.scheduler.sleep(place, number, self.now) }
    }

    fn try_read(&mut self, number: usize, cost: Duration) -> bool {
        let may_read = self.scheduler.has_time() && !matches!(self.scheduler.task, Task::Running { .. });
        if may_read {
            self.scheduler.count_read(cost);
            self.done.push(number);
        }
        may_read
    }

    fn leave(&mut self, number: usize) {
        self.scheduler.leave(self.waiting.remove(&number).unwrap().0);
    }

    /// Returns the number of polls.
    fn poll_all(&mut self) -> usize {
        let mut polls = 0;
        while !self.runnable.is_empty() {
            self.run(Step::Poll);
            polls += 1;
            assert!(polls < 100_000, "the reads wake each other for ever");
        }
        polls
    }

    /// Lets reads of these clients arrive and sleep during a task.
    fn after_task(clients: impl IntoIterator<Item = u64>, micros: u64, duration: Duration) -> Self {
        let mut model = Self::new();
        model.run(Step::BeginTask);
        clients.into_iter().for_each(|client| model.run(Step::Arrive { client: Some(client), micros }));
        model.poll_all();
        model.now += duration;
        model.run(Step::EndTask);
        model
    }
}

#[test]
fn p8_clients_take_turns_with_costly_reads() {
    let mut model = Model::after_task([1, 1, 1, 1, 2, 2, 3], 3000, Duration::ZERO);
    model.poll_all();
    // Read 0 is the first round, so clients 2 and 3 join the second one.
    assert_eq!(model.done, [0, 1, 4, 6, 2, 5, 3]);
}

#[test]
fn the_number_of_polls_grows_only_linearly_with_the_waiting_reads() {
    for (micros, polls_per_read) in [(1, 1), (3000, 5)] {
        let mut model = Model::after_task(0..1000, micros, Duration::ZERO);
        assert!(model.poll_all() <= 1000 * polls_per_read);
        assert_eq!(model.done.len(), 1000);
    }
}

#[test]
fn p8_a_task_pauses_until_the_reads_that_have_waited_long_have_run() {
    for (task, pause) in [(9, None), (20, Some(20)), (900, Some(50))] {
        let mut model = Model::after_task(0..3, 1, Duration::from_millis(task));
        assert_eq!(model.scheduler.begin_pause(model.now), pause.map(Duration::from_millis));
        assert_eq!(model.scheduler.is_pause_needed(), pause.is_some());
        model.poll_all();
        assert!(!model.scheduler.is_pause_needed());
    }
}

#[test]
fn a_read_that_nobody_polls_causes_no_pause_after_the_next_tick() {
    let mut model = Model::after_task([1], 1, PAUSE_MAX);
    model.run(Step::Neglect);
    model.run(Step::Tick);
    assert_eq!(model.scheduler.begin_pause(model.now), None);
}

fn arrival() -> impl Strategy<Value = Step> {
    let cost = prop_oneof![Just(1), Just(700), Just(3000)];
    (proptest::option::of(1..=3_u64), cost).prop_map(|(client, micros)| Step::Arrive { client, micros })
}

fn step() -> impl Strategy<Value = Step> {
    let others = vec![Step::Neglect, Step::BeginTask, Step::EndTask, Step::Tick];
    prop_oneof![
        3 => arrival(),
        3 => Just(Step::Poll),
        1 => (0..9_usize).prop_map(Step::Leave),
        3 => proptest::sample::select(others),
    ]
}

proptest! {
    #[test]
    fn each_read_that_is_polled_runs_and_nothing_remains(steps in vec(step(), 0..100)) {
        let mut model = Model::new();
        let mut neglected = BTreeSet::new();
        for step in steps {
            if let Step::Neglect = step {
                neglected.extend(model.runnable.front());
            }
            model.run(step);
        }
        model.run(Step::EndTask);
        model.poll_all();
        // One tick is enough for all neglected reads: each of them has been awake.
        model.run(Step::Tick);
        model.poll_all();
        let remaining: BTreeSet<usize> = model.waiting.keys().copied().collect();
        prop_assert!(remaining.is_subset(&neglected), "{remaining:?} still wait");

        remaining.into_iter().for_each(|number| model.leave(number));
        let ReadScheduler { asleep, awake, clients, waiting_since, .. } = model.scheduler;
        prop_assert!(asleep.is_empty() && awake.is_empty() && clients.is_empty() && waiting_since.is_none());
    }

    #[test]
    fn p8_no_stream_of_other_reads_starves_a_read(own_reads in 1..=3_usize, pattern in vec(arrival(), 1..4)) {
        let mut model = Model::after_task(vec![7; own_reads], 3000, Duration::ZERO);
        // More reads arrive than can run, so each round is longer than the previous one.
        for _ in 0..1000 {
            pattern.iter().for_each(|step| model.run(*step));
            for _ in 0..model.runnable.len() {
                model.run(Step::Poll);
            }
            if model.done.contains(&(own_reads - 1)) {
                return Ok(());
            }
        }
        prop_assert!(false, "the last read has not run");
    }
}
