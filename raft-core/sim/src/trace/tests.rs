//! Tests of the text and HTML timelines, on a handwritten trace.

use std::collections::BTreeMap;

use raft_core::status::RoleName;
use raft_core::{NodeId, Term};

use super::{TraceEntry, TraceEvent, html, timeline};
use crate::plan::{FaultTarget, InjectedFault, RunPlan};
use crate::report::{Failure, Report};
use crate::time::Time;

fn at(millis: u64, event: TraceEvent) -> TraceEntry {
    TraceEntry { at: Time::millis(millis), event }
}

fn sent(millis: u64, message: u64, from: u64, to: u64, words: &str) -> TraceEntry {
    let from = NodeId(from);
    let to = NodeId(to);
    let term = Term(1);
    let words = words.to_owned();
    at(millis, TraceEvent::Sent { message, from, to, term, words })
}

fn role(millis: u64, server: u64, role: RoleName) -> TraceEntry {
    at(millis, TraceEvent::Role { server: NodeId(server), role, term: Term(1) })
}

fn report() -> Report {
    let vote = "RequestVote last 0/0";
    let server = NodeId;
    let mut trace: Vec<TraceEntry> =
        (1..=3).map(|id| at(0, TraceEvent::Started { server: server(id), boot_id: 1 })).collect();
    trace.extend([
        role(100, 1, RoleName::Candidate),
        sent(100, 1, 1, 2, vote),
        sent(100, 2, 1, 3, vote),
        at(101, TraceEvent::Delivered { message: 1 }),
        at(101, TraceEvent::Lost { message: 2 }),
        role(101, 2, RoleName::Follower),
        sent(102, 3, 2, 1, "RequestVoteResponse yes"),
        at(103, TraceEvent::Delivered { message: 3 }),
        role(103, 1, RoleName::Leader),
        at(110, TraceEvent::Client { client: 0, words: "put \"<a & b>\" 1".into() }),
        sent(120, 4, 1, 2, "Heartbeat 1, commit 0"),
        sent(120, 5, 1, 3, "Heartbeat 1, commit 0"),
        at(121, TraceEvent::Lost { message: 5 }),
        at(122, TraceEvent::Delivered { message: 4 }),
        at(130, TraceEvent::Committed { server: server(1), index: 1 }),
        at(200, TraceEvent::Fault { words: "server 2 is paused".into() }),
        at(200, TraceEvent::Paused { server: server(2) }),
        at(300, TraceEvent::Resumed { server: server(2) }),
        at(310, TraceEvent::Crashed { server: server(3) }),
        at(330, TraceEvent::Started { server: server(3), boot_id: 2 }),
        at(340, TraceEvent::Server { server: server(3), words: "<script>alert('x')</script>".into() }),
        role(400, 2, RoleName::Leader),
        at(400, TraceEvent::Violation { words: "two leaders: 1 & 2".into() }),
    ]);
    let pause = InjectedFault::Pause { target: FaultTarget::Server(2), lasts: Time::millis(100) };
    Report {
        plan: RunPlan::calm(7, 3).with(Time::millis(200), pause),
        simulated: Time::millis(400),
        faults: BTreeMap::from([("pause", 1)]),
        steps: 20,
        operations: 1,
        committed: 1,
        fingerprint: 0,
        failure: Some(Failure { at: Time::millis(400), rule: "election safety", details: "two leaders: 1 & 2".into() }),
        trace,
    }
}

#[test]
fn a_timeline_has_one_line_per_event() {
    let text = timeline(&report()).to_string();
    let lines: Vec<&str> = text.lines().skip(3).collect();
    let expected = [
        "   seconds  s1    s2    s3   ",
        "  0.000000 >F0:0  .     .     s1 starts",
        "  0.000000  F0:0 >F0:0  .     s2 starts",
        "  0.000000  F0:0  F0:0 >F0:0  s3 starts",
        "  0.100000 >C1:0  F0:0  F0:0  s1 becomes candidate in term 1",
        "  0.100000 >C1:0  F0:0  F0:0  s1 -> s2,s3  RequestVote last 0/0, term 1 (lost to s3)",
        "  0.102000  C1:0 >F1:0  F0:0  s2 -> s1  RequestVoteResponse yes, term 1",
        "  0.103000 >L1:0  F1:0  F0:0  s1 becomes leader in term 1",
        "  0.130000  L1:1  F1:0  F0:0  ... 2 Heartbeat, 1 of them lost, 1 commit, 1 client event",
        "  0.200000  L1:1  F1:0  F0:0  ! server 2 is paused",
        "  0.200000  L1:1 >F1:0~ F0:0  s2 is paused",
        "  0.300000  L1:1 >F1:0  F0:0  s2 continues",
        "  0.310000  L1:1  F1:0 >down  s3 CRASHES",
        "  0.330000  L1:1  F1:0 >F0:0  s3 restarts (run 2)",
        "  0.340000  L1:1  F1:0 >F0:0  s3: <script>alert('x')</script>",
        "  0.400000  L1:1 >L1:0  F0:0  s2 becomes leader in term 1",
        "  0.400000  L1:1  L1:0  F0:0  VIOLATION: two leaders: 1 & 2",
    ];
    assert_eq!(lines, expected, "{text}");
}

#[test]
fn a_timeline_can_show_messages_clients_and_a_part_of_the_run() {
    let report = report();
    let text = timeline(&report).messages(true).clients(true).from(Time::millis(105)).until(Time::millis(199));
    let text = text.to_string();
    let texts: Vec<&str> = text.lines().skip(4).take(5).filter_map(|line| line.get(30..)).collect();
    assert_eq!(
        texts,
        [
            "client 0: put \"<a & b>\" 1",
            "s1 -> s2,s3  Heartbeat 1, commit 0, term 1 (lost to s3)",
            "  s1 -> s3  is lost, sent at 0.120000: Heartbeat 1, commit 0",
            "  s1 -> s2  arrives, sent at 0.120000: Heartbeat 1, commit 0",
            "s1 has committed 1",
        ],
        "{text}"
    );
    assert!(text.ends_with("FAILED at 0.400000 s: election safety: two leaders: 1 & 2\n"), "{text}");
    assert!(text.contains(" 0.120000 >L1:0  F1:0  F0:0 "), "the columns do not show earlier events: {text}");
}

#[test]
fn without_a_trace_only_the_result_is_printed() {
    let mut report = Report { trace: Vec::new(), ..report() };
    assert_eq!(timeline(&report).to_string(), "FAILED at 0.400000 s: election safety: two leaders: 1 & 2\n");
    report.failure = None;
    assert_eq!(timeline(&report).to_string(), "no failure in 0.400000 s\n");
}

fn markup(page: &str) -> String {
    let (head, rest) = page.split_once("<style>").unwrap();
    let (_, rest) = rest.split_once("</style>").unwrap();
    let (body, rest) = rest.split_once("<script>").unwrap();
    let (_, tail) = rest.split_once("</script>").unwrap();
    format!("{head}{body}{tail}")
}

fn tags(markup: &str) -> Vec<&str> {
    let mut open = Vec::new();
    let mut all = Vec::new();
    for piece in markup.split('<').skip(1) {
        let (tag, text) = piece.split_once('>').expect("a tag is not complete");
        assert!(!text.contains('>'), "text is not escaped: {text}");
        let name = tag.trim_start_matches('/').split([' ', '/', '\n']).next().unwrap();
        if let Some(closed) = tag.strip_prefix('/') {
            assert_eq!(open.pop(), Some(closed), "tags are not nested");
        } else if !tag.ends_with('/') && !["!DOCTYPE", "meta", "input"].contains(&name) {
            open.push(name);
        }
        all.push(tag);
    }
    assert!(open.is_empty(), "tags are not closed: {open:?}");
    all
}

#[test]
fn a_page_is_well_formed_and_has_no_external_resources() {
    let page = html(&report()).to_string();
    let tags = tags(&markup(&page)).len();
    assert!(tags > 100, "{tags}");
    for outside in ["http", "src=", "href", "url(", "@import", "fetch("] {
        assert!(!page.contains(outside), "{outside}");
    }
    assert!(!page.contains("<script>alert"), "text is not escaped");
    assert!(page.contains("&lt;script&gt;alert(&#39;x&#39;)&lt;/script&gt;"));
    assert!(page.contains("put &quot;&lt;a &amp; b&gt;&quot; 1"));
}

#[test]
fn a_page_shows_all_events() {
    let page = html(&report()).to_string();
    for drawn in [
        "1 -&gt; 2, term 1: RequestVote last 0/0; sent at 0.100000 s, arrives at 0.101000 s",
        "1 -&gt; 3, term 1: Heartbeat 1, commit 0; sent at 0.120000 s, lost at 0.121000 s",
        "server 1: leader of term 1, 0.103000 s to 0.400000 s",
        "server 2 is paused from 0.200000 s to 0.300000 s",
        "server 3 crashes",
        "server 1 has committed 1",
        "planned at 0.200000 s: server 2 is paused for 0.100000 s",
        "0.400000 s: election safety: two leaders: 1 &amp; 2",
        "data-class=\"k0\">Heartbeat (2)",
    ] {
        assert!(page.contains(drawn), "{drawn}");
    }
    assert_eq!(page.matches("class=\"p cross\"").count(), 2, "one cross per lost message");
    assert_eq!(page.matches("class=\"p upright bad\"").count(), 1);
}

#[test]
fn a_page_shows_the_requested_range_or_the_end_of_the_run() {
    let mut report = report();
    let part = html(&report).from(Time::millis(300)).until(Time::millis(350)).to_string();
    assert!(part.contains("server 3 crashes") && !part.contains("Heartbeat"), "{part}");
    tags(&markup(&part));
    report.failure = Some(Failure { at: Time::secs(60), rule: "liveness", details: "no leader".into() });
    let end = html(&report).to_string();
    assert!(end.contains("Shown: 55.020000 s to 60.020000 s."), "{end}");
    assert!(!end.contains("RequestVote"), "{end}");
}
