//! Parsers for command-line values: ranges of seeds, and durations.

use std::ops::Range;
use std::time::Duration;

use raft_kv_sim::Time;

/// `A..B` excludes B, `A..` is unlimited, `A` is one seed.
pub(crate) fn seeds(text: &str) -> Result<Range<u64>, String> {
    let number = |text: &str| {
        text.parse::<u64>()
            .map_err(|_| format!("'{text}' is not a seed: write A..B with whole numbers, such as 0..1000"))
    };
    let range = match text.split_once("..") {
        None => {
            let seed = number(text)?;
            seed..seed.saturating_add(1)
        }
        Some((first, "")) => number(first)?..u64::MAX,
        Some((first, end)) => number(first)?..number(end)?,
    };
    if range.is_empty() {
        return Err(format!(
            "{text} contains no seed: A..B runs the seeds from A to B - 1, so B must be greater than A"
        ));
    }
    Ok(range)
}

pub(crate) fn seconds(text: &str) -> Result<Time, String> {
    let duration = duration(text, 1.0, "seconds")?;
    u64::try_from(duration.as_micros()).map(Time).map_err(|_| format!("{text} seconds is too long"))
}

pub(crate) fn minutes(text: &str) -> Result<Duration, String> {
    duration(text, 60.0, "minutes")
}

fn duration(text: &str, unit: f64, name: &str) -> Result<Duration, String> {
    let number: f64 =
        text.parse().map_err(|_| format!("'{text}' is not a number of {name}: write a number such as 2.5"))?;
    Duration::try_from_secs_f64(number * unit)
        .map_err(|_| format!("{text} {name} is not possible: the number is negative or too large"))
}
