//! Planned faults, as bands above the lanes.

use std::fmt::Write as _;

use super::{AXIS, BAND, PageView, escape};
use crate::plan::ScheduledFault;

/// Faults in the same row do not overlap.
pub(super) fn packed<'a>(faults: &'a [ScheduledFault], view: &PageView) -> Vec<(usize, &'a ScheduledFault)> {
    let mut shown: Vec<&ScheduledFault> =
        faults.iter().filter(|timed| timed.at <= view.until && timed.end() >= view.from).collect();
    shown.sort_by_key(|timed| timed.at);
    let mut ends: Vec<f64> = Vec::new();
    let mut packed = Vec::with_capacity(shown.len());
    for timed in shown {
        let (begins, ends_at) = pixels(timed, view);
        let row = ends.iter().position(|end| *end <= begins).unwrap_or(ends.len()).min(ROWS_MAX - 1);
        match ends.get_mut(row) {
            Some(end) => *end = end.max(ends_at),
            None => ends.push(ends_at),
        }
        packed.push((row, timed));
    }
    packed
}

pub(super) fn drawn(bands: &[(usize, &ScheduledFault)], view: &PageView) -> String {
    let mut out = String::new();
    for (row, timed) in bands {
        let ScheduledFault { at, fault } = timed;
        let x = view.x(*at);
        let until = view.x(timed.end());
        let y = AXIS + row * BAND;
        let width = (until - x).max(2.0);
        let class = format!("{:?}", fault.category()).to_lowercase();
        let lasts = fault.duration().map(|lasts| format!(" for {lasts} s")).unwrap_or_default();
        let _ = writeln!(
            out,
            "<g class=\"band\"><title>planned at {at} s: {}{lasts}</title>\
             <rect class=\"s tall {class}\" x=\"{x:.2}\" width=\"{width:.2}\" y=\"{AXIS}\" height=\"{}\"/>\
             <rect class=\"s {class}\" x=\"{x:.2}\" width=\"{width:.2}\" y=\"{y}\" height=\"{}\"/>\
             <g class=\"p\" transform=\"translate({x:.2},{y})\"><text x=\"2\" y=\"11\">{}</text></g></g>",
            escape(&fault.to_string()),
            view.height() - AXIS,
            BAND - 2,
            escape(fault.kind()),
        );
    }
    out
}

fn pixels(timed: &ScheduledFault, view: &PageView) -> (f64, f64) {
    let begins = view.x(timed.at);
    let text = timed.fault.kind().len() as f64 * CHAR_WIDTH;
    (begins, view.x(timed.end()).max(begins + text))
}

const ROWS_MAX: usize = 12;
/// Approximate width of a character in pixels.
const CHAR_WIDTH: f64 = 6.5;
