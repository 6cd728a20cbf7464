//! A server whose disk or state machine is slow keeps a limited amount of data in memory, while the others continue
//! (fault N5).

use raft_core::message::Body;
use raft_core::replica::{Input, Outcome};
use raft_core::{LogIndex, Storage};

use crate::support::server::Server;
use crate::support::servers::Servers;

/// Each command fills a batch.
const COMMAND: [u8; 100] = [1; 100];

/// Three servers whose portions, and whose windows of entries in flight, hold about two commands.
fn cluster() -> Servers {
    let mut servers = Servers::plain_with(3, |config, limits| {
        config.max_append_bytes = 400;
        config.max_inflight_bytes = 400;
        config.cache_bytes = 0;
        config.max_uncommitted_bytes = 4000;
        limits.max_queued_bytes = 2000;
    });
    servers.increment(2, 1);
    servers.increment(3, 1);
    servers
}

impl Servers {
    /// Submits as many commands as these servers accept, in each of 20 ticks.
    fn flood(&mut self, origins: &[u64]) {
        for _ in 0..20 {
            for origin in origins {
                (0..20).for_each(|_| _ = self.submit(*origin, &COMMAND));
            }
            self.run(1);
        }
    }

    /// The number of entries that wait for this server's disk.
    fn unsynced(&self, id: u64) -> u64 {
        let status = self[id].status();
        status.last_index.0 - status.persisted_index.0
    }

    /// Waits until each request has been applied, or refused for lack of room, and all servers have the same state.
    fn assert_recovers(&mut self) {
        self.run_until(|servers| servers.running.values().all(|server| server.is_idle()));
        self.converge();
        assert!(self.outcomes.values().all(|it| matches!(it, Outcome::Applied { .. } | Outcome::Refused(_))));
        let sums = [1, 2, 3].map(|id| self[id].machine().unwrap().sum);
        assert_eq!(sums, [sums[0]; 3]);
    }
}

#[test]
fn n5_a_backlog_waits_once_the_followers_are_ahead_of_the_leaders_disk() {
    let mut servers = cluster();
    servers[1].storage_mut().hangs = true;
    servers.flood(&[2, 3]);
    assert!(servers.unsynced(1) <= 10, "{} entries wait for the disk", servers.unsynced(1));

    servers[1].storage_mut().hangs = false;
    servers.assert_recovers();
}

#[test]
fn n5_a_follower_with_a_slow_disk_gets_only_one_window_of_entries() {
    let mut servers = cluster();
    servers[3].storage_mut().hangs = true;
    for _ in 0..5 {
        servers.flood(&[1, 2, 3]);
        // After a lost connection, the leader begins a new window.
        servers[1].accept(Input::Unreachable(3.into()));
    }
    assert!(servers[1].status().commit_index > LogIndex(100), "the others continue");
    // The append that fills the window may exceed it, so two appends with two entries each fit.
    assert!(servers.unsynced(3) <= 4, "{} entries wait for the disk", servers.unsynced(3));

    servers[3].storage_mut().hangs = false;
    servers.assert_recovers();
}

#[test]
fn n5_a_follower_with_a_slow_disk_does_not_begin_one_snapshot_after_another() {
    let mut servers = Servers::compacting();
    servers.cut = Some(3);
    servers.increment(1, 40);
    servers.cut = None;
    servers[3].storage_mut().hangs = true;
    let writes = |servers: &mut Servers| servers[3].storage_mut().inner.persisted().unwrap();
    servers.run(10);
    let with_first_chunk = writes(&mut servers);

    for _ in 0..5 {
        let previous = servers[1].status().snapshot_index;
        servers.increment(1, 40);
        servers.run(40);
        assert!(servers[1].status().snapshot_index > previous);
    }
    assert_eq!(writes(&mut servers), with_first_chunk);

    servers[3].storage_mut().hangs = false;
    servers.assert_recovers();
}

#[test]
fn n5_a_slow_state_machine_gets_its_entries_from_the_storage() {
    let mut servers = cluster();
    servers.run_tasks = |server| {
        if server.status().id.0 != 3 {
            server.run_tasks();
        }
    };
    let first_unapplied = servers[3].status().last_index.next();
    servers.flood(&[1]);

    // Entries that are in memory are borrowed.
    let is_in_memory = |index| matches!(servers[3].node().entries(index, index), Ok(std::borrow::Cow::Borrowed(_)));
    assert!(!is_in_memory(first_unapplied));
    assert!(is_in_memory(servers[3].status().last_index));

    servers.run_tasks = Server::run_tasks;
    servers.assert_recovers();
}

#[test]
fn n5_forwarded_batches_do_not_pile_up_behind_a_slow_decoder() {
    let mut servers = cluster();
    servers.submit(2, &COMMAND);
    let forward = servers.withhold(|message| matches!(message.body, Body::Forward(_))).remove(0);

    let mut receive = |copies| {
        (0..copies).for_each(|_| servers[1].accept(Input::Message(forward.clone())));
        std::iter::from_fn(|| servers[1].run_next_task().then_some(())).count()
    };
    assert_eq!(receive(100), 2000 / forward.stored_bytes() + 1);
    assert_eq!(receive(1), 1, "finished tasks make room");
}
