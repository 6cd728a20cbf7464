//! The code of the manual. Each block of Rust in `docs/library`, `docs/store` and `docs/reference/faq.md` is a part of
//! this file, of one of its modules, or of an example.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use raft_net_tcp::raft_core::Message;
use raft_net_tcp::{
    Application, BackendChange, BlockingBackend, BlockingStorage, Cause, Error, Group, LogPosition, LogTime, Options,
    Raft, RaftOptions, Readiness, ServerError, StorageContext, TestCluster,
};
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, watch};

#[path = "guide/faq.rs"]
mod faq;
#[path = "guide/sharding.rs"]
mod sharding;
#[path = "guide/storage.rs"]
mod storage;
#[path = "guide/store.rs"]
mod store;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Seats {
    guests: BTreeMap<u32, String>,
}

#[derive(Serialize, Deserialize)]
enum SeatCommand {
    Book { seat: u32, guest: String },
}

#[derive(Debug, Serialize, Deserialize)]
enum SeatError {
    Taken { by: String },
    NotBooked,
}

impl Application for Seats {
    type Command = SeatCommand;
    type Reply = Result<(), SeatError>;

    fn apply(&mut self, SeatCommand::Book { seat, guest }: SeatCommand) -> Self::Reply {
        if let Some(other) = self.guests.get(&seat) {
            return Err(SeatError::Taken { by: other.clone() });
        }
        self.guests.insert(seat, guest);
        Ok(())
    }
}

async fn book(raft: &Raft<Seats>, seat: u32, guest: &str) -> Result<bool, Error> {
    let reply = raft.write(SeatCommand::Book { seat, guest: guest.into() }).await?;
    Ok(reply.is_ok())
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Account {
    balance: u64,
    /// The ids of the payments of the current day and of the day before.
    paid: [BTreeSet<String>; 2],
    day: u64,
}

#[derive(Serialize, Deserialize)]
enum AccountCommand {
    Pay { id: String, amount: u64 },
}

impl Application for Account {
    type Command = AccountCommand;
    type Reply = ();

    fn apply(&mut self, AccountCommand::Pay { id, amount }: AccountCommand) {
        if !self.paid.iter().any(|ids| ids.contains(&id)) {
            self.paid[0].insert(id);
            self.balance = self.balance.saturating_add(amount);
        }
    }

    fn advance(&mut self, time: LogTime) {
        let day = time.now.as_secs() / (24 * 60 * 60);
        if day > self.day {
            self.day = day;
            self.paid[1] = std::mem::take(&mut self.paid[0]);
        }
    }
}

async fn pay(raft: &Raft<Account>, id: &str, amount: u64) -> Result<(), Error> {
    let mut is_unknown = false;
    for _ in 0..10 {
        match raft.write(AccountCommand::Pay { id: id.into(), amount }).await {
            Ok(()) | Err(Error::ReplyLost) => return Ok(()),
            Err(Error::OutcomeUnknown) => is_unknown = true,
            Err(error) if error.is_retryable() => {}
            // This attempt had no effect, but an earlier one may have.
            Err(_) if is_unknown => break,
            Err(error) => return Err(error),
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    Err(Error::OutcomeUnknown)
}

async fn guest_of(raft: &Raft<Seats>, seat: u32) -> Result<Option<String>, Error> {
    raft.read(|seats| seats.guests.get(&seat).cloned()).await
}

async fn report_until_sold_out(raft: &Raft<Seats>, capacity: usize) -> Result<(), Error> {
    let mut booked = raft.watch(|seats| seats.guests.len());
    loop {
        match capacity.saturating_sub(booked.next().await?) {
            0 => return Ok(()),
            free => println!("{free} seats are free"),
        }
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Lock {
    /// The owner, and the log time at which it loses the lock.
    held: Option<(String, Duration)>,
    now: Duration,
}

#[derive(Serialize, Deserialize)]
enum LockCommand {
    Acquire { owner: String, time: Duration },
}

impl Application for Lock {
    type Command = LockCommand;
    type Reply = bool;

    fn apply(&mut self, LockCommand::Acquire { owner, time }: LockCommand) -> bool {
        let is_free = self.held.is_none();
        self.held.get_or_insert((owner, self.now.saturating_add(time)));
        is_free
    }

    fn advance(&mut self, time: LogTime) {
        self.now = time.now;
        self.held.take_if(|(_, deadline)| *deadline <= time.now);
    }

    fn next_deadline(&self) -> Option<Duration> {
        self.held.as_ref().map(|(_, deadline)| *deadline)
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct NewSeats {
    guests: BTreeMap<u32, String>,
    /// Unused before version 2, because a rollback drops it. The old release's snapshots lack it.
    #[serde(default)]
    cancellations: Option<u64>,
}

#[derive(Serialize, Deserialize)]
enum NewSeatCommand {
    Book { seat: u32, guest: String },
    Cancel { seat: u32 },
}

impl Application for NewSeats {
    type Command = NewSeatCommand;
    type Reply = Result<(), SeatError>;

    const VERSION: u32 = 2;

    fn version_of(command: &NewSeatCommand) -> u32 {
        match command {
            NewSeatCommand::Book { .. } => 1,
            NewSeatCommand::Cancel { .. } => 2,
        }
    }

    fn migrate(&mut self, version: u32) {
        if version == 2 {
            self.cancellations = Some(0);
        }
    }

    fn apply(&mut self, command: NewSeatCommand) -> Self::Reply {
        match command {
            NewSeatCommand::Book { seat, guest } => match self.guests.get(&seat) {
                Some(other) => return Err(SeatError::Taken { by: other.clone() }),
                None => drop(self.guests.insert(seat, guest)),
            },
            NewSeatCommand::Cancel { seat } => {
                self.guests.remove(&seat).ok_or(SeatError::NotBooked)?;
                self.cancellations = self.cancellations.map(|count| count + 1);
            }
        }
        Ok(())
    }
}

async fn open_theater(options: Options, is_new: bool) -> Result<(Raft<Seats>, Raft<Lock>), ServerError> {
    let members = options.raft.members.clone();
    let host = raft_net_tcp::host(options).await?;
    let [seats, stage] = [Group::new(1).prefer_leader(1), Group::new(2).prefer_leader(2)];
    if is_new {
        host.create(seats, members.clone(), Seats::default()).await?;
        host.create(stage, members, Lock::default()).await?;
    } else {
        host.open(seats, Seats::default()).await?;
        host.open(stage, Lock::default()).await?;
    }
    Ok((host.get(1)?, host.get(2)?))
}

async fn adopt(options: Options, existing: Seats) -> Result<Raft<Seats>, Cause> {
    options.clone().import(existing, &[]).await?;
    Ok(raft_net_tcp::start(options, Seats::default()).await?)
}

async fn publish_guests(raft: Raft<Seats>, cache: watch::Sender<BTreeMap<u32, String>>) -> Result<(), Error> {
    let mut guests = raft.watch(|seats| seats.guests.clone());
    loop {
        cache.send_replace(guests.next().await?);
    }
}

async fn restore(options: Options, backup: &Path) -> Result<Raft<Seats>, Cause> {
    options.clone().restore(backup, Seats::default(), &[]).await?;
    Ok(raft_net_tcp::start(options, Seats::default()).await?)
}

#[tokio::test(start_paused = true)]
async fn a_booking_survives_its_leader() -> Result<(), Error> {
    let mut cluster = TestCluster::start(3, Seats::default).await;
    let leader = cluster.leader().await;
    assert!(book(&leader, 7, "Ada").await?);

    cluster.partition([leader.id()]);
    assert!(guest_of(&leader, 7).await.is_err()); // The timeout of 5 s takes no real time.
    assert!(!book(&cluster.leader().await, 7, "Bob").await?);

    cluster.heal();
    let restarted = cluster.restart(leader.id()).await;
    assert_eq!(guest_of(&restarted, 7).await?.unwrap(), "Ada");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn an_upgrade_can_be_rolled_back_until_it_is_activated() -> Result<(), Error> {
    let mut cluster = TestCluster::start(3, Seats::default).await;
    book(&cluster.server(1), 7, "Ada").await?;
    let upgraded = cluster.restart_as(1, NewSeats::default()).await;
    upgraded.write(NewSeatCommand::Book { seat: 8, guest: "Bob".into() }).await?.unwrap();
    upgraded.snapshot().await?;
    let rolled_back = cluster.restart(1).await;
    assert_eq!(guest_of(&rolled_back, 8).await?.unwrap(), "Bob");

    cluster.restart_as(1, NewSeats::default()).await;
    cluster.restart_as(2, NewSeats::default()).await;
    let raft = cluster.restart_as(3, NewSeats::default()).await;
    assert!(raft.write(NewSeatCommand::Cancel { seat: 7 }).await.is_err());
    raft.activate(2).await?;
    raft.write(NewSeatCommand::Cancel { seat: 7 }).await?.unwrap();
    assert_eq!(raft.read(|seats| seats.cancellations).await?, Some(1));
    Ok(())
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Document {
    text: String,
    changed_at: LogPosition,
    #[serde(skip)]
    position: LogPosition,
}

impl Application for Document {
    type Command = String;
    type Reply = ();

    fn before_apply(&mut self, position: LogPosition) {
        self.position = position;
    }

    fn apply(&mut self, text: String) {
        self.text = text;
        self.changed_at = self.position;
    }
}

async fn edit(raft: &Raft<Document>, text: &str) -> Result<LogPosition, Error> {
    let (position, ()) = raft.write_with_position(text.into()).await?;
    Ok(position)
}

#[tokio::test(start_paused = true)]
async fn a_document_has_the_position_of_its_last_edit() -> Result<(), Error> {
    let cluster = TestCluster::start(3, Document::default).await;
    let raft = cluster.leader().await;
    let position = edit(&raft, "draft").await?;
    raft.snapshot().await?;
    assert_eq!(raft.read(|document| document.changed_at).await?, position);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn an_error_is_retryable_only_if_the_same_call_can_succeed() -> Result<(), Error> {
    let cluster = TestCluster::start(3, Seats::default).await;
    let raft = cluster.leader().await;
    let leadership = raft.leadership().await?;
    assert!(!book(&raft, 1, &"x".repeat(5 << 20)).await.unwrap_err().is_retryable());

    cluster.partition([raft.id()]);
    leadership.lost().await;
    assert!(book(&raft, 1, "Ada").await.unwrap_err().is_retryable());
    cluster.heal();
    assert!(book(&raft, 1, "Ada").await?);

    let fenced = leadership.write(SeatCommand::Book { seat: 2, guest: "Bob".into() }).await;
    assert!(!fenced.unwrap_err().is_retryable());
    cluster.stop(raft.id()).await;
    assert!(!book(&raft, 2, "Bob").await.unwrap_err().is_retryable());
    Ok(())
}

#[tokio::test]
async fn a_payment_that_times_out_on_a_stalled_disk_is_made_once() -> Result<(), Cause> {
    let disk = StallingDisk::default();
    let stall = disk.stall.clone();
    let builder = Raft::builder(RaftOptions::new(1, [(1, "nowhere")]))
        .storage(move |context: &StorageContext| Ok(BlockingStorage::open(disk.clone(), context)?))
        .transport(|_| Ok(Vec::<Message>::new()));
    let raft = builder.start(Account::default()).await?.with_timeout(Duration::from_secs(60));
    pay(&raft, "first", 1).await?;

    // All attempts time out, and the state has none of them.
    let stalled = stall.lock().await;
    let error = pay(&raft.with_timeout(Duration::from_millis(50)), "second", 100).await.unwrap_err();
    assert!(matches!(error, Error::OutcomeUnknown) && !error.is_retryable());
    assert_eq!(raft.read_local(|account| account.balance).await?, 1);

    // The payment is made nevertheless, and a repeat changes nothing.
    drop(stalled);
    pay(&raft, "third", 0).await?;
    assert_eq!(raft.read(|account| account.balance).await?, 101);
    pay(&raft, "second", 100).await?;
    assert_eq!(raft.read(|account| account.balance).await?, 101);
    Ok(())
}

/// A disk whose writes wait while the test holds `stall`.
#[derive(Clone, Default)]
struct StallingDisk {
    stall: Arc<Mutex<()>>,
    values: Arc<std::sync::Mutex<BTreeMap<Vec<u8>, Vec<u8>>>>,
}

impl BlockingBackend for StallingDisk {
    type Error = Infallible;

    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Infallible> {
        Ok(self.values.lock().unwrap().get(key).cloned())
    }

    fn commit(&self, changes: &[BackendChange]) -> Result<(), Infallible> {
        drop(self.stall.blocking_lock());
        let mut values = self.values.lock().unwrap();
        for change in changes {
            match change {
                BackendChange::Put { key, value } => drop(values.insert(key.clone(), value.to_vec())),
                BackendChange::Delete(range) => values.retain(|key, _| !range.contains(key)),
            }
        }
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn the_id_of_a_payment_is_kept_for_one_day_and_forgotten_after_two() -> Result<(), Error> {
    let cluster = TestCluster::start(3, Account::default).await;
    for (server, balance) in [(1, 100), (2, 100), (3, 200)] {
        let raft = cluster.server(server);
        pay(&raft, "order", 100).await?;
        assert_eq!(raft.read(|account| account.balance).await?, balance);
        cluster.advance(Duration::from_hours(24)).await;
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_booking_survives_the_loss_of_one_disk_after_another() -> Result<(), Cause> {
    let mut cluster = TestCluster::start(3, Seats::default).await;
    book(&cluster.server(1), 7, "Ada").await?;
    for id in 1..=3 {
        let wiped = cluster.wipe(id).await;
        assert!(wiped.status().borrow().as_ref().is_none_or(|status| status.commit_index.0 == 0));
        let rejoin = async {
            while wiped.status().borrow().as_ref().is_none_or(|status| status.readiness != Readiness::Ready) {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), rejoin).await?;
        assert_eq!(guest_of(&wiped, 7).await?.unwrap(), "Ada");
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn the_report_ends_with_the_last_seat() -> Result<(), Error> {
    let cluster = TestCluster::start(3, Seats::default).await;
    let reader = cluster.server(1);
    let writer = cluster.server(2);
    let bookings = async { tokio::try_join!(book(&writer, 1, "Ada"), book(&writer, 2, "Bob")) };
    tokio::try_join!(report_until_sold_out(&reader, 2), bookings).map(drop)
}

#[tokio::test(start_paused = true)]
async fn the_lock_expires_without_a_command() -> Result<(), Error> {
    let cluster = TestCluster::start(3, Lock::default).await;
    let raft = cluster.server(1);
    assert!(raft.write(LockCommand::Acquire { owner: "Ada".into(), time: Duration::from_millis(50) }).await?);
    raft.watch(|lock| lock.held.is_none()).wait_for(|is_free| *is_free).await.map(drop)
}

#[tokio::test(start_paused = true)]
async fn a_backup_becomes_a_new_cluster() -> Result<(), Cause> {
    let cluster = TestCluster::start(3, Seats::default).await;
    let dir = tempfile::tempdir()?;
    book(&cluster.server(1), 7, "Ada").await?;
    let backup = dir.path().join("monday.backup");
    cluster.server(2).backup(&backup).await?;

    // The new server has files and a port, and therefore needs the real clock.
    tokio::time::resume();
    let restored = restore(Options::new(1, [(1, "127.0.0.1:0")], dir.path().join("new")), &backup).await?;
    assert_eq!(guest_of(&restored.with_timeout(Duration::from_secs(60)), 7).await?.unwrap(), "Ada");
    Ok(())
}

#[tokio::test]
async fn existing_seats_reach_the_cache_of_a_new_server() -> Result<(), Cause> {
    let dir = tempfile::tempdir()?;
    let options = |id: u32| Options::new(id, [(id, "127.0.0.1:0")], dir.path().join(id.to_string()));
    let guests = BTreeMap::from([(7, String::from("Ada"))]);
    let first = adopt(options(1).join("127.0.0.1:0"), Seats { guests: guests.clone() }).await?;
    first.add_member(1, first.address().unwrap()).await?;
    let second = raft_net_tcp::start(options(2).join("127.0.0.1:0"), Seats::default()).await?;
    first.add_member(2, second.address().unwrap()).await?;

    let (cache, mut cached) = watch::channel(BTreeMap::new());
    tokio::spawn(publish_guests(second, cache));
    tokio::time::timeout(Duration::from_secs(60), cached.wait_for(|cached| *cached == guests)).await??;
    Ok(())
}

#[tokio::test]
#[cfg_attr(target_os = "macos", ignore = "needs several loopback addresses")]
async fn two_groups_share_their_servers() -> Result<(), Cause> {
    let dir = tempfile::tempdir()?;
    let port = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?.port();
    let servers = [1, 2, 3].map(|id| (id, format!("127.200.{}.{id}:{port}", std::process::id() % 250)));
    let open = |id: u32| open_theater(Options::new(id, servers.clone(), dir.path().join(id.to_string())), true);
    let (first, second, _third) = tokio::try_join!(open(1), open(2), open(3))?;
    let time = Duration::from_secs(60);
    assert!(book(&first.0.with_timeout(time), 7, "Ada").await?);
    assert!(second.1.with_timeout(time).write(LockCommand::Acquire { owner: "Bob".into(), time }).await?);
    Ok(())
}

#[test]
fn all_code_in_the_manual_is_compiled() {
    let sources = [
        include_str!("guide.rs"),
        include_str!("guide/faq.rs"),
        include_str!("guide/sharding.rs"),
        include_str!("../accounts.rs"),
        include_str!("guide/storage.rs"),
        include_str!("guide/store.rs"),
        include_str!("../grpc/src/glue.rs"),
        include_str!("../grpc/src/main.rs"),
        include_str!("../http_transport.rs"),
        include_str!("../job_queue.rs"),
        include_str!("../redb_storage.rs"),
        include_str!("../sqlite.rs"),
        include_str!("applications/http_transport.rs"),
        include_str!("applications/sqlite.rs"),
        include_str!("../../raft-net-tcp/tests/it/async_database.rs"),
        include_str!("../../raft-core/examples/three_nodes.rs"),
        include_str!("../../raft-core/sim/examples/simulated_counter.rs"),
    ];
    let without_indentation = |code: &str| code.lines().map(str::trim).collect::<Vec<_>>().join("\n");
    let sources = sources.map(without_indentation);
    let mut checked = 0;
    for path in manual_pages() {
        let page = without_indentation(&std::fs::read_to_string(&path).unwrap());
        for block in page.split("```rust\n").skip(1) {
            let code = block.split("```").next().unwrap().trim_end();
            let is_compiled = sources.iter().any(|source| source.contains(code));
            assert!(is_compiled, "no compiled file has this code from {}:\n{code}", path.display());
            checked += 1;
        }
    }
    assert!(checked > 0, "found no Rust code in the manual");
}

/// Returns the pages that may have Rust code. It lists the directories, so that a new page is checked too.
fn manual_pages() -> Vec<PathBuf> {
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs");
    let entries = ["library", "store"].into_iter().flat_map(|dir| std::fs::read_dir(docs.join(dir)).unwrap());
    let pages = entries.map(|entry| entry.unwrap().path()).filter(|path| path.extension() == Some("md".as_ref()));
    pages.chain([docs.join("reference/faq.md")]).collect()
}
