//! Unmodified programs against three of our servers. `examples/tests/etcd-clients` does the same for Traefik and Patroni.

use std::process::Command;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::{Value, json};

use super::{EtcdCluster, PUT, prefix, put};
use crate::support::{Process, free_ports, run, run_program, wait_for, wait_until, wait_within};

mod migration;

fn endpoints(cluster: &EtcdCluster) -> String {
    let scheme = if cluster.servers.tls { "https" } else { "http" };
    [1, 2, 3].map(|id| format!("{scheme}://127.0.0.1:{}", cluster.port(id))).join(",")
}

#[test]
#[ignore = "needs etcdctl"]
fn etcdctl_works_with_tls() {
    let mut cluster = EtcdCluster::new(3);
    cluster.servers.create_certificates(1);
    cluster.servers.start_all();
    let etcdctl = |words: &str| {
        let mut command = Command::new("etcdctl");
        command.current_dir(cluster.servers.certificates()).args(["--endpoints", &endpoints(&cluster)]);
        command.args(["--cacert=ca.pem", "--cert=client-1.pem", "--key=client-1.key"]).args(words.split(' '));
        command
    };
    let ran = |words: &str| run_program(&mut etcdctl(words), "").code(0);
    ran("put k v").prints("OK");
    ran("get k").prints("k\nv\n");
    run_program(&mut etcdctl("txn"), "value(\"k\") = \"v\"\n\nput k w\n\n\n").code(0).prints("SUCCESS");
    let lease = ran("lease grant 600").stdout.split(' ').nth(1).unwrap().to_owned();
    ran(&format!("put leased v --lease={lease}"));
    ran(&format!("lease timetolive {lease} --keys")).prints("attached keys([leased])");
    ran(&format!("lease keep-alive {lease} --once")).prints("TTL(600)");
    ran("lease list").prints(&lease);
    ran("lock job echo locked").prints("locked");
    wait_until("three healthy ports", || {
        let health = run_program(&mut etcdctl("endpoint health --cluster"), "");
        health.status.success() && (health.stdout + &health.stderr).matches(" is healthy").count() == 3
    });
    ran("endpoint status").prints("3.6.17");

    let has_line = |process: &Process, line: &str| process.output().iter().any(|printed| printed == line);
    let watch = Process::start(&mut etcdctl("watch k --rev=1"));
    let first = Process::start(&mut etcdctl("elect chair a"));
    wait_until("the events and the first leader", || has_line(&watch, "w") && has_line(&first, "a"));
    let second = Process::start(&mut etcdctl("elect chair b"));
    wait_until("the second candidate", || ran("get chair/ --prefix").stdout.contains("\nb\n"));
    assert!(second.output().is_empty());
    first.signal(Signal::INT);
    wait_until("the second leader", || has_line(&second, "b"));
}

#[test]
#[ignore = "needs etcdctl"]
fn etcdctl_gets_the_status_of_endpoints_that_are_urls() {
    let cluster = EtcdCluster::start(3, &[]);
    let mut command = Command::new("etcdctl");
    let ran = run_program(command.args(["--endpoints", &endpoints(&cluster), "endpoint", "status"]), "").code(0);
    assert_eq!(ran.stdout.matches("3.6.17").count(), 3);
}

struct Kubernetes {
    port: u16,
    _server: Process,
}

impl Kubernetes {
    fn start(cluster: &EtcdCluster) -> Self {
        Self::start_with(cluster, &[])
    }

    fn start_with(cluster: &EtcdCluster, more: &[&str]) -> Self {
        let dir = cluster.servers.dir.path();
        let port = free_ports(1) + 1;
        run("openssl", &format!("genrsa -out {} 2048", dir.join("sa.key").display()));
        std::fs::write(dir.join("tokens.csv"), "demo,admin,1,system:masters").unwrap();
        let options = format!(
            "--etcd-servers={} --secure-port={port} --cert-dir=. --bind-address=127.0.0.1 --advertise-address=127.0.0.1 \
             --endpoint-reconciler-type=none --token-auth-file=tokens.csv --service-account-issuer=https://localhost \
             --service-account-key-file=sa.key --service-account-signing-key-file=sa.key",
            endpoints(cluster)
        );
        let server =
            Process::start(Command::new("kube-apiserver").current_dir(dir).args(options.split(' ')).args(more));
        let kubernetes = Self { port, _server: server };
        let is_ready = || run_program(&mut kubernetes.curl("/readyz"), "").status.success().then_some(());
        wait_within(Duration::from_secs(180), "kube-apiserver to start", is_ready);
        kubernetes
    }

    fn curl(&self, path: &str) -> Command {
        let mut command = Command::new("curl");
        command.args(["--silent", "--fail", "--insecure", "--no-buffer", "--noproxy", "*"]);
        command.args(["--header", "Authorization: Bearer demo", &format!("https://127.0.0.1:{}{path}", self.port)]);
        command
    }

    /// Returns `None` if the request has failed, or its outcome is unknown.
    fn request(&self, method: &str, path: &str, body: &Value) -> Option<Value> {
        let kind = format!("Content-Type: application/{}json", if method == "PATCH" { "merge-patch+" } else { "" });
        let mut command = self.curl(&format!("{OBJECTS}{path}"));
        let ran = run_program(command.args(["--request", method, "--header", &kind, "--data", &body.to_string()]), "");
        ran.status.success().then(|| serde_json::from_str(&ran.stdout).unwrap())
    }
}

const OBJECTS: &str = "/api/v1/namespaces/default/configmaps";

fn version(object: &Value) -> u64 {
    object["metadata"]["resourceVersion"].as_str().unwrap().parse().unwrap()
}

#[test]
#[ignore = "needs kube-apiserver"]
fn kubernetes_accepts_the_manifest_under_the_restricted_policy() {
    let cluster = EtcdCluster::start(3, &[]);
    let kubernetes = Kubernetes::start(&cluster);
    let create = |path: &str, object: &str| {
        let mut command = kubernetes.curl(&format!("{path}?fieldValidation=Strict"));
        command.args(["--include", "--header", "Content-Type: application/yaml", "--data-binary", "@-"]);
        let response = run_program(&mut command, object).code(0).stdout;
        assert!(!response.to_lowercase().contains("\nwarning:"), "{response}");
    };
    create("/api/v1/namespaces", "metadata: {name: raft, labels: {pod-security.kubernetes.io/warn: restricted}}");

    let restore = include_str!("../../../../docs/deploy/kubernetes-restore.yaml");
    let rehearsal = include_str!("../../../../docs/deploy/kubernetes-rehearsal.yaml");
    let manifests = [include_str!("../../../../docs/deploy/kubernetes.yaml"), restore, rehearsal];
    // A pod needs this account, which a controller would create.
    create("/api/v1/namespaces/raft/serviceaccounts", "metadata: {name: default}");
    for object in manifests.iter().flat_map(|manifest| manifest.split("---\n")) {
        let field = |name: &str| object.lines().find_map(|line| line.strip_prefix(name)).unwrap();
        let version = field("apiVersion: ");
        let root = if version == "v1" { "api" } else { "apis" };
        create(&format!("/{root}/{version}/namespaces/raft/{}s", field("kind: ").to_lowercase()), object);
    }
}

#[test]
#[ignore = "needs kube-apiserver"]
fn kubernetes_loses_no_update_and_no_event_when_the_leader_is_killed() {
    let mut cluster = EtcdCluster::start(3, &[]);
    let kubernetes = Kubernetes::start(&cluster);
    let create = |name: String| kubernetes.request("POST", "", &json!({"metadata": {"name": name}}));
    let first = version(&wait_for("the namespace", || create("shared".into())));
    let watch = Process::start(&mut kubernetes.curl(&format!("{OBJECTS}?watch=true&resourceVersion={first}")));
    let acknowledged = std::sync::Mutex::new(Vec::new());
    let count = || acknowledged.lock().unwrap().len();
    let (stop, stopped) = std::sync::mpsc::channel::<()>();
    std::thread::scope(|scope| {
        let kubernetes = &kubernetes;
        let acknowledged = &acknowledged;
        scope.spawn(move || {
            for n in (0..).take_while(|_| stopped.try_recv() == Err(std::sync::mpsc::TryRecvError::Empty)) {
                let changed = kubernetes.request("PATCH", "/shared", &json!({"data": {format!("n{n}"): "set"}}));
                let created = create(format!("object-{n}"));
                acknowledged.lock().unwrap().extend(changed.into_iter().chain(created));
            }
        });
        let progress = |before: usize| wait_until("further updates", || count() >= before + 20);
        for _ in 0..2 {
            progress(count());
            let leader = cluster.servers.leader();
            cluster.servers.kill(leader);
            progress(count());
            cluster.servers.start_server(leader);
        }
        drop(stop);
    });

    let acknowledged = acknowledged.into_inner().unwrap();
    let events = || -> Vec<Value> {
        watch.output().iter().map(|line| serde_json::from_str::<Value>(line).unwrap()["object"].take()).collect()
    };
    wait_until("the last event", || events().contains(acknowledged.last().unwrap()));
    let events = events();
    let stored = kubernetes.request("GET", "", &json!({})).unwrap();
    assert!(events.is_sorted_by(|one, next| version(one) < version(next)), "events are repeated or out of order");
    for object in &acknowledged {
        assert!(events.contains(object), "no event for {object}");
        let items = stored["items"].as_array().unwrap();
        let stored = items.iter().find(|it| it["metadata"]["uid"] == object["metadata"]["uid"]).expect("a lost object");
        let mut data = object["data"].as_object().into_iter().flatten();
        assert!(data.all(|(key, value)| stored["data"][key] == *value), "a lost update: {object}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs kube-apiserver, and release programs: run .ci/long api_server"]
async fn k1_an_api_server_becomes_ready_on_many_secrets_under_other_updates() {
    let megabytes: usize = std::env::var("SECRETS_MB").map_or(300, |megabytes| megabytes.parse().unwrap());
    let cluster = EtcdCluster::start(3, &[]);
    let etcd = cluster.connect(cluster.servers.leader()).await;
    // More than the 10,000 objects of a page. The API server also reads objects that are stored as JSON.
    let secrets = megabytes * 50;
    let data = "A".repeat(20_000);
    let mut writers = tokio::task::JoinSet::new();
    for first in 0..16 {
        let etcd = etcd.clone();
        let data = data.clone();
        writers.spawn(async move {
            for n in (first..secrets).step_by(16) {
                let metadata = json!({"name": format!("s{n}"), "namespace": "default", "uid": n.to_string()});
                let secret =
                    format!(r#"{{"kind":"Secret","apiVersion":"v1","metadata":{metadata},"data":{{"d":"{data}"}}}}"#);
                etcd.put(&format!("/registry/secrets/default/s{n}"), &secret).await;
            }
        });
    }
    writers.join_all().await;

    let started = Instant::now();
    let updater = etcd.clone();
    let updates = tokio::spawn(async move {
        let mut ticks = tokio::time::interval(Duration::from_millis(100));
        loop {
            ticks.tick().await;
            let etcd = updater.0.clone();
            // A slow or failed update must not lower the rate.
            tokio::spawn(async move { etcd.call::<()>(PUT, &put("other", &"v".repeat(300_000))).await });
        }
    });
    let kubernetes = Kubernetes::start(&cluster);
    let seconds = started.elapsed().as_secs_f64();
    updates.abort();
    let rate = etcd.range(prefix("other")).await.kvs[0].version as f64 * 0.3 / seconds;
    let history = cluster.servers.client(1, &["history"]).ok();
    println!(
        "ready after {seconds:.1} s, on {secrets} Secrets of 20 kB, under {rate:.1} MB/s of updates; history: {history}"
    );
    let last = format!("/api/v1/namespaces/default/secrets/s{}?resourceVersion=0", secrets - 1);
    run_program(&mut kubernetes.curl(&last), "").code(0).prints(&data);
    assert!(rate > 2.5 && history["oldest"] == 1);
}
