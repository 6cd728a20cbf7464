//! Messages, as arrows between the lanes.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use super::{MessageKinds, PageView, colour, escape};
use crate::time::Time;
use crate::trace::messages::MessageTrace;
use crate::trace::words::{is_routine, kind};

pub(super) fn drawn(fates: &BTreeMap<u64, MessageTrace<'_>>, kinds: &MessageKinds<'_>, view: &PageView) -> String {
    let mut out = String::new();
    for fate in fates.values().filter(|fate| view.shows(fate.sent)) {
        let name = kind(fate.words);
        let class = kinds.get(name).map_or(0, |(class, _)| *class);
        let routine = if is_routine(name) { " routine" } else { "" };
        let lost = if fate.is_lost() { " lost" } else { "" };
        let _ = write!(
            out,
            "<g class=\"m k{class}{routine}{lost}\" color=\"{}\"><title>{}</title>",
            colour(fate.term),
            escape(&title(fate))
        );
        for arrival in &fate.arrivals {
            let (x, y) = line(&mut out, fate, *arrival, 1.0, view);
            let head = if view.server_y(fate.from) < view.server_y(fate.to) { HEAD_DOWN } else { HEAD_UP };
            let _ = write!(out, "<path class=\"p\" transform=\"translate({x:.2},{y})\" d=\"{head}\"/>");
        }
        for loss in &fate.losses {
            let (x, y) = line(&mut out, fate, *loss, LOST_AFTER, view);
            let _ = write!(out, "<path class=\"p cross\" transform=\"translate({x:.2},{y:.1})\" d=\"{CROSS}\"/>");
        }
        if fate.arrivals.is_empty() && fate.losses.is_empty() {
            line(&mut out, fate, view.until, 0.5, view);
        }
        out.push_str("</g>\n");
    }
    out
}

fn title(fate: &MessageTrace<'_>) -> String {
    let MessageTrace { sent, from, to, term, words, arrivals, losses } = fate;
    let mut title = format!("{from} -> {to}, term {term}: {words}; sent at {sent} s");
    for at in arrivals {
        let _ = write!(title, ", arrives at {at} s");
    }
    for at in losses {
        let _ = write!(title, ", lost at {at} s");
    }
    title
}

/// Draws this `part` of the way to the receiver, and returns where the line ends.
fn line(out: &mut String, fate: &MessageTrace<'_>, until: Time, part: f64, view: &PageView) -> (f64, f64) {
    let x1 = view.x(fate.sent);
    let y1 = view.server_y(fate.from) as f64;
    let x2 = view.x(until);
    let y2 = y1 + (view.server_y(fate.to) as f64 - y1) * part;
    let _ = write!(out, "<line class=\"s\" x1=\"{x1:.2}\" y1=\"{y1}\" x2=\"{x2:.2}\" y2=\"{y2:.1}\"/>");
    (x2, y2)
}

const LOST_AFTER: f64 = 0.4;
const HEAD_DOWN: &str = "M0 0l-3 -7h6z";
const HEAD_UP: &str = "M0 0l-3 7h6z";
const CROSS: &str = "M-4 -4l8 8m0 -8l-8 8";
