//! Counts the results and durations of the calls on the etcd port, and formats them as etcd's `grpc_server_*` metrics.
//!
//! A recorder of the crate `metrics` would cost each call two lookups and memory. But all calls run on the *client
//! thread*, which serves the connections of all ports. So plain numbers in a thread-local variable are enough.

use std::cell::RefCell;
use std::time::Duration;

use raft_net_tcp::Inbox;
use tokio::sync::oneshot;
use tonic::Code;

use super::Monitor;

/// The counters of one gRPC method.
#[derive(Clone, Default)]
struct MethodCounts {
    /// The path of the method, such as `/etcdserverpb.KV/Put`.
    path: &'static str,
    /// The number of calls per status code. `Unauthenticated` is the highest code.
    by_code: [u64; Code::Unauthenticated as usize + 1],
    /// The number of calls per bucket. A call counts only in the first bucket that it fits. The last one has no upper
    /// bound.
    by_duration: [u64; Monitor::DURATION_BUCKETS.len() + 1],
    /// The total duration of all calls.
    seconds: f64,
}

thread_local! {
    /// The methods that were called so far. There are few, so a linear search is enough.
    static METHODS: RefCell<Vec<MethodCounts>> = const { RefCell::new(Vec::new()) };
}

/// Counts a completed call. Call it on the client thread: the counts of other threads are never reported.
pub(crate) fn count(path: &'static str, code: Code, duration: Duration) {
    METHODS.with_borrow_mut(|methods| match methods.iter_mut().find(|method| method.path == path) {
        Some(method) => method.add(code, duration),
        None => {
            let mut method = MethodCounts { path, ..MethodCounts::default() };
            method.add(code, duration);
            methods.push(method);
        }
    });
}

/// Returns the counters of all methods, in the text format of Prometheus.
pub(super) async fn text(inbox: &Inbox) -> String {
    // The caller may run on any thread, so a task on the client thread copies the counters.
    let (sender, methods) = oneshot::channel();
    inbox.spawn(async move || drop(sender.send(METHODS.with_borrow(Vec::clone))));
    let methods = methods.await.unwrap_or_default();

    let mut text = String::from("# HELP grpc_server_handled_total Completed calls of etcd clients.\n");
    text += "# TYPE grpc_server_handled_total counter\n";
    methods.iter().for_each(|method| method.write_codes(&mut text));
    text += "# HELP grpc_server_handling_seconds The duration of the calls of etcd clients.\n";
    text += "# TYPE grpc_server_handling_seconds histogram\n";
    methods.iter().for_each(|method| method.write_durations(&mut text));
    text
}

impl MethodCounts {
    fn add(&mut self, code: Code, duration: Duration) {
        let seconds = duration.as_secs_f64();
        let bucket = Monitor::DURATION_BUCKETS.partition_point(|bound| *bound < seconds);
        if let Some(count) = self.by_code.get_mut(code as usize) {
            *count += 1;
        }
        if let Some(count) = self.by_duration.get_mut(bucket) {
            *count += 1;
        }
        self.seconds += seconds;
    }

    /// Appends one line per status code that has occurred.
    fn write_codes(&self, text: &mut String) {
        for (code, count) in (0..).map(Code::from_i32).zip(self.by_code).filter(|(_, count)| *count > 0) {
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
        for (bound, count) in bounds.zip(self.by_duration) {
            total += count;
            *text += &format!("grpc_server_handling_seconds_bucket{{{labels},le=\"{bound}\"}} {total}\n");
        }
        *text += &format!("grpc_server_handling_seconds_sum{{{labels}}} {}\n", self.seconds);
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
