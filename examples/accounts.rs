//! Spreads accounts over 16 groups on three processes, and moves four groups to a fourth process while clients deposit money.
//! Each server then leads four groups.
//!
//! ```sh
//! cargo run --example accounts
//! ```
//!
//! To kill servers yourself, start `accounts 1` to `accounts 4` and `accounts client`, and type 4, 8, 12 or 16 into the client.

use std::collections::BTreeMap;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::try_join_all;
use raft_net_tcp::raft_core::{NodeId, error::Refusal};
use raft_net_tcp::{Application, BlockFiles, Cause, Group, GroupError, Host, Options, ServerError};
use raft_net_tcp::{Client, ClientError, ClientOptions, RaftClient};
use serde::{Deserialize, Serialize};

const ACCOUNTS: u64 = 32;
const GROUPS: u64 = 16;
const MOVING_GROUPS: [u64; 4] = [4, 8, 12, 16];
const NEW_SERVER: u32 = 4;
const PAUSE: Duration = Duration::from_millis(100);

static IS_DONE: AtomicBool = AtomicBool::new(false);

/// The state of one group.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Accounts {
    balances: BTreeMap<u64, u64>,
}

#[derive(Serialize, Deserialize)]
struct Deposit {
    account: u64,
    amount: u64,
}

impl Application for Accounts {
    type Command = Deposit;
    type Reply = u64;

    fn apply(&mut self, Deposit { account, amount }: Deposit) -> u64 {
        let balance = self.balances.entry(account).or_default();
        *balance = balance.saturating_add(amount);
        *balance
    }
}

#[tokio::main]
async fn main() -> Result<(), Cause> {
    match std::env::args().nth(1).as_deref() {
        None => run_all().await,
        Some("client") => run_client(std::io::stdin().lines().map_while(|line| line.ok()?.parse().ok())).await,
        Some(id) => run_server(id.parse()?).await,
    }
}

async fn run_all() -> Result<(), Cause> {
    let program = std::env::current_exe()?;
    let dir = tempfile::tempdir()?;
    let start = |id: u32| Command::new(&program).arg(id.to_string()).current_dir(&dir).stdin(Stdio::piped()).spawn();
    let servers = (1..=NEW_SERVER).map(start).collect::<Result<Vec<_>, _>>()?;
    wait_for_leaders(first_leader).await;
    run_client(MOVING_GROUPS).await?;
    wait_for_leaders(|group| if MOVING_GROUPS.contains(&group) { NEW_SERVER } else { first_leader(group) }).await;
    println!("waiting until the former members have deleted the moved groups");
    for group in MOVING_GROUPS {
        while !dir.path().join(format!("data/accounts-{}/deleted/{group}", first_leader(group))).exists() {
            tokio::time::sleep(PAUSE).await;
        }
        println!("server {} has deleted group {group}", first_leader(group));
    }
    Ok(servers.into_iter().try_for_each(|mut server| server.wait().map(drop))?)
}

async fn run_server(id: u32) -> Result<(), Cause> {
    // The server ends with its input, so it does not outlive the process that has started it.
    std::thread::spawn(|| {
        std::io::stdin().lines().for_each(drop);
        std::process::exit(0);
    });
    let host = raft_net_tcp::host(Options::new(id, servers(), format!("data/accounts-{id}"))).await?;
    let groups = (1..=GROUPS).filter(|group| id != NEW_SERVER || MOVING_GROUPS.contains(group));
    try_join_all(groups.map(|group| run_group(&host, id, group))).await?;
    Ok(())
}

/// Runs a group until this server is removed from it, and then deletes its files. After a crash, it continues at any step.
async fn run_group(host: &Host<BlockFiles>, server: u32, id: u64) -> Result<(), ServerError> {
    let group = match server {
        NEW_SERVER => Group::new(id, [1, 2, 3]).prefer_leader(NEW_SERVER).join(),
        _ => Group::new(id, [1, 2, 3]).prefer_leader(first_leader(id)),
    };
    let raft = match host.open(group, Accounts::default()).await {
        Err(ServerError::Group(GroupError::Deleted { .. })) => return Ok(()),
        opened => opened?,
    };
    match raft.stopped().await {
        ServerError::Removed => host.delete(id).await,
        error => Err(error),
    }
}

async fn run_client(moving_groups: impl IntoIterator<Item = u64>) -> Result<(), Cause> {
    let accounts = (0..ACCOUNTS).map(|account| tokio::spawn(deposit_until_done(account)));
    let deposits = try_join_all(accounts);
    for group in moving_groups {
        while let Err(error) = move_group(group).await {
            println!("retrying the move of group {group}: {error}");
            tokio::time::sleep(PAUSE).await;
        }
        println!("group {group} has moved from server {} to server {NEW_SERVER}", first_leader(group));
    }
    IS_DONE.store(true, Ordering::Relaxed);
    let deposits = deposits.await?.into_iter().sum::<Result<u64, _>>()?;
    println!("each of {deposits} deposits was applied once");
    Ok(())
}

/// Returns the number of deposits. The account has no other client, so each balance shows a lost or repeated deposit.
async fn deposit_until_done(account: u64) -> Result<u64, Cause> {
    let mut accounts = RaftClient::<Accounts>::from(client(1 + account % GROUPS));
    let initial = accounts.write(&Deposit { account, amount: 0 }).await?;
    let mut deposits = 0;
    loop {
        let is_last = IS_DONE.load(Ordering::Relaxed);
        let balance = accounts.write(&Deposit { account, amount: 1 }).await?;
        deposits += 1;
        if balance != initial + deposits {
            return Err(format!("account {account} went from {initial} to {balance} in {deposits} deposits").into());
        } else if is_last {
            return Ok(deposits);
        }
    }
}

async fn move_group(group: u64) -> Result<(), ClientError> {
    // An earlier attempt may have made the change.
    let unless_done = |error| match error {
        ClientError::Refused(Refusal::Unchanged | Refusal::NoMember { .. }) => Ok(()),
        error => Err(error),
    };
    let mut operator = client(group).operator();
    operator.add_member(NodeId(NEW_SERVER), &address(NEW_SERVER)).await.map(drop).or_else(unless_done)?;
    operator.remove_member(NodeId(first_leader(group))).await.map(drop).or_else(unless_done)
}

async fn wait_for_leaders(preferred: impl Fn(u64) -> u32) {
    println!("waiting for the preferred leaders");
    let mut leaders = BTreeMap::<u32, Vec<u64>>::new();
    for group in 1..=GROUPS {
        let server = NodeId(preferred(group));
        while !client(group).status(server).await.is_ok_and(|status| status.leader == Some(server)) {
            tokio::time::sleep(PAUSE).await;
        }
        leaders.entry(server.0).or_default().push(group);
    }
    leaders.iter().for_each(|(server, groups)| println!("server {server} leads the groups {groups:?}"));
}

fn client(group: u64) -> Client {
    let options = ClientOptions { group: group.into(), deadline: Duration::from_secs(60), ..ClientOptions::default() };
    Client::new(servers(), options)
}

/// The preferred leader of a group until it moves.
const fn first_leader(group: u64) -> u32 {
    1 + (group % 3) as u32
}

fn servers() -> impl Iterator<Item = (u32, String)> {
    (1..=NEW_SERVER).map(|id| (id, address(id)))
}

fn address(server: u32) -> String {
    let base_port = std::env::var("BASE_PORT").ok().and_then(|port| port.parse().ok());
    format!("127.0.0.1:{}", base_port.unwrap_or(7700) + server)
}
