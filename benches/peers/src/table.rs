//! The results as a table and as JSON.

use std::fmt::Write;

use itertools::Itertools as _;
use serde::Serialize;

use crate::cluster::Cell;

#[derive(Clone, Debug, Serialize)]
pub(crate) struct Row {
    #[serde(flatten)]
    pub(crate) cell: Cell,
    pub(crate) peer: &'static str,
    #[serde(skip)]
    pub(crate) is_library: bool,
    pub(crate) nanoseconds: f64,
    /// Speed relative to the fastest other library: above 1, this one is faster.
    pub(crate) ratio: Option<f64>,
    pub(crate) messages: f64,
    pub(crate) allocations: f64,
    pub(crate) faults: f64,
    pub(crate) passes: Vec<f64>,
}

pub(crate) fn median(figures: impl Iterator<Item = f64>) -> f64 {
    let figures = figures.sorted_by(f64::total_cmp).collect_vec();
    let middle = figures.len() / 2;
    if figures.len() % 2 == 1 { figures[middle] } else { f64::midpoint(figures[middle - 1], figures[middle]) }
}

pub(crate) fn compare(rows: &mut [Row]) {
    let libraries = rows.iter().filter(|row| row.is_library).map(|row| row.nanoseconds);
    let fastest = libraries.min_by(f64::total_cmp);
    for row in rows {
        row.ratio = fastest.map(|fastest| fastest / row.nanoseconds);
    }
}

pub(crate) fn text(rows: &[Row]) -> String {
    let mut text = String::from(
        "For each batch size: CPU time per entry in ns, summed over all replicas; speed relative to the fastest other library\n\
         (x); messages, allocations and page faults per entry.\n",
    );
    let batches = rows.iter().map(|row| row.cell.batch).unique().collect_vec();
    for block in rows.chunk_by(|one, next| one.cell == Cell { batch: one.cell.batch, ..next.cell }) {
        heading(&mut text, block[0].cell, &batches);
        for peer in block.iter().map(|row| row.peer).unique() {
            let _ = writeln!(text, "{peer:13}{}", block.iter().filter(|row| row.peer == peer).map(figures).join(""));
        }
    }
    text
}

fn heading(text: &mut String, cell: Cell, batches: &[usize]) {
    let Cell { replicas, payload, encoded, .. } = cell;
    let how = if encoded { ", encoded" } else { "" };
    let _ = write!(text, "\n{replicas} replicas, {payload} B{how}\n{:13}", "");
    for batch in batches {
        let _ =
            write!(text, " | {:>9} {:>5} {:>6} {:>6} {:>6}", format!("batch {batch}"), "x", "msg", "alloc", "faults");
    }
    text.push('\n');
}

fn figures(row: &Row) -> String {
    let ratio = row.ratio.map_or_else(|| String::from("-"), |ratio| format!("{ratio:.2}"));
    format!(" | {:9.0} {ratio:>5} {:6.3} {:6.2} {:6.3}", row.nanoseconds, row.messages, row.allocations, row.faults)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(peer: &'static str, is_library: bool, nanoseconds: f64) -> Row {
        let cell = Cell { replicas: 3, batch: 1, payload: 16, encoded: false };
        Row {
            cell,
            peer,
            is_library,
            nanoseconds,
            ratio: None,
            messages: 4.0,
            allocations: 3.0,
            faults: 0.0,
            passes: Vec::new(),
        }
    }

    #[test]
    fn a_median_is_in_the_middle() {
        assert_eq!(median([3.0, 1.0, 2.0].into_iter()), 2.0);
        assert_eq!(median([4.0, 1.0, 2.0, 3.0].into_iter()), 2.5);
    }

    #[test]
    fn rows_are_compared_with_the_fastest_library() {
        let mut rows = [row("ours", false, 50.0), row("slow", true, 300.0), row("fast", true, 100.0)];
        compare(&mut rows);
        assert_eq!(rows.map(|row| row.ratio), [Some(2.0), Some(1.0 / 3.0), Some(1.0)]);
    }

    #[test]
    fn without_a_library_nothing_is_compared() {
        let mut rows = [row("ours", false, 50.0)];
        compare(&mut rows);
        assert_eq!(rows[0].ratio, None);
        assert!(text(&rows).contains("ours          |        50     -  4.000   3.00"), "{}", text(&rows));
    }
}
