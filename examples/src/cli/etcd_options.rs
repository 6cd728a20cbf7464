//! Advice for people who keep the options of etcd or `etcdctl`.
//!
//! Our options with the most similar spelling often have another purpose, so these never get clap's suggestion.

/// Returns the advice for an option of the etcd server, such as `listen-client-urls`. `None` if etcd has no such
/// option.
pub(crate) fn of_server(name: &str) -> Option<String> {
    let has_no_equivalent = || SERVER_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
    let advice = find(SERVER, name).or_else(|| has_no_equivalent().then_some("it has no equivalent, so remove it"))?;
    Some(format!("{name} is an option of etcd: {advice} (see docs/store/migration.md)"))
}

/// Returns the advice for an option of `etcdctl`, such as `cacert`.
pub(crate) fn of_client(name: &str) -> Option<String> {
    find(CLIENT, name).map(|advice| format!("{name} is an option of etcdctl: {advice}"))
}

fn find(table: &[(&[&str], &'static str)], name: &str) -> Option<&'static str> {
    table.iter().find(|(names, _)| names.contains(&name)).map(|(_, advice)| *advice)
}

const SERVER: &[(&[&str], &str)] = &[
    (&["name"], "servers have numbers instead of names, so give this one's id as the first argument"),
    (&["config-file"], "use --config, with a TOML file of our options"),
    (&["data-dir", "wal-dir"], "use --data-dir, which holds all files of a server"),
    (&["initial-cluster", "discovery", "discovery-srv"], "use --peers 1=HOST:PORT,2=HOST:PORT"),
    (&["initial-cluster-state"], "use --join for `existing`, and nothing for `new`"),
    (&["initial-cluster-token"], "use --cluster"),
    (&["initial-advertise-peer-urls"], "use --advertise HOST:PORT"),
    (&["listen-peer-urls"], "use --listen IP:PORT"),
    (&["listen-client-urls", "listen-client-http-urls"], "use --client-listen IP and --etcd-port PORT"),
    (&["advertise-client-urls"], "use --etcd-advertise"),
    (&["listen-metrics-urls", "metrics"], "use --http IP:PORT"),
    (&["cert-file"], "use --client-tls"),
    (&["key-file"], "use --client-tls-key"),
    (&["trusted-ca-file", "client-cert-auth"], "use --client-tls-ca, which requires a certificate from each client"),
    (&["peer-cert-file"], "use --tls"),
    (&["peer-key-file"], "use --tls-key"),
    (&["peer-trusted-ca-file", "peer-client-cert-auth"], "use --tls-ca. With --tls, each server needs a certificate"),
    (&["auto-tls", "peer-auto-tls"], "create certificates with `raftkv server certs DIR`, and use --tls"),
    (&["election-timeout", "heartbeat-interval"], "use --election-timeout-ms, which also determines the heartbeats"),
    (&["quota-backend-bytes"], "use --quota-mib, in MiB instead of bytes"),
    (&["snapshot-count"], "use --snapshot-mib, in MiB of log instead of entries"),
    (
        &["auto-compaction-mode", "auto-compaction-retention"],
        "the servers compact automatically, and --history-seconds keeps a longer history",
    ),
    (&["force-new-cluster"], "use --force-new-cluster"),
    (&["logger", "log-format"], "use --log"),
    (&["log-level"], "use --log-level"),
    (&["log-outputs"], "the log always goes to standard error"),
];

/// The beginnings of etcd's other options.
const SERVER_PREFIXES: &[&str] = &[
    "auth-token",
    "backend-",
    "bcrypt-cost",
    "cipher-suites",
    "client-cert-allowed-",
    "client-cert-file",
    "client-crl-file",
    "client-key-file",
    "compact-hash-",
    "compaction-",
    "corrupt-check-",
    "cors",
    "debug",
    "discovery-",
    "distributed-tracing-",
    "enable-",
    "experimental-",
    "feature-gates",
    "grpc-keepalive-",
    "host-whitelist",
    "initial-election-",
    "log-package-levels",
    "log-rotation-",
    "max-concurrent-streams",
    "max-learners",
    "max-request-bytes",
    "max-snapshots",
    "max-txn-ops",
    "max-wals",
    "peer-cert-allowed-",
    "peer-client-",
    "peer-crl-file",
    "peer-skip-",
    "pre-vote",
    "proxy",
    "self-signed-",
    "snapshot-catchup-",
    "socket-reuse-",
    "strict-reconfig-",
    "tls-max-",
    "tls-min-",
    "unsafe-no-fsync",
    "warning-",
    "watch-progress-",
];

const CLIENT: &[(&[&str], &str)] = &[
    (&["cacert"], "use --tls-ca"),
    (&["cert"], "use --tls"),
    (&["key"], "use --tls-key"),
    (&["password"], "use --user NAME, which asks for the password, or set RAFT_USER to NAME:PASSWORD"),
    (&["command-timeout", "dial-timeout"], "use --timeout"),
    (&["write-out"], "use --output"),
];
