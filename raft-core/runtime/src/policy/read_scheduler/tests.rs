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
    /// The reads that begin a slice at their next poll.
    yielding: BTreeSet<usize>,
    neglected: BTreeSet<usize>,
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
    /// The caller of a waiting read keeps it, but never polls it again.
    Neglect(usize),
    BeginTask,
    EndTask,
    Tick,
}

impl Model {
    fn new() -> Self {
        let scheduler = ReadScheduler::default();
        let now = Instant::now();
        let (waiting, runnable, yielding, neglected, done) = Default::default();
        Self { scheduler, now, waiting, runnable, yielding, neglected, arrivals: 0, done }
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
            Step::Neglect(choice) => self.neglected.extend(self.waiting.keys().cycle().nth(choice)),
            Step::BeginTask => self.scheduler.begin_task(self.now),
            Step::EndTask => self.scheduler.end_task(self.now),
            Step::Tick => self.runnable.extend(self.scheduler.tick()),
        }
        self.runnable.extend(self.scheduler.next_wave());
    }

    fn arrive(&mut self, client: Option<u64>, cost: Duration) {
        let number = self.arrivals;
        self.arrivals += 1;
        if self.may_read() {
            self.read(number, cost);
        } else {
            self.waiting.insert(number, (self.scheduler.join(client, self.now), cost));
            self.runnable.push_back(number);
        }
    }

    fn poll(&mut self) {
        let Some(number) = self.runnable.pop_front().filter(|number| !self.neglected.contains(number)) else { return };
        let Some(&(place, cost)) = self.waiting.get(&number) else { return };
        if self.yielding.remove(&number) {
            self.scheduler.begin_slice();
        } else if self.scheduler.is_due_to_begin_slice(place) {
            self.yielding.insert(number);
            return self.runnable.push_back(number);
        }
        if self.may_read() {
            // The next wave begins before the cost of this read is known.
            self.leave(number);
            self.runnable.extend(self.scheduler.next_wave());
            self.read(number, cost);
        } else {
            self.scheduler.sleep(place, number);
        }
    }

    fn may_read(&self) -> bool {
        self.scheduler.has_time() && !matches!(self.scheduler.task, Task::Running { .. })
    }

    fn read(&mut self, number: usize, cost: Duration) {
        self.scheduler.count_read(cost);
        self.done.push(number);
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
fn p8_costly_reads_of_clients_run_round_robin() {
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
fn p8_a_tick_does_not_end_the_pause_for_a_large_wave() {
    let mut model = Model::after_task(0..400, 1, PAUSE_MAX);
    assert_eq!(model.scheduler.begin_pause(model.now), Some(PAUSE_MAX));
    model.run(Step::Poll);
    model.run(Step::Tick);
    assert!(model.scheduler.is_pause_needed());
    model.poll_all();
    assert!(!model.scheduler.is_pause_needed());
}

#[test]
fn a_read_that_nobody_polls_causes_no_pause_after_the_next_tick() {
    let mut model = Model::after_task([1], 1, PAUSE_MAX);
    model.run(Step::Neglect(0));
    model.run(Step::Tick);
    assert_eq!(model.scheduler.begin_pause(model.now), None);
}

#[test]
fn a_read_that_nobody_polls_causes_no_further_pause_after_a_tick_within_one() {
    let mut model = Model::after_task([1], 1, PAUSE_MAX);
    model.run(Step::Neglect(0));
    assert_eq!(model.scheduler.begin_pause(model.now), Some(PAUSE_MAX));
    for step in [Step::Tick, Step::BeginTask, Step::EndTask] {
        model.run(step);
    }
    assert_eq!(model.scheduler.begin_pause(model.now), None);
}

fn arrival() -> impl Strategy<Value = Step> {
    let cost = prop_oneof![Just(1), Just(700), Just(3000)];
    (proptest::option::of(1..=3_u64), cost).prop_map(|(client, micros)| Step::Arrive { client, micros })
}

fn step() -> impl Strategy<Value = Step> {
    let others = vec![Step::BeginTask, Step::EndTask, Step::Tick];
    prop_oneof![
        3 => arrival(),
        3 => Just(Step::Poll),
        1 => (0..9_usize).prop_map(Step::Leave),
        1 => (0..9_usize).prop_map(Step::Neglect),
        3 => proptest::sample::select(others),
    ]
}

proptest! {
    #[test]
    fn each_read_that_is_polled_runs_and_nothing_remains(steps in vec(step(), 0..100)) {
        let mut model = Model::new();
        steps.into_iter().for_each(|step| model.run(step));
        for step in [Step::EndTask, Step::Tick, Step::Tick] {
            model.run(step);
            model.poll_all();
        }
        let remaining: BTreeSet<usize> = model.waiting.keys().copied().collect();
        prop_assert!(remaining.is_subset(&model.neglected), "{remaining:?} still wait");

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
