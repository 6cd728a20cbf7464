//! The watchdog process, which starts the program of `lock` and decides when the command has finished.
//!
//! | event | effect |
//! |---|---|
//! | The program ends by itself. | Its process group is killed. Daemons, which have left that group, keep running. |
//! | The client sends SIGINT or SIGTERM. | All descendants get the signal, and the command lasts until they have ended. |
//! | The program ends after such a signal. | The deadline stops moving, so the others cannot hold the lock for ever. |
//! | The deadline passes, or the client sends SIGKILL or ends. | All descendants are killed. |

use std::fs::File;
use std::io;
use std::process::{ExitCode, ExitStatus};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread;
use std::time::{Duration, Instant};

use super::{LAUNCH, Order, Report, receive, send};
use crate::common::signals;
use crate::common::system::{self, Descendants, Signal};
use crate::common::terminal::{finish, print_error};

struct Supervisor {
    socket: File,
    events: Receiver<Event>,
    /// The program's process group, until it is empty. Another group may then get its id.
    group: Option<u32>,
    /// The program's exit status, once it has ended.
    status: Option<ExitStatus>,
    /// The time since which each search has found no descendant that we may signal.
    none_permitted_since: Option<Instant>,
}

/// The result of a search for descendants.
struct Search {
    /// For how long the searches have found none that we may signal. One search alone can overlook a new process.
    none_permitted_for: Duration,
    /// The id and the name of each one that we may not signal.
    forbidden: Vec<String>,
}

enum Event {
    Order(Order),
    ProgramEnded(ExitStatus),
    /// This process has no children left. Unlike a search for descendants, this can't overlook one that has just
    /// forked.
    AllEnded,
}

/// Runs the watchdog. The words are a program and its arguments.
pub(crate) fn main(words: impl Iterator<Item = String>) -> ExitCode {
    finish("lock", run(words).map_err(|error| error.to_string()))
}

fn run(words: impl Iterator<Item = String>) -> io::Result<()> {
    let (socket, input) = system::parent_socket()?;
    system::adopt_orphans()?;
    let id = std::process::id().to_string();
    let launcher = system::spawn_group(system::this_program()?.args([LAUNCH, &id]).args(words).stdin(input))?;
    // A service manager or `pkill` signals this process together with the client. The program must not inherit the
    // blocked signals, but the threads must.
    system::block_stop_signals();
    system::wait_until_suspended(&launcher);

    let program = launcher.id();
    let mut orders = receive(socket.try_clone()?);
    // If the client has ended, so have its orders.
    let _ = send(&socket, &Report::Started(program));
    let time = if let Some(Order::KillAfter(time)) = orders.next() { time } else { Duration::ZERO };
    let deadline = Instant::now() + time;

    let (sender, events) = channel();
    let order_sender = sender.clone();
    thread::Builder::new().spawn(move || {
        let at_end_of_client = Order::Signal(Signal::Kill);
        orders.chain([at_end_of_client]).try_for_each(|order| order_sender.send(Event::Order(order)).ok())
    })?;
    thread::Builder::new().spawn(move || reap(program, &sender))?;
    // The lease may have run out already, if the client was suspended or the launcher was slow.
    if Instant::now() < deadline {
        system::set_suspended(&launcher, false);
    }

    let mut supervisor = Supervisor { socket, events, group: Some(program), status: None, none_permitted_since: None };
    supervisor.supervise(deadline);
    let _ = send(&supervisor.socket, &Report::Finished(supervisor.status.and_then(exit_code).unwrap_or(u8::MAX)));
    Ok(())
}

/// Collects the exit status of each child, so that the adopted ones don't remain as zombies.
fn reap(program: u32, events: &Sender<Event>) {
    let mut program = Some(program);
    while let Some((id, status)) = system::wait_for_any_child() {
        if Some(id) != program {
            HAS_ORPHAN_ENDED.store(true, Ordering::Relaxed);
            continue;
        }
        program = None;
        // A service manager signals the program and the client at once, so the client's order may be on its way.
        if system::ending_signal(status) == Some(Signal::Terminate as i32) {
            thread::sleep(SETTLE_TIME);
        }
        let _ = events.send(Event::ProgramEnded(status));
    }
    let _ = events.send(Event::AllEnded);
}

impl Supervisor {
    /// Waits until the command has finished.
    fn supervise(&mut self, mut deadline: Instant) {
        let mut is_stopping = false;
        while let Some(remaining) = deadline.checked_duration_since(Instant::now()) {
            match self.next_event(remaining.min(SEARCH_INTERVAL)) {
                Some(Event::Order(Order::KillAfter(time))) if self.status.is_none() => deadline = Instant::now() + time,
                Some(Event::Order(Order::Signal(Signal::Kill))) => break,
                Some(Event::Order(Order::Signal(signal))) => {
                    is_stopping = true;
                    self.signal(Some(signal));
                }
                Some(Event::ProgramEnded(_)) if is_stopping => {}
                Some(Event::ProgramEnded(_) | Event::AllEnded) => {
                    // The rest of the group must not outlive the lock.
                    if let Some(group) = self.group {
                        system::signal_group(group, Signal::Kill);
                    }
                    return;
                }
                None if is_stopping => {
                    let Search { none_permitted_for, forbidden } = self.signal(None);
                    // We don't wait for processes that we may not signal. If the search sees no process at all, as on
                    // macOS, we still wait for the program.
                    if none_permitted_for > SETTLE_TIME && (!forbidden.is_empty() || self.status.is_some()) {
                        break;
                    }
                }
                Some(Event::Order(Order::KillAfter(_))) | None => {}
            }
        }
        self.kill_all();
    }

    /// Kills all descendants. One may fork between a search and its signal, so this repeats until none is left, or
    /// only those that this user may not signal.
    fn kill_all(&mut self) {
        self.none_permitted_since = None;
        let forbidden = loop {
            let Search { none_permitted_for, forbidden } = self.signal(Some(Signal::Kill));
            while let Some(event) = self.next_event(KILL_INTERVAL) {
                if matches!(event, Event::AllEnded) {
                    return;
                }
            }
            // `reap` itself may pause for the time to settle.
            if none_permitted_for > 2 * SETTLE_TIME {
                break forbidden.join(", ");
            }
        };
        // `/proc` may hide the processes of other users.
        let list = if forbidden.is_empty() { "their ids are hidden" } else { &forbidden };
        print_error(&format!("lock: processes that this user may not signal keep running without the lock: {list}"));
    }

    /// Sends a signal to all descendants, or with `None`, only looks for them.
    fn signal(&mut self, signal: Option<Signal>) -> Search {
        let start = Instant::now();
        self.group = self.group.filter(|group| system::group_exists(*group));
        let Descendants { has_permitted, forbidden } =
            system::signal_descendants(std::process::id(), self.group, signal);
        // A process that keeps forking and exiting escapes most searches, but each of its ends is noticed.
        let has_orphan_ended = HAS_ORPHAN_ENDED.swap(false, Ordering::Relaxed);
        self.none_permitted_since =
            if has_permitted || has_orphan_ended { None } else { self.none_permitted_since.or(Some(start)) };
        Search { none_permitted_for: start - self.none_permitted_since.unwrap_or(start), forbidden }
    }

    /// Waits for an event, and records the program's end.
    fn next_event(&mut self, timeout: Duration) -> Option<Event> {
        let event = match self.events.recv_timeout(timeout) {
            Ok(event) => event,
            Err(RecvTimeoutError::Timeout) => return None,
            Err(RecvTimeoutError::Disconnected) => Event::AllEnded,
        };
        if let Event::ProgramEnded(status) = event {
            self.status = Some(status);
            let _ = send(&self.socket, &Report::ProgramEnded);
        }
        Some(event)
    }
}

fn exit_code(status: ExitStatus) -> Option<u8> {
    system::ending_signal(status).map(signals::exit_code).or_else(|| status.code()?.try_into().ok())
}

/// Whether an adopted process has ended since the last search.
static HAS_ORPHAN_ENDED: AtomicBool = AtomicBool::new(false);

/// The pause between two searches for descendants that have been signalled. It is below the interval of the client's
/// orders.
const SEARCH_INTERVAL: Duration = Duration::from_millis(40);

/// The time for killed processes to end before the next search.
pub(super) const KILL_INTERVAL: Duration = Duration::from_millis(2);

/// The time for which we wait for a process or an order that may be about to appear.
const SETTLE_TIME: Duration = Duration::from_millis(100);
