//! The code of the pages on many groups.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::path::Path;

use raft_net_tcp::raft_core::NodeId;
use raft_net_tcp::{
    Application, BlockFiles, Cause, Client, ClientError, ClientOptions, Error, GroupId, Host, HostStorage, Options,
    OtherSide, Queries, Query, Raft, Streams, TestCluster,
};
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;

#[derive(Clone, Serialize, Deserialize)]
struct Shard {
    keys: Range<u64>,
    values: BTreeMap<u64, String>,
}

#[derive(Serialize, Deserialize)]
enum ShardCommand {
    /// Fails if the key is outside the shard's range.
    Put(u64, String),
    /// Changes the range, but keeps all values.
    Serve(Range<u64>),
    /// Drops the values outside the range.
    Trim,
}

impl Default for Shard {
    fn default() -> Self {
        Self { keys: 0..u64::MAX, values: BTreeMap::new() }
    }
}

impl Application for Shard {
    type Command = ShardCommand;
    type Reply = bool;

    const QUERIES: Queries<Self> = Queries::of::<Get>();

    fn apply(&mut self, command: ShardCommand) -> bool {
        match command {
            ShardCommand::Put(key, _) if !self.keys.contains(&key) => return false,
            ShardCommand::Put(key, value) => drop(self.values.insert(key, value)),
            ShardCommand::Serve(keys) => self.keys = keys,
            ShardCommand::Trim => self.values.retain(|key, _| self.keys.contains(key)),
        }
        true
    }
}

#[derive(Serialize, Deserialize)]
struct Get(u64);

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct OtherShard;

impl Query<Shard> for Get {
    type Answer = Result<Option<String>, OtherShard>;

    fn answer(self, shard: &Shard) -> Self::Answer {
        if shard.keys.contains(&self.0) { Ok(shard.values.get(&self.0).cloned()) } else { Err(OtherShard) }
    }
}

async fn put_and_get(host: &Host<BlockFiles>, group: u64) -> Result<(), ClientError> {
    let shard = raft_net_tcp::route::<Shard>(host, group, &[]);
    shard.write(&ShardCommand::Put(7, "seven".into())).await?;
    println!("{:?}", shard.read(&Get(7)).await?);
    Ok(())
}

async fn split(
    host: &Host<impl HostStorage>,
    old: &Raft<Shard>,
    [lower, upper]: [Range<u64>; 2],
    new_id: GroupId,
    new_members: Vec<(NodeId, String)>,
    path: &Path,
) -> Result<(), Cause> {
    // From here on, the old shard refuses the upper keys, so the backup has their last values.
    old.write(ShardCommand::Serve(lower)).await?;
    old.backup(path).await?;

    let new = host.restore_as(new_id, path, Shard::default(), &[]).await?;
    new.write(ShardCommand::Serve(upper)).await?;
    new.write(ShardCommand::Trim).await?;
    // The other new members must have opened the group.
    new.set_members(new_members, vec![]).await?;

    // The upper keys now have enough replicas in the new shard.
    old.write(ShardCommand::Trim).await?;
    Ok(())
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Feed {
    /// The number of changes so far.
    count: u64,
    /// The latest changes, oldest first.
    recent: VecDeque<String>,
}

impl Application for Feed {
    type Command = String;
    type Reply = ();

    fn apply(&mut self, change: String) {
        self.count += 1;
        self.recent.push_back(change);
        if self.recent.len() > 1000 {
            self.recent.pop_front();
        }
    }
}

/// Waits for the changes after the first `seen` ones. Returns `None` if the ring no longer has all of them.
async fn changes_after(raft: &Raft<Feed>, seen: u64) -> Result<Option<Vec<String>>, Error> {
    raft.watch(|feed| feed.count).wait_for(|count| *count > seen).await?;
    raft.read_local(|feed| {
        let start = (feed.recent.len() as u64).checked_sub(feed.count - seen)?;
        Some(feed.recent.iter().skip(start as usize).cloned().collect())
    })
    .await
}

async fn bridge(listener: TcpListener, streams: Streams) -> std::io::Result<()> {
    loop {
        let (socket, from) = listener.accept().await?;
        // The bridge vouches for nobody, so the client has to present a certificate.
        drop(streams.accept(socket, OtherSide::Unverified, Some(from)));
    }
}

#[tokio::test(start_paused = true)]
async fn a_group_keeps_its_data_when_it_moves() -> Result<(), Cause> {
    let mut hosts = TestCluster::start_hosts(3).await;
    for id in 1..=3 {
        hosts.host(id).create(7, hosts.members(1..=3), Shard::default()).await?;
    }
    let shard = hosts.host(2).get::<Shard>(7)?;
    shard.write(ShardCommand::Put(1, "one".into())).await?;

    hosts.stop(1).await;
    let new = hosts.add_host().await.open(7, Shard::default()).await?;
    shard.set_members(hosts.members(2..=4), vec![]).await?;
    assert_eq!(new.read(|shard| shard.values.len()).await?, 1);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_split_leaves_each_key_in_one_shard() -> Result<(), Cause> {
    let dir = tempfile::tempdir()?;
    let hosts = TestCluster::start_hosts(2).await;
    let old = hosts.host(1).create(1, hosts.members([1]), Shard::default()).await?;
    for key in [10, 90] {
        old.write(ShardCommand::Put(key, key.to_string())).await?;
    }
    let new = hosts.host(2).open(2, Shard::default()).await?;
    split(&hosts.host(1), &old, [0..50, 50..100], GroupId(2), hosts.members([1, 2]), &dir.path().join("split")).await?;

    for (shard, own, other) in [(old, 10, 90), (new, 90, 10)] {
        assert!(!shard.write(ShardCommand::Put(other, String::new())).await?);
        assert_eq!(shard.read(|shard| shard.values.clone()).await?, [(own, own.to_string())].into());
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_subscriber_learns_that_it_has_fallen_out_of_the_ring() -> Result<(), Cause> {
    let raft = TestCluster::start(1, Feed::default).await.server(1);
    futures_util::future::try_join_all((1..=1002).map(|number| raft.write(number.to_string()))).await?;
    assert_eq!(changes_after(&raft, 1000).await?, Some(vec!["1001".into(), "1002".into()]));
    assert_eq!(changes_after(&raft, 2).await?.map(|changes| changes.len()), Some(1000));
    assert_eq!(changes_after(&raft, 1).await?, None);
    Ok(())
}

#[tokio::test]
async fn the_bridge_lets_nobody_in_without_a_certificate() -> Result<(), Cause> {
    let dir = tempfile::tempdir()?;
    let refused = || Err::<(tokio::io::DuplexStream, _), _>(std::io::ErrorKind::ConnectionRefused.into());
    let streams = Streams::new(move |_, _| async move { refused() });
    let mut options = Options::new(1, [(1, "first")], dir.path());
    options.tcp.streams = Some(streams.clone());
    let host = raft_net_tcp::host(options).await?;
    host.create(0, [(1, "first")], Shard::default()).await?.write(ShardCommand::Trim).await?;
    while !host.status().not_ready.is_empty() {
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }
    put_and_get(&host, 0).await?;

    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let mut client = Client::new([(1, listener.local_addr()?)], ClientOptions::default());
    tokio::spawn(bridge(listener, streams));
    assert!(matches!(client.status(NodeId(1)).await, Err(ClientError::Unreachable { .. })));
    Ok(())
}
