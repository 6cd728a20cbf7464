//! The code in `docs/store/rust.md`, in the order of the page, followed by its tests. Each example begins with the
//! imports that it adds, so that a reader can paste it below the previous ones.

use raft_net_kv::KvClient;

#[tokio::main]
async fn main() -> Result<(), raft_net_kv::KvError> {
    let mut store = KvClient::connect("127.0.0.1:8001");
    store.put("greeting", "hello").await?;
    let greeting = store.get("greeting").await?;
    println!("{:?}", greeting.value.and_then(|value| value.to_text()));
    Ok(())
}

use raft_net_kv::{Condition, KvError, Operation};

async fn claim(store: &mut KvClient, job: &str, worker: &str) -> Result<bool, KvError> {
    let key = format!("owners/{job}");
    let is_missing = Condition::exists(&key, false);
    let put = Operation::put(key, worker);
    Ok(store.transaction(vec![is_missing], vec![put], vec![]).await?.value.holds)
}

use raft_net_kv::{EventDetail, KeyRange};
use std::collections::BTreeSet;

async fn wait_for_workers(store: &mut KvClient, count: usize) -> Result<(), KvError> {
    let keys = KeyRange::prefix("workers/");
    let page = store.range(keys.clone()).await?.value;
    let mut workers: BTreeSet<_> = page.records.into_iter().map(|record| record.key.canonical).collect();

    let mut watch = store.watch(keys, Some(page.revision + 1), EventDetail::Keys).await?;
    while workers.len() < count {
        for event in watch.next().await? {
            if event.new.is_some() {
                workers.insert(event.key.canonical);
            } else {
                workers.remove(&event.key.canonical);
            }
        }
    }
    Ok(())
}

use std::time::Duration;

async fn with_lock(store: &mut KvClient, work: impl AsyncFnOnce(u64)) -> Result<(), KvError> {
    let lease = store.keep_lease(Duration::from_secs(10)).await?;
    let lock = store.lock("invoices", lease).await?;
    tokio::select! {
        () = work(lock.token()) => {}
        error = lock.lost() => return Err(error),
    }
    store.unlock(lock).await
}

use raft_net_kv::{Cause, FrontEnds, KvServer, Options};

async fn start_store(mut options: Options) -> Result<KvServer, Cause> {
    options.raft.cluster = KvClient::DEFAULT_CLUSTER.into();
    options.raft.limits.max_state_bytes = Some(1 << 30);
    Ok(raft_net_kv::start(options, FrontEnds::default()).await?)
}

mod tests {
    use std::path::Path;
    use std::pin::pin;

    use raft_net_kv::{ClientOptions, Literal};
    use tokio::time::timeout;

    use super::*;

    /// `main` is only compiled, because its fixed port may belong to another program.
    const _: fn() -> Result<(), KvError> = main;

    /// Long enough for a busy machine.
    const DEADLINE: Duration = Duration::from_secs(60);

    /// How long a test checks that a call keeps waiting.
    const PAUSE: Duration = Duration::from_millis(200);

    async fn start_alone(dir: &Path) -> Result<(KvServer, KvClient), Cause> {
        let server = start_store(Options::new(1, [(1, "127.0.0.1:0")], dir.join("store"))).await?;
        let client = patient(KvClient::connect(server.address().unwrap()));
        Ok((server, client))
    }

    fn patient(mut client: KvClient) -> KvClient {
        client.cluster().set_timeouts(DEADLINE, ClientOptions::default().attempt_max);
        client
    }

    #[tokio::test]
    async fn an_embedded_store_keeps_its_keys_across_a_restart() -> Result<(), Cause> {
        let dir = tempfile::tempdir()?;
        let (store, mut client) = start_alone(dir.path()).await?;
        client.put("greeting", "hello").await?;
        store.shutdown().await?;

        let (store, mut client) = start_alone(dir.path()).await?;
        let value = client.get(Literal::parse("b'greeting'")?).await?.value.unwrap();
        assert_eq!(value.to_text().as_deref(), Some("hello"));
        assert_eq!(value.to_literal(), Some(Literal::parse("b'hello'")?));
        assert_eq!(client.get(Literal::parse("'greeting'")?).await?.value, None);
        Ok(store.shutdown().await?)
    }

    #[tokio::test]
    async fn the_client_of_an_embedded_store_has_its_cluster_name() -> Result<(), Cause> {
        let dir = tempfile::tempdir()?;
        let options = Options::new(1, [(1, "127.0.0.1:0")], dir.path().join("store"));
        let server = raft_net_kv::start(options, FrontEnds::default()).await?;
        patient(server.client()).put("jobs/1", [0xff_u8].as_slice()).await?;
        let records = patient(server.client()).range(KeyRange::prefix("jobs/")).await?.value.records;
        let [job] = &records[..] else { panic!("{records:?}") };
        assert_eq!(job.key.to_text().as_deref(), Some("jobs/1"));
        assert_eq!((job.value.to_bytes(), job.value.to_text()), (Some(vec![0xff]), None));

        let error = patient(KvClient::connect(server.address().unwrap())).get("jobs/1").await.unwrap_err();
        assert!(error.to_string().contains("cluster"), "{error}");
        Ok(server.shutdown().await?)
    }

    #[tokio::test]
    async fn only_the_first_worker_claims_a_job() -> Result<(), Cause> {
        let dir = tempfile::tempdir()?;
        let (store, mut client) = start_alone(dir.path()).await?;
        assert!(claim(&mut client, "7", "ada").await?);
        assert!(!claim(&mut client, "7", "bob").await?);
        assert_eq!(client.get("owners/7").await?.value, Some("ada".into()));
        Ok(store.shutdown().await?)
    }

    #[tokio::test]
    async fn the_watch_counts_existing_new_and_deleted_workers() -> Result<(), Cause> {
        let dir = tempfile::tempdir()?;
        let (store, mut client) = start_alone(dir.path()).await?;
        let worker = |name: &str| format!("workers/{name}");
        client.put(worker("ada"), "").await?;
        client.put(worker("bob"), "").await?;
        let mut watcher = client.clone();
        let mut waiting = pin!(wait_for_workers(&mut watcher, 3));
        assert!(timeout(PAUSE, &mut waiting).await.is_err());

        client.delete(worker("bob")).await?;
        client.put(worker("cyd"), "").await?;
        assert!(timeout(PAUSE, &mut waiting).await.is_err());

        client.put(worker("dan"), "").await?;
        timeout(DEADLINE, waiting).await??;
        Ok(store.shutdown().await?)
    }

    #[tokio::test]
    async fn the_lock_has_one_holder_at_a_time_and_its_tokens_grow() -> Result<(), Cause> {
        let dir = tempfile::tempdir()?;
        let (store, mut first) = start_alone(dir.path()).await?;
        let mut second = first.clone();
        let tokens = std::cell::RefCell::new(Vec::new());
        let work = async |token: u64| {
            tokens.borrow_mut().push(token);
            tokio::time::sleep(PAUSE).await;
            tokens.borrow_mut().push(token);
        };
        tokio::try_join!(with_lock(&mut first, &work), with_lock(&mut second, &work))?;

        let tokens = tokens.take();
        assert!(matches!(tokens[..], [a, b, c, d] if a == b && b < c && c == d), "{tokens:?}");
        Ok(store.shutdown().await?)
    }
}
