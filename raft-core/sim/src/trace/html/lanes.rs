//! Draws the lanes of the HTML timeline as SVG. A *lane* is the row that shows the roles and events of one server.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use raft_core::status::RoleName;
use raft_core::{NodeId, Term};

use super::{AXIS, PageView, TraceEntry, TraceEvent, colour, escape};
use crate::time::Time;

pub(super) fn names(view: &PageView) -> String {
    let mut out = format!("<svg id=\"names\" width=\"76\" height=\"{}\">", view.height());
    let mut name = |y: usize, text: &str| {
        let _ = write!(out, "<text x=\"6\" y=\"{}\">{text}</text>", y + 4);
    };
    name(AXIS / 2 - 4, "seconds");
    name(view.faults_y(), "faults");
    for server in &view.servers {
        name(view.server_y(*server), &format!("server {server}"));
    }
    for client in &view.clients {
        name(view.client_y(*client), &format!("client {client}"));
    }
    out.push_str("</svg>\n");
    out
}

pub(super) fn axis(view: &PageView) -> String {
    let mut out = String::from("<g id=\"axis\">");
    let step = [100, 1_000, 10_000, 100_000].into_iter().find(|step| *step as f64 * view.scale() >= 90.0);
    let step = Time::millis(step.unwrap_or(1_000_000));
    let mut at = Time(view.from.0.div_ceil(step.0) * step.0);
    while at <= view.until {
        let x = view.x(at);
        let height = view.height();
        let seconds = at.as_secs_f64();
        let _ = write!(
            out,
            "<line class=\"grid\" x1=\"{x:.1}\" x2=\"{x:.1}\" y1=\"16\" y2=\"{height}\"/>\
             <text class=\"dim\" x=\"{:.1}\" y=\"12\">{seconds:.1}</text>",
            x + 3.0
        );
        at = at + step;
    }
    out.push_str("</g>\n");
    let ys = view.servers.iter().map(|server| view.server_y(*server));
    for y in ys.chain(view.clients.iter().map(|client| view.client_y(*client))) {
        let x = view.x(view.until);
        let _ = writeln!(out, "<line class=\"s lane\" x1=\"0\" x2=\"{x:.1}\" y1=\"{y}\" y2=\"{y}\"/>");
    }
    out
}

#[derive(Clone, Copy, Debug)]
struct RoleInterval {
    since: Time,
    role: RoleName,
    term: Term,
    runs: bool,
    paused_since: Option<Time>,
    halted_since: Option<Time>,
}

impl RoleInterval {
    const NEW: Self = Self {
        since: Time::ZERO,
        role: RoleName::Follower,
        term: Term(0),
        runs: false,
        paused_since: None,
        halted_since: None,
    };
}

pub(super) fn drawn(entries: &[TraceEntry], view: &PageView) -> String {
    let mut out = String::new();
    let mut stretches: BTreeMap<NodeId, RoleInterval> = BTreeMap::new();
    for TraceEntry { at, event: what } in entries {
        let Some(server) = &what.server() else { continue };
        let stretch = stretches.entry(*server).or_insert(RoleInterval::NEW);
        let ends_run = matches!(what, TraceEvent::Crashed { .. } | TraceEvent::Halted { .. });
        if ends_run || matches!(what, TraceEvent::Started { .. } | TraceEvent::Role { .. }) {
            line(&mut out, *server, stretch, *at, view);
            stretch.since = *at;
        }
        match what {
            TraceEvent::Started { .. } => {
                *stretch = RoleInterval { since: *at, term: stretch.term, runs: true, ..RoleInterval::NEW }
            }
            TraceEvent::Halted { .. } => {
                stretch.runs = false;
                stretch.halted_since = Some(*at);
            }
            TraceEvent::Role { role, term, .. } => {
                stretch.role = *role;
                stretch.term = *term;
            }
            TraceEvent::Paused { .. } => stretch.paused_since = Some(*at),
            TraceEvent::Resumed { .. } => overlay(&mut out, *server, "veil", stretch.paused_since.take(), *at, view),
            TraceEvent::Crashed { .. } => {
                overlay(&mut out, *server, "veil", stretch.paused_since.take(), *at, view);
                overlay(&mut out, *server, "halted", stretch.halted_since.take(), *at, view);
                stretch.runs = false;
            }
            _ => {}
        }
    }
    let last = entries.last().map_or(Time::ZERO, |entry| entry.at);
    for (server, stretch) in &stretches {
        line(&mut out, *server, stretch, last, view);
        overlay(&mut out, *server, "veil", stretch.paused_since, last, view);
        overlay(&mut out, *server, "halted", stretch.halted_since, last, view);
    }
    out
}

fn line(out: &mut String, server: NodeId, stretch: &RoleInterval, until: Time, view: &PageView) {
    let RoleInterval { since, role, term, runs, .. } = stretch;
    if !runs || until < view.from || *since > view.until {
        return;
    }
    let height = match role {
        RoleName::Follower => 5,
        RoleName::PreCandidate => 8,
        RoleName::Candidate => 11,
        RoleName::Leader => 18,
    };
    let (x, y) = (view.x(*since), view.server_y(server));
    let width = (view.x(until) - x).max(0.5);
    let _ = write!(
        out,
        "<g><title>server {server}: {role} of term {term}, {since} s to {until} s</title>\
         <rect class=\"s\" x=\"{x:.2}\" width=\"{width:.2}\" y=\"{}\" height=\"{height}\" fill=\"{}\"/>",
        y - height / 2,
        colour(*term)
    );
    if *role == RoleName::Leader {
        let _ = write!(
            out,
            "<g class=\"p\" transform=\"translate({x:.2},{y})\"><text x=\"2\" y=\"-22\">leader, term {term}</text></g>"
        );
    }
    out.push_str("</g>\n");
}

fn overlay(out: &mut String, server: NodeId, class: &str, since: Option<Time>, until: Time, view: &PageView) {
    let Some(since) = since.filter(|since| *since <= view.until && until >= view.from) else { return };
    let (x, y) = (view.x(since), view.server_y(server) - 26);
    let width = (view.x(until) - x).max(1.0);
    let how = if class == "veil" { "is paused" } else { "has halted" };
    let _ = writeln!(
        out,
        "<g><title>server {server} {how} from {since} s to {until} s</title>\
         <rect class=\"s {class}\" x=\"{x:.2}\" width=\"{width:.2}\" y=\"{y}\" height=\"52\"/></g>"
    );
}

pub(super) fn marks(entries: &[TraceEntry], view: &PageView) -> String {
    let mut out = String::new();
    for TraceEntry { at, event } in entries.iter().filter(|entry| view.shows(entry.at)) {
        let (class, shape, title) = match event {
            TraceEvent::Started { server, boot_id } => {
                ("", TRIANGLE, format!("server {server} starts (run {boot_id})"))
            }
            TraceEvent::Crashed { server } => ("", CROSS, format!("server {server} crashes")),
            TraceEvent::Halted { server, why } => ("", SQUARE, format!("server {server} halts: {why}")),
            TraceEvent::Committed { server, index } => {
                ("commit", SMALL_TICK, format!("server {server} has committed {index}"))
            }
            TraceEvent::Server { server, words } => ("notice", CIRCLE, format!("server {server}: {words}")),
            TraceEvent::Client { client, words } => ("client", TICK, format!("client {client}: {words}")),
            TraceEvent::Fault { words } => ("", DIAMOND, words.clone()),
            TraceEvent::Healed => {
                out.push_str(&vertical_line("good", *at, "all faults end", view));
                continue;
            }
            _ => continue,
        };
        let y = match event {
            TraceEvent::Client { client, .. } => view.client_y(*client),
            _ => event.server().map_or(view.faults_y(), |server| view.server_y(server)),
        };
        let x = view.x(*at);
        let title = escape(&format!("{at} s: {title}"));
        let _ = writeln!(
            out,
            "<g class=\"p {class}\" transform=\"translate({x:.2},{y})\"><title>{title}</title>{shape}</g>"
        );
    }
    out
}

pub(super) fn vertical_line(class: &str, at: Time, words: &str, view: &PageView) -> String {
    if !view.shows(at) {
        return String::new();
    }
    let words = escape(words);
    let bottom = view.height();
    format!(
        "<g class=\"p upright {class}\" transform=\"translate({:.2},0)\"><title>{at} s: {words}</title>\
         <line y1=\"{AXIS}\" y2=\"{bottom}\"/>\
         <text class=\"{class}\" x=\"-6\" y=\"{}\" text-anchor=\"end\">{words}</text></g>\n",
        view.x(at),
        bottom - 6
    )
}

const TRIANGLE: &str = r#"<path class="event" d="M0 -8v16l10 -8z"/>"#;
const CROSS: &str = r#"<path class="crash" d="M-8 -8l16 16m0 -16l-16 16"/>"#;
const SQUARE: &str = r#"<path class="crash" d="M-7 -7h14v14h-14z"/>"#;
const SMALL_TICK: &str = r#"<line y1="-18" y2="-11"/>"#;
const CIRCLE: &str = r#"<circle cy="16" r="4"/>"#;
const TICK: &str = r#"<line y1="-7" y2="7"/>"#;
const DIAMOND: &str = r#"<path class="event" d="M0 -5l5 5l-5 5l-5 -5z"/>"#;
