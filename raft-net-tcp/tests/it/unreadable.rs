//! Applications whose commands or states cannot be decoded (faults V1, S11).

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::marker::PhantomData;
use std::net::IpAddr;
use std::path::Path;

use raft_core::LogIndex;
use raft_core::error::{Fault, Refusal};
use raft_net_tcp::{Application, Error, Options, Raft, Rejection, ServerError};
use raft_typed::session::DIRECT_PREFIX;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::cluster::PATIENCE;
use crate::embedding::{options, wait_for_status};

/// Counts its commands, which have the type `C`.
#[derive(Clone, Serialize, Deserialize)]
struct Tally<C>(u64, PhantomData<C>);

impl<C: Clone + Serialize + DeserializeOwned + Send + 'static> Application for Tally<C> {
    type Command = C;
    type Reply = u64;

    fn apply(&mut self, _: C) -> u64 {
        self.0 += 1;
        self.0
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Deposit {
    amount: u64,
}

/// The next version of [`Deposit`], whose author has forgotten `#[serde(default)]`.
#[derive(Clone, Default, Serialize, Deserialize)]
struct NotedDeposit {
    amount: u64,
    note: String,
}

/// `Host` is encoded under a name that is not decoded.
#[derive(Clone, Serialize, Deserialize)]
#[serde(tag = "kind")]
enum Endpoint {
    #[serde(rename(serialize = "host"))]
    Host {
        ip: IpAddr,
    },
    Local,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Registry(Vec<Endpoint>);

impl Application for Registry {
    type Command = IpAddr;
    type Reply = ();

    fn apply(&mut self, ip: IpAddr) {
        self.0.push(Endpoint::Host { ip });
    }
}

async fn start<C>(options: &Options) -> Result<Raft<Tally<C>>, ServerError>
where
    C: Serialize + DeserializeOwned + Clone + Send + Sync + 'static,
{
    Ok(raft_net_tcp::start(options.clone(), Tally(0, PhantomData)).await?.with_timeout(PATIENCE))
}

/// The files with data.
pub(crate) fn files(dir: &Path) -> BTreeMap<OsString, Vec<u8>> {
    let entries = std::fs::read_dir(dir).unwrap().map(Result::unwrap).filter(|entry| entry.file_name() != "LOCK");
    entries.map(|entry| (entry.file_name(), std::fs::read(entry.path()).unwrap())).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn v1_a_program_that_cannot_decode_its_log_does_not_start_and_changes_no_file() {
    let dir = tempfile::tempdir().unwrap();
    let options = &options(21, &[1], &dir)[0];
    let old = start(options).await.unwrap();
    assert_eq!(old.write(Deposit::default()).await.unwrap(), 1);
    old.shutdown().await.unwrap();

    let before = files(&options.files.dir);
    let error = start::<NotedDeposit>(options).await.err().unwrap().to_string();
    assert!(error.contains("entry ") && error.contains("missing field `note`"), "{error}");
    assert!(files(&options.files.dir) == before, "the files have changed");
    assert_eq!(start::<Deposit>(options).await.unwrap().read(|tally| tally.0).await.unwrap(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a8_v1_a_running_server_stops_at_a_command_of_another_version() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = options(22, &[1, 2, 3], &dir);
    options.iter_mut().for_each(|options| options.raft.waits_for_all_members = false);
    let (one, two) = tokio::join!(start::<NotedDeposit>(&options[0]), start::<NotedDeposit>(&options[1]));
    let one = one.unwrap();
    let _two = two.unwrap();
    assert_eq!(one.write(NotedDeposit::default()).await.unwrap(), 1);

    let old = start::<Deposit>(&options[2]).await.unwrap();
    let fault = wait_for_status(&old, |status| status.fault.is_some()).await.fault.unwrap();
    assert!(matches!(fault, Fault::Unreadable(_)), "{fault}");
    let error = old.read(|tally| tally.0).await.unwrap_err().to_string();
    assert!(error.starts_with(&fault.to_string()), "{error}");
    let cause = tokio::time::timeout(PATIENCE, old.stopped()).await.unwrap();
    assert_eq!(cause.to_string(), fault.to_string());
    old.shutdown().await.unwrap();
    assert_eq!(start::<NotedDeposit>(&options[2]).await.unwrap().read(|tally| tally.0).await.unwrap(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn v1_leader_and_follower_refuse_a_command_that_can_be_encoded_but_not_decoded() {
    let dir = tempfile::tempdir().unwrap();
    let options = options(23, &[1, 2], &dir);
    let (one, two) = tokio::join!(start(&options[0]), start(&options[1]));
    for (count, raft) in (1..).zip([&one.unwrap(), &two.unwrap()]) {
        let host = Endpoint::Host { ip: [10, 0, 0, 1].into() };
        let unchecked = [DIRECT_PREFIX, &raft_typed::encode(&host).unwrap()].concat();
        assert!(matches!(raft.write(host).await, Err(Error::NotApplied(Rejection::Invalid { .. }))));
        let error = raft.inbox().write(unchecked).await.unwrap_err();
        assert!(matches!(error, Error::NotApplied(Rejection::Refused(Refusal::Undecodable))), "{error}");
        assert_eq!(raft.write(Endpoint::Local).await.unwrap(), count);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn s11_a_state_that_cannot_be_decoded_keeps_its_log() {
    let dir = tempfile::tempdir().unwrap();
    let options = options(24, &[1], &dir).remove(0);
    let raft = raft_net_tcp::start(options.clone(), Registry::default()).await.unwrap();
    for number in 0..5 {
        raft.write([10, 0, 0, number].into()).await.unwrap();
        assert!(matches!(raft.snapshot().await, Err(Error::NotApplied(Rejection::Invalid { .. }))));
    }
    let status = wait_for_status(&raft, |status| status.last_applied > LogIndex(5)).await;
    assert_eq!((status.snapshot_index, status.fault), (LogIndex(0), None));
    raft.shutdown().await.unwrap();
    assert_eq!(
        raft_net_tcp::start(options, Registry::default())
            .await
            .unwrap()
            .read(|registry| registry.0.len())
            .await
            .unwrap(),
        5
    );
}
