//! Spreads accounts over 16 groups on three processes, and moves four groups to a fourth process while clients deposit money.
//! Each server then leads four groups.
//!
//! ```sh
//! cargo run --example accounts
//! ```
//!
//! To kill servers yourself, start `accounts 1 create` to `accounts 3 create`, `accounts 4` and `accounts client`, and type 4, 8, 12
//! or 16 into the client. Omit `create` at each later start.

use std::collections::BTreeMap;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use futures_util::future::try_join_all;
use raft_net_tcp::raft_core::{NodeId, error::Refusal};
use raft_net_tcp::{Application, BlockFiles, Cause, Group, Host, Options, ServerError};
use raft_net_tcp::{Client, ClientError, ClientOptions, RaftClient};
use serde::{Deserialize, Serialize};

const ACCOUNTS: u64 = 32;
const GROUPS: u64 = 16;
const MOVING_GROUPS: [u64; 4] = [4, 8, 12, 16];
const FOUNDERS: [u32; 3] = [1, 2, 3];
const NEW_SERVER: u32 = 4;
const PAUSE: Duration = Duration::from_millis(100);

static BASE_PORT: AtomicU32 = AtomicU32::new(7700);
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
    if let Ok(port) = std::env::var("BASE_PORT") {
        BASE_PORT.store(port.parse()?, Ordering::Relaxed);
    }
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [] => run_all().await,
        ["client"] => run_client(std::io::stdin().lines().map(|line| Ok(line?.parse()?))).await,
        [id] => run_server(id.parse()?, false).await,
        [id, "create"] => run_server(id.parse()?, true).await,
        _ => Err("usage: accounts [client | ID [create]]".into()),
    }
}

async fn run_all() -> Result<(), Cause> {
    let program = std::env::current_exe()?;
    let dir = tempfile::tempdir()?;
    let start = |id: u32| {
        let create = FOUNDERS.contains(&id).then_some("create");
        Command::new(&program).arg(id.to_string()).args(create).current_dir(&dir).stdin(Stdio::piped()).spawn()
    };
    let servers = (1..=NEW_SERVER).map(start).collect::<Result<Vec<_>, _>>()?;
    wait_for_leaders(first_leader).await?;
    run_client(MOVING_GROUPS.map(Ok)).await?;
    wait_for_leaders(|group| if MOVING_GROUPS.contains(&group) { NEW_SERVER } else { first_leader(group) }).await?;
    println!("waiting until the former members have deleted the moved groups");
    for group in MOVING_GROUPS {
        while !dir.path().join(format!("data/accounts-{}/deleted/{group}", first_leader(group))).exists() {
            tokio::time::sleep(PAUSE).await;
        }
        println!("server {} has deleted group {group}", first_leader(group));
    }
    for mut server in servers {
        // This closes the input of the server, which then ends.
        let status = server.wait()?;
        if !status.success() {
            return Err(format!("a server has failed: {status}").into());
        }
    }
    Ok(())
}

/// Only an operator asks to create the groups. A server that decided this by itself would create them again after losing its disk.
async fn run_server(id: u32, creates: bool) -> Result<(), Cause> {
    // The server ends with its input, so it does not outlive the process that has started it.
    std::thread::spawn(|| {
        let input = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
        std::process::exit(input.is_err().into());
    });
    let host = raft_net_tcp::host(Options::new(id, [(id, address(id))], format!("data/accounts-{id}"))).await?;
    let groups: Vec<u64> = match id {
        _ if creates => (1..=GROUPS).collect(),
        // These groups are empty here until a client adds this server.
        NEW_SERVER => MOVING_GROUPS.into(),
        _ => host.groups().iter().map(|group| group.0).collect(),
    };
    try_join_all(groups.into_iter().map(|group| run_group(&host, id, group, creates))).await?;
    Ok(())
}

/// Runs a group until this server is removed from it, and then deletes its files. After a crash, it continues at any step.
async fn run_group(host: &Host<BlockFiles>, server: u32, id: u64, creates: bool) -> Result<(), ServerError> {
    let group = Group::new(id).prefer_leader(if server == NEW_SERVER { NEW_SERVER } else { first_leader(id) });
    let raft = if creates {
        host.create(group, FOUNDERS.map(|founder| (founder, address(founder))), Accounts::default()).await?
    } else {
        host.open(group, Accounts::default()).await?
    };
    match raft.stopped().await {
        ServerError::Removed => host.delete(id).await,
        error => Err(error),
    }
}

async fn run_client(moving_groups: impl IntoIterator<Item = Result<u64, Cause>>) -> Result<(), Cause> {
    let accounts = (0..ACCOUNTS).map(|account| tokio::spawn(deposit_until_done(account)));
    let deposits = try_join_all(accounts);
    for group in moving_groups {
        let group = group?;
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
    operator.add_member(NEW_SERVER.into(), &address(NEW_SERVER)).await.map(drop).or_else(unless_done)?;
    operator.remove_member(first_leader(group).into()).await.map(drop).or_else(unless_done)
}

async fn wait_for_leaders(preferred: impl Fn(u64) -> u32) -> Result<(), ClientError> {
    println!("waiting for the preferred leaders");
    let mut leaders = BTreeMap::<NodeId, Vec<u64>>::new();
    for group in 1..=GROUPS {
        let server = NodeId::from(preferred(group));
        while client(group).members().await?.leader != Some(server) {
            tokio::time::sleep(PAUSE).await;
        }
        leaders.entry(server).or_default().push(group);
    }
    leaders.iter().for_each(|(server, groups)| println!("server {server} leads the groups {groups:?}"));
    Ok(())
}

fn client(group: u64) -> Client {
    let mut options = ClientOptions::default();
    options.group = group.into();
    options.deadline = Duration::from_secs(60);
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
    format!("127.0.0.1:{}", BASE_PORT.load(Ordering::Relaxed) + server)
}
