//! The results and durations of the calls on the etcd port.
//!
//! The client thread counts them in plain numbers, because a recorder would cost each call two lookups and memory.

use std::cell::RefCell;
use std::time::Duration;

use raft_net_tcp::Inbox;
use tokio::sync::oneshot;
use tonic::Code;

use super::Monitor;

#[derive(Clone, Default)]
struct MethodCounts {
    /// The path of gRPC.
    path: &'static str,
    by_code: [u64; Code::Unauthenticated as usize + 1],
    /// A call counts only in the first bucket that it fits. The last one has no upper bound.
    by_duration: [u64; Monitor::DURATION_BUCKETS.len() + 1],
    seconds: f64,
}

thread_local! {
    static METHODS: RefCell<Vec<MethodCounts>> = const { RefCell::new(Vec::new()) };
}

/// Call it on the client thread.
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

pub(super) async fn text(inbox: &Inbox) -> String {
    let (sender, methods) = oneshot::channel();
    inbox.spawn(async move || drop(sender.send(METHODS.with_borrow(Vec::clone))));
    let methods = methods.await.unwrap_or_default();
    let mut text = String::from("# TYPE grpc_server_handled_total counter\n");
    methods.iter().for_each(|method| method.write_codes(&mut text));
    text += "# TYPE grpc_server_handling_seconds histogram\n";
    methods.iter().for_each(|method| method.write_durations(&mut text));
    text
}

impl MethodCounts {
    fn add(&mut self, code: Code, duration: Duration) {
        let seconds = duration.as_secs_f64();
        let bucket = Monitor::DURATION_BUCKETS.partition_point(|bound| *bound < seconds);
        for count in self.by_code.get_mut(code as usize).into_iter().chain(self.by_duration.get_mut(bucket)) {
            *count += 1;
        }
        self.seconds += seconds;
    }

    fn write_codes(&self, text: &mut String) {
        for (code, count) in (0..).map(Code::from_i32).zip(self.by_code).filter(|(_, count)| *count > 0) {
            // The spelling is that of Go.
            let code = match code {
                Code::Ok => "OK".into(),
                Code::Cancelled => "Canceled".into(),
                code => format!("{code:?}"),
            };
            *text += &format!("grpc_server_handled_total{{grpc_code=\"{code}\",{}}} {count}\n", self.labels());
        }
    }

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
