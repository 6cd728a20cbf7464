//! CPU time of an entry in nanoseconds, summed over all replicas, as replicas are added. In memory, on one thread.

use raft_benches::figures::{bar, median, thread_time};
use raft_benches::group::NodeGroup;
use serde_json::json;

use crate::GrowthArgs;
use crate::plot::Chart;

const REPLICAS: [u64; 5] = [3, 4, 5, 6, 7];
const BATCHES: [usize; 2] = [1, 64];
const BYTES: usize = 256;

pub(crate) fn run(args: &GrowthArgs) -> anyhow::Result<serde_json::Value> {
    let measured = measure(args.passes);
    let [fewest, .., most] = REPLICAS;
    let linear = |replicas| replicas as f64 / fewest as f64;
    println!("Cost of an entry of {BYTES} B in memory, all replicas together\n");
    println!("| replicas | batch | CPU ns | relative to {fewest} replicas | linear growth |\n|---|---|---|---|---|");
    let (mut figures, mut lines) = (Vec::new(), Vec::new());
    for (batch, times) in BATCHES.into_iter().zip(measured) {
        for (replicas, ns) in REPLICAS.into_iter().zip(times) {
            println!("| {replicas} | {batch} | {ns:.0} | {:.2}x | {:.2}x |", ns / times[0], linear(replicas));
            figures.push(json!({"replicas": replicas, "batch": batch, "cpu_ns": ns}));
        }
        lines.push((format!("batch {batch}"), REPLICAS.into_iter().zip(times.map(|ns| ns / times[0])).collect()));
    }
    println!();

    lines.push(("linear growth".into(), REPLICAS.map(|replicas| (replicas, linear(replicas))).into()));
    let title = "Cost of an entry as replicas are added (in memory, all replicas together)";
    let chart = Chart { title, x_label: "replicas", y_label: &format!("CPU time, {fewest} replicas = 1"), lines };
    chart.draw(fewest..most, &args.plots.join("growth-replicas.svg"))?;
    Ok(figures.into())
}

/// Returns the medians. Each pass measures all groups, so that other load on the machine affects all of them.
fn measure(passes: u16) -> [[f64; REPLICAS.len()]; BATCHES.len()] {
    let mut cells = BATCHES.map(|batch| REPLICAS.map(|replicas| (NodeGroup::new(replicas as u32), batch, Vec::new())));
    for _ in bar("measuring replicas", passes.into()).wrap_iter(0..=passes) {
        for (group, batch, times) in cells.as_flattened_mut() {
            // Enough to make the time to fill and drain the pipeline negligible.
            let entries = 4096 * if *batch > 1 { 8 } else { 1 };
            let began = thread_time();
            group.commit(entries, *batch, BYTES);
            times.push((thread_time() - began).as_nanos() as f64 / entries as f64);
        }
    }
    // The first pass is the warm-up.
    cells.map(|row| row.map(|(_, _, times)| median(&times[1..])))
}
