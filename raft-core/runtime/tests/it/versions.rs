//! A rolling upgrade through the handle.

use std::time::Duration;

use raft_core::error::{Fault, Refusal};
use raft_core::{Bytes, NodeId};
use raft_runtime::{
    Application, BackupError, BackupInfo, Error, Raft, Rejection, Replicated as _, ServerError, TestCluster,
};
use serde::{Deserialize, Serialize};

use crate::support::{Command, Journal, PATIENCE, SHORT, journal, status, three, wait_until};

/// The next release of the journal.
#[derive(Clone, Default, Serialize, Deserialize)]
struct SortedJournal(Vec<u64>);

#[derive(Serialize, Deserialize)]
enum NewCommand {
    Push(u64),
    PushPadded(u64, Bytes, #[serde(default)] Option<String>),
    /// In the previous release, this command only sleeps.
    Sleep(Duration),
    Pop,
    /// `version_of` forgets this command.
    Clear,
}

impl Application for SortedJournal {
    type Command = NewCommand;
    type Reply = usize;

    const VERSION: u32 = 2;

    fn apply(&mut self, command: NewCommand) -> usize {
        match command {
            NewCommand::Push(number) | NewCommand::PushPadded(number, ..) => self.0.push(number),
            NewCommand::Sleep(_) => self.0.push(0),
            NewCommand::Pop => drop(self.0.pop()),
            NewCommand::Clear => self.0.clear(),
        }
        self.0.len()
    }

    fn version_of(command: &NewCommand) -> u32 {
        if matches!(command, NewCommand::Pop | NewCommand::PushPadded(.., Some(_))) { 2 } else { 1 }
    }

    fn migrate(&mut self, _version: u32) {
        self.0.sort_unstable();
    }
}

#[tokio::test(start_paused = true)]
async fn v2_a_new_command_is_refused_until_all_servers_are_upgraded_and_its_version_is_active() {
    let (mut cluster, leader, _) = three().await;
    leader.write(Command::Push(3)).await.unwrap();
    let mut servers = Vec::new();
    for id in 1..=2 {
        servers.push(cluster.restart_as(id, SortedJournal::default()).await.with_timeout(PATIENCE));
    }
    let new = servers[0].clone();
    new.write(NewCommand::Push(1)).await.unwrap();
    let result = new.write(NewCommand::Pop).await;
    assert!(matches!(result, Err(Error::NotApplied(Rejection::Refused(Refusal::InactiveVersion { version: 2 })))));
    let blockers = || status(&new).upgrade.map(|upgrade| upgrade.blocked_by);
    wait_until("server 3 alone blocks the upgrade", async || blockers() == Some(vec![NodeId(3)])).await;
    let blocked = Refusal::UnsupportedVersion { id: NodeId(3), version: 2 };
    wait_until("the refusal names server 3", async || match new.with_timeout(SHORT).activate(2).await {
        Ok(()) => panic!("the version was activated"),
        Err(error) => matches!(error, Error::NotApplied(Rejection::Refused(refusal)) if refusal == blocked),
    })
    .await;

    new.snapshot().await.unwrap();
    let rolled_back = cluster.restart(1).await.with_timeout(PATIENCE);
    assert_eq!(rolled_back.write(Command::Push(2)).await.unwrap(), 3);

    servers[0] = cluster.restart_as(1, SortedJournal::default()).await.with_timeout(PATIENCE);
    servers.push(cluster.restart_as(3, SortedJournal::default()).await.with_timeout(PATIENCE));
    wait_until("the version is active", async || servers[2].activate(2).await.is_ok()).await;
    assert_eq!(servers[2].write(NewCommand::Pop).await.unwrap(), 2);
    for server in servers {
        assert_eq!(server.read(|journal| journal.0.clone()).await.unwrap(), [1, 2]);
    }
}

#[tokio::test(start_paused = true)]
async fn a3_an_unused_field_halts_no_old_server_and_allows_a_rollback() {
    let (mut cluster, leader, follower) = three().await;
    let new = cluster.restart_as(follower.id(), SortedJournal::default()).await.with_timeout(PATIENCE);
    assert_eq!(new.write(NewCommand::PushPadded(7, Bytes::new(), None)).await.unwrap(), 1);
    let used = new.write(NewCommand::PushPadded(8, Bytes::new(), Some("note".into()))).await;
    assert!(matches!(used, Err(Error::NotApplied(Rejection::Refused(Refusal::InactiveVersion { version: 2 })))));
    let rolled_back = cluster.restart(follower.id()).await.with_timeout(PATIENCE);
    for old in [leader, rolled_back] {
        assert_eq!(old.read(|journal| journal.0.clone()).await.unwrap(), [7]);
    }
}

#[tokio::test(start_paused = true)]
async fn a3_a_command_that_version_of_forgets_halts_no_old_server() {
    let (mut cluster, leader, follower) = three().await;
    leader.write(Command::Push(1)).await.unwrap();
    let new = cluster.restart_as(follower.id(), SortedJournal::default()).await.with_timeout(PATIENCE);
    for leader in [leader.id(), new.id()] {
        wait_until("it leads", async || {
            status(&new).leader == Some(leader) || new.transfer_leadership(Some(leader)).await.is_ok()
        })
        .await;
        let push = |number| new.write(NewCommand::Push(number));
        let (first, cleared, second) = tokio::join!(push(2), new.write(NewCommand::Clear), push(3));
        assert_eq!(first.unwrap() + 1, second.unwrap());
        assert!(matches!(cleared, Err(Error::NotApplied(Rejection::Refused(Refusal::InactiveVersion { version: 2 })))));
    }
    for old in [leader, cluster.restart(follower.id()).await.with_timeout(PATIENCE)] {
        assert_eq!(old.read(|journal| journal.0.clone()).await.unwrap(), [1, 2, 3, 2, 3]);
    }
}

#[tokio::test(start_paused = true)]
async fn a1_a_release_that_changes_the_past_serves_nothing_and_the_previous_one_starts_again() {
    let alone = TestCluster::start(1, Journal::default).await;
    let (group, _, follower) = three().await;
    for (mut cluster, id) in [(alone, NodeId(1)), (group, follower.id())] {
        cluster.server(id).with_timeout(PATIENCE).write(Command::Sleep(Duration::ZERO)).await.unwrap();
        let changed = cluster.restart_as(id, SortedJournal::default()).await;
        assert!(changed.read_local(|_| ()).await.is_err());
        assert!(matches!(changed.stopped().await, ServerError::Halted(Fault::ReplayDiffers { .. })));
        assert_eq!(journal(&cluster.restart(id).await).await, [0_u64; 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn a2_no_server_answers_once_all_states_are_known_to_differ() {
    let mut cluster = TestCluster::start(3, Journal::default).await;
    cluster.server(1).with_timeout(PATIENCE).write(Command::Randomize).await.unwrap();
    let is_refused = |result: Result<(), Error>| {
        matches!(result, Err(Error::NotApplied(Rejection::Refused(Refusal::StatesDiffer { .. }))))
    };
    for server in [1, 2, 3].map(|id| cluster.server(id).with_timeout(PATIENCE)) {
        wait_until("local reads are refused", async || is_refused(server.read_local(|_| ()).await)).await;
        assert!(is_refused(server.read(|_| ()).await));
        assert!(is_refused(server.watch(|_| ()).next().await));
        assert!(is_refused(server.write(Command::Push(1)).await.map(drop)));
    }
    assert!(is_refused(cluster.restart(1).await.read_local(|_| ()).await));
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Account {
    balance: u64,
}

/// The next release of the account. With `IS_EARLY`, it counts the deposits before `migrate`.
#[derive(Clone, Default, Serialize, Deserialize)]
struct CountingAccount<const IS_EARLY: bool> {
    balance: u64,
    deposits: Option<u64>,
}

impl Application for Account {
    type Command = u64;
    type Reply = ();

    fn apply(&mut self, amount: u64) {
        self.balance += amount;
    }
}

impl<const IS_EARLY: bool> Application for CountingAccount<IS_EARLY> {
    type Command = u64;
    type Reply = ();

    const VERSION: u32 = 2;

    fn apply(&mut self, amount: u64) {
        self.balance += amount;
        if IS_EARLY || self.deposits.is_some() {
            *self.deposits.get_or_insert(0) += 1;
        }
    }

    fn version_of(_: &u64) -> u32 {
        1
    }

    fn migrate(&mut self, _version: u32) {
        self.deposits.get_or_insert(0);
    }
}

/// Starts this release on one server after the other. Each deposits 1, and takes a snapshot. Returns server 3.
async fn install<A: Application<Command = u64> + Default + Sync>(cluster: &mut TestCluster<Account>) -> Raft<A> {
    let mut install_on = async |id: u32| {
        let raft = cluster.restart_as(id, A::default()).await.with_timeout(PATIENCE);
        raft.write(1).await.unwrap();
        raft.snapshot().await.unwrap();
        raft
    };
    install_on(1).await;
    install_on(2).await;
    install_on(3).await
}

#[tokio::test(start_paused = true)]
async fn v4_a_field_that_is_filled_early_only_refuses_the_activation() {
    let mut cluster = TestCluster::start(3, Account::default).await;
    install::<Account>(&mut cluster).await;
    let early = install::<CountingAccount<true>>(&mut cluster).await;
    let result = early.activate(2).await;
    assert!(matches!(result, Err(Error::NotApplied(Rejection::Refused(Refusal::UpgradeDiffers { .. })))), "{result:?}");

    // All servers continue, also after the next comparison.
    tokio::time::sleep(Duration::from_secs(10)).await;
    for id in 1..=3 {
        cluster.server(id).write(1).await.unwrap();
    }

    // This is the way out that the refusal names.
    install::<Account>(&mut cluster).await;
    let corrected = install::<CountingAccount<false>>(&mut cluster).await;
    tokio::select! {
        biased;
        result = corrected.activate(2) => result.unwrap(),
        () = async { while corrected.write(0).await.is_ok() {} } => panic!("a write fails"),
    }
    assert_eq!(corrected.read(|account| account.balance).await.unwrap(), 15);
}

/// A release of the account that would accept a state without its balance.
#[derive(Clone, Default, Serialize, Deserialize)]
struct LenientAccount {
    #[serde(default)]
    balance: u64,
}

/// The next release, which stores the balance under another name.
#[derive(Clone, Default, Serialize, Deserialize)]
struct RenamedAccount {
    #[serde(alias = "balance")]
    funds: u64,
}

impl Application for LenientAccount {
    type Command = u64;
    type Reply = ();

    fn apply(&mut self, amount: u64) {
        self.balance += amount;
    }
}

impl Application for RenamedAccount {
    type Command = u64;
    type Reply = ();

    const VERSION: u32 = 2;

    fn apply(&mut self, amount: u64) {
        self.funds += amount;
    }

    fn version_of(_: &u64) -> u32 {
        1
    }
}

/// Deposits 100, and then upgrades the only server to the release that has renamed the balance.
async fn rename_balance() -> (TestCluster<LenientAccount>, Raft<RenamedAccount>) {
    let mut cluster = TestCluster::start(1, LenientAccount::default).await;
    cluster.server(1).with_timeout(PATIENCE).write(100).await.unwrap();
    let new = cluster.restart_as(1, RenamedAccount::default()).await.with_timeout(PATIENCE);
    assert_eq!(new.read(|account| account.funds).await.unwrap(), 100);
    (cluster, new)
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "a struct lacks `balance` but has the unknown `funds`")]
async fn v1_an_old_release_does_not_start_on_a_snapshot_with_a_renamed_field() {
    let (mut cluster, new) = rename_balance().await;
    new.snapshot().await.unwrap();
    // This panics with the error of the start.
    cluster.restart(1).await;
}

#[tokio::test(start_paused = true)]
async fn v1_an_old_release_refuses_a_backup_with_a_renamed_field() {
    let dir = tempfile::tempdir().unwrap();
    let backup = dir.path().join("backup");
    let (_cluster, new) = rename_balance().await;
    new.backup(&backup).await.unwrap();
    let error = BackupInfo::replay(&backup, LenientAccount::default().machine()).map(drop).unwrap_err();
    assert!(matches!(error, BackupError::OtherMachine(_)), "{error}");
    assert!(error.to_string().contains("a struct lacks `balance` but has the unknown `funds`"), "{error}");
}
