//! Renders the trace of a run as a self-contained HTML page.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Write as _};

use raft_core::NodeId;

use super::messages::message_traces;
use super::words::kind;
use super::{TraceEntry, TraceEvent};
use crate::report::Report;
use crate::time::Time;

mod arrows;
mod bands;
mod lanes;

/// A run as an HTML page.
#[derive(Clone, Debug)]
pub struct HtmlTimeline<'a> {
    report: &'a Report,
    from: Option<Time>,
    until: Option<Time>,
}

/// Draws a run as an HTML page, with one lane per server and time to the right. Messages are arrows; lost messages end
/// in a cross. By default the page shows the last five seconds.
#[must_use]
pub const fn html(report: &Report) -> HtmlTimeline<'_> {
    HtmlTimeline { report, from: None, until: None }
}

impl HtmlTimeline<'_> {
    /// Omits earlier events.
    #[must_use]
    pub const fn from(self, from: Time) -> Self {
        Self { from: Some(from), ..self }
    }

    /// Omits later events.
    #[must_use]
    pub const fn until(self, until: Time) -> Self {
        Self { until: Some(until), ..self }
    }

    fn view(&self) -> PageView {
        let report = self.report;
        let last = report.failure.as_ref().map_or(report.simulated, |failure| failure.at);
        let until = self.until.unwrap_or(last + MARGIN);
        let from = self.from.unwrap_or(until - DEFAULT_SPAN);
        // The page needs some width, even if the range is empty.
        let until = until.max(from + Time::millis(1));
        let clients = report.trace.iter().filter_map(|entry| match entry.event {
            TraceEvent::Client { client, .. } => Some(client),
            _ => None,
        });
        PageView { from, until, servers: report.plan.shape.servers().collect(), clients: clients.collect(), bands: 0 }
    }
}

impl fmt::Display for HtmlTimeline<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut view = self.view();
        let bands = bands::packed(&self.report.plan.faults, &view);
        view.bands = bands.iter().map(|(row, _)| row + 1).max().unwrap_or(0);
        let fates = message_traces(&self.report.trace);
        let kinds = kinds(fates.values().filter(|fate| view.shows(fate.sent)).map(|fate| kind(fate.words)));

        write!(f, "<!DOCTYPE html>\n<html lang=\"en\"><head><meta charset=\"utf-8\"><title>")?;
        write!(f, "raft-sim: seed {}</title>\n<style>\n{STYLE}", self.report.plan.seed)?;
        for number in (0..kinds.len()).map(|number| format!("k{number}")).chain(EXTRA.map(|(class, _)| class.into())) {
            writeln!(f, ".no-{number} .{number} {{ display: none }}")?;
        }
        write!(f, "</style></head>\n<body>\n")?;
        self.head(f, &view)?;
        controls(f, &kinds)?;
        write!(f, "<div id=\"diagram\">\n{}", lanes::names(&view))?;
        let (width, height) = (view.x(view.until), view.height());
        writeln!(
            f,
            "<div id=\"scroll\"><svg id=\"lanes\" width=\"{width:.0}\" height=\"{height}\" data-from=\"{}\" \
             data-ms=\"{}\" data-scale=\"{}\">",
            millis(view.from),
            millis(view.until - view.from),
            view.scale()
        )?;
        f.write_str(&lanes::axis(&view))?;
        f.write_str(&bands::drawn(&bands, &view))?;
        f.write_str(&lanes::drawn(&self.report.trace, &view))?;
        f.write_str(&arrows::drawn(&fates, &kinds, &view))?;
        f.write_str(&lanes::marks(&self.report.trace, &view))?;
        if let Some(failure) = &self.report.failure {
            f.write_str(&lanes::vertical_line("bad", failure.at, &failure.to_string(), &view))?;
        }
        write!(
            f,
            "<line id=\"cursor\" y2=\"{height}\"/>\n</svg></div>\n</div>\n<script>\n{SCRIPT}</script>\n</body></html>\n"
        )
    }
}

impl HtmlTimeline<'_> {
    fn head(&self, f: &mut fmt::Formatter<'_>, view: &PageView) -> fmt::Result {
        let report = self.report;
        let verdict = match &report.failure {
            Some(failure) => format!("<p class=\"verdict\">failed at {}</p>", escape(&failure.to_string())),
            None => format!("<p>no failure in {} s</p>", report.simulated),
        };
        let Report { plan, simulated, steps, operations, committed, .. } = report;
        let seed = plan.seed;
        let faults = report.faults.values().sum::<u64>();
        let PageView { from, until, .. } = view;
        writeln!(
            f,
            "<h1>Seed {seed}</h1>\n{verdict}\n<p>{simulated} s simulated, {steps} steps, {operations} operations \
             completed, {committed} entries committed, {faults} faults. Shown: {from} s to {until} s.</p>"
        )?;
        f.write_str(LEGEND)
    }
}

#[derive(Clone, Debug)]
struct PageView {
    from: Time,
    until: Time,
    servers: Vec<NodeId>,
    clients: BTreeSet<u32>,
    bands: usize,
}

impl PageView {
    fn shows(&self, at: Time) -> bool {
        at >= self.from && at <= self.until
    }

    /// The initial scale in pixels per millisecond.
    fn scale(&self) -> f64 {
        (WIDTH_MAX / millis(self.until - self.from)).clamp(0.01, 1.0)
    }

    fn x(&self, at: Time) -> f64 {
        millis(at.min(self.until) - self.from) * self.scale()
    }

    fn faults_y(&self) -> usize {
        AXIS + self.bands * BAND + BAND / 2
    }

    fn server_y(&self, server: NodeId) -> usize {
        let row = self.servers.iter().position(|id| *id == server).unwrap_or(0);
        self.faults_y() + LANE * row + LANE / 2 + BAND
    }

    fn client_y(&self, client: u32) -> usize {
        let row = self.clients.iter().position(|id| *id == client).unwrap_or(0);
        self.faults_y() + LANE * self.servers.len() + CLIENT * row + BAND * 2
    }

    fn height(&self) -> usize {
        self.faults_y() + LANE * self.servers.len() + CLIENT * self.clients.len() + BAND * 3
    }
}

type MessageKinds<'a> = BTreeMap<&'a str, (usize, u64)>;

fn kinds<'a>(each: impl Iterator<Item = &'a str>) -> MessageKinds<'a> {
    let mut kinds = MessageKinds::new();
    for kind in each {
        kinds.entry(kind).or_default().1 += 1;
    }
    for (number, (class, _)) in kinds.values_mut().enumerate() {
        *class = number;
    }
    kinds
}

fn controls(f: &mut fmt::Formatter<'_>, kinds: &MessageKinds<'_>) -> fmt::Result {
    f.write_str("<p class=\"controls\"><button id=\"out\">&minus;</button><button id=\"in\">+</button>")?;
    f.write_str("<button id=\"fit\">all</button><button id=\"end\">end</button><output id=\"when\"></output>\n")?;
    for (kind, (class, count)) in kinds {
        let kind = escape(kind);
        writeln!(f, "<label><input type=\"checkbox\" checked data-class=\"k{class}\">{kind} ({count})</label>")?;
    }
    for (class, name) in EXTRA {
        writeln!(f, "<label><input type=\"checkbox\" checked data-class=\"{class}\">{name}</label>")?;
    }
    f.write_str("</p>\n")
}

fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for char in text.chars() {
        match char {
            '&' => escaped.push_str("&amp;"),
            '<' => escaped.push_str("&lt;"),
            '>' => escaped.push_str("&gt;"),
            '"' => escaped.push_str("&quot;"),
            '\'' => escaped.push_str("&#39;"),
            // Control characters are not allowed in HTML.
            control if control.is_control() => {
                let _ = write!(escaped, "\\u{{{:x}}}", u32::from(control));
            }
            plain => escaped.push(plain),
        }
    }
    escaped
}

fn millis(time: Time) -> f64 {
    time.0 as f64 / 1000.0
}

/// Consecutive terms differ clearly, and all colours are readable on light and dark backgrounds.
fn colour(term: raft_core::Term) -> String {
    if term.0 == 0 {
        return "hsl(0,0%,50%)".into();
    }
    // The golden angle in thousandths of a degree.
    let hue = term.0.wrapping_mul(137_508) / 1000 % 360;
    format!("hsl({hue},65%,50%)")
}

const MARGIN: Time = Time::millis(20);
const DEFAULT_SPAN: Time = Time::secs(5);
const WIDTH_MAX: f64 = 30_000.0;
/// Heights in pixels.
const AXIS: usize = 24;
const BAND: usize = 16;
const LANE: usize = 90;
const CLIENT: usize = 22;
const EXTRA: [(&str, &str); 3] = [("commit", "commits"), ("notice", "notices"), ("client", "clients")];
const STYLE: &str = include_str!("html/page.css");
const SCRIPT: &str = include_str!("html/page.js");
const LEGEND: &str = "<p class=\"legend\">One lane per server, time to the right. Each term has its own colour. Thick line: \
    leader; medium: candidate; thin: follower; none: not running. &#9656; start, <b class=\"bad\">&#10005;</b> crash, grey \
    area: paused, small ticks: commits, circles: notices. Arrows: messages from sending to arrival; lost messages end in a \
    cross. Bands at the top: planned faults; diamonds: actual faults. Hover for details. Zoom with the buttons, or with \
    Ctrl and the mouse wheel.</p>\n";
