//! Counts the results and durations of the calls on the etcd port, and formats them as etcd's `grpc_server_*` metrics.
//!
//! A recorder of the crate `metrics` would cost each call two lookups and memory. But the methods are known in advance,
//! so a table of atomic counters is enough. Like such a recorder, it belongs to the process.

use std::sync::LazyLock;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tonic::Code;

use crate::etcd::routes::ROUTES;
use raft_net_tcp::Monitor;

/// The counters of one gRPC method.
#[derive(Default)]
struct MethodCounts {
    /// The path of the method, such as `/etcdserverpb.KV/Put`.
    path: &'static str,
    /// The number of calls per status code. `Unauthenticated` is the highest code.
    by_code: [AtomicU64; Code::Unauthenticated as usize + 1],
    /// The number of calls per bucket. A call counts only in the first bucket that it fits. The last one has no upper
    /// bound.
    by_duration: [AtomicU64; Monitor::DURATION_BUCKETS.len() + 1],
    /// The total duration of all calls. In nanoseconds, that of 10,000 watches would overflow within a month.
    micros: AtomicU64,
}

/// The counters of all methods, in the order of `ROUTES`.
static METHODS: LazyLock<Vec<MethodCounts>> =
    LazyLock::new(|| ROUTES.iter().map(|route| MethodCounts { path: route.method, ..Default::default() }).collect());

/// Counts a completed call of the method with this position in `ROUTES`.
pub(crate) fn count(route: usize, code: Code, duration: Duration) {
    if let Some(method) = METHODS.get(route) {
        method.add(code, duration);
    }
}

/// Returns the counters of the methods that were called so far, in the text format of Prometheus.
pub(super) fn text() -> String {
    let methods: Vec<_> = METHODS.iter().filter(|method| values(&method.by_code).any(|count| count > 0)).collect();
    let mut text = String::from("# HELP grpc_server_handled_total Completed calls on the etcd port.\n");
    text += "# TYPE grpc_server_handled_total counter\n";
    methods.iter().for_each(|method| method.write_codes(&mut text));
    text += "# HELP grpc_server_handling_seconds How long calls on the etcd port take.\n";
    text += "# TYPE grpc_server_handling_seconds histogram\n";
    methods.iter().for_each(|method| method.write_durations(&mut text));
    text
}

impl MethodCounts {
    fn add(&self, code: Code, duration: Duration) {
        let seconds = duration.as_secs_f64();
        let bucket = Monitor::DURATION_BUCKETS.partition_point(|bound| *bound < seconds);
        if let Some(count) = self.by_code.get(code as usize) {
            count.fetch_add(1, Relaxed);
        }
        if let Some(count) = self.by_duration.get(bucket) {
            count.fetch_add(1, Relaxed);
        }
        self.micros.fetch_add(u64::try_from(duration.as_micros()).unwrap_or(u64::MAX), Relaxed);
    }

    /// Appends one line per status code that has occurred.
    fn write_codes(&self, text: &mut String) {
        for (code, count) in (0..).map(Code::from_i32).zip(values(&self.by_code)).filter(|(_, count)| *count > 0) {
            // Queries for etcd's metrics expect the spelling of gRPC for Go.
            let code = match code {
                Code::Ok => "OK".into(),
                Code::Cancelled => "Canceled".into(),
                code => format!("{code:?}"),
            };
            *text += &format!("grpc_server_handled_total{{grpc_code=\"{code}\",{}}} {count}\n", self.labels());
        }
    }

    /// Appends the histogram. In Prometheus, each bucket includes the ones before it.
    fn write_durations(&self, text: &mut String) {
        let labels = self.labels();
        let bounds = Monitor::DURATION_BUCKETS.iter().map(f64::to_string).chain(["+Inf".into()]);
        let mut total = 0;
        for (bound, count) in bounds.zip(values(&self.by_duration)) {
            total += count;
            *text += &format!("grpc_server_handling_seconds_bucket{{{labels},le=\"{bound}\"}} {total}\n");
        }
        let seconds = Duration::from_micros(self.micros.load(Relaxed)).as_secs_f64();
        *text += &format!("grpc_server_handling_seconds_sum{{{labels}}} {seconds}\n");
        *text += &format!("grpc_server_handling_seconds_count{{{labels}}} {total}\n");
    }

    /// Returns the labels that all lines of this method share.
    fn labels(&self) -> String {
        let (service, method) = self.path.trim_start_matches('/').split_once('/').unwrap_or_default();
        let kind = match (service, method) {
            ("etcdserverpb.Watch", _) | (_, "LeaseKeepAlive") => "bidi_stream",
            (_, "Snapshot" | "Observe" | "Watch") => "server_stream",
            _ => "unary",
        };
        format!(r#"grpc_method="{method}",grpc_service="{service}",grpc_type="{kind}""#)
    }
}

fn values(counters: &[AtomicU64]) -> impl Iterator<Item = u64> {
    counters.iter().map(|counter| counter.load(Relaxed))
}
