//! Statistics, CPU time, progress bars and output files of the benchmarks.

use std::fmt::Display;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result};
use indicatif::{ProgressBar, ProgressStyle};
use rustix::time::{ClockId, clock_gettime};
use tempfile::TempDir;

/// The quantile of at least one figure; 500 thousandths give the median.
#[must_use]
pub fn quantile(figures: &[f64], thousandths: usize) -> f64 {
    let rank = (figures.len() * thousandths).div_ceil(1000).max(1);
    *figures.to_vec().select_nth_unstable_by(rank - 1, f64::total_cmp).1
}

/// The median of at least one figure.
#[must_use]
pub fn median(figures: &[f64]) -> f64 {
    quantile(figures, 500)
}

/// CPU time of this thread.
#[must_use]
pub fn thread_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec.unsigned_abs(), u32::try_from(time.tv_nsec).unwrap())
}

/// A progress bar; hidden if standard error is not a terminal. It disappears when it is dropped.
#[must_use]
pub fn bar(what: &str, len: u64) -> ProgressBar {
    let style = ProgressStyle::with_template("{msg} [{bar:30}] {percent}% ({elapsed}, {eta} left)").unwrap();
    ProgressBar::new(len).with_style(style.progress_chars("=> ")).with_message(what.to_owned())
}

/// Creates a temporary directory in the directory of the option `--dir`.
pub fn temporary_dir(parent: &Path) -> Result<TempDir> {
    TempDir::with_prefix_in("raft-bench-", parent).context("choose another directory with --dir")
}

/// Writes a file if there is a path.
pub fn write(file: Option<&Path>, text: impl Display) -> Result<()> {
    let Some(file) = file else { return Ok(()) };
    std::fs::write(file, text.to_string()).with_context(|| file.display().to_string())
}

/// Prints an error if there is one, and returns the exit code.
pub fn end(program: &str, result: Result<(), impl Display>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{program}: {error:#}");
            ExitCode::FAILURE
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_values_of_the_sample() {
        let thousand: Vec<f64> = (1..=1000).map(f64::from).collect();
        assert_eq!([1, 500, 990, 1000].map(|at| quantile(&thousand, at)), [1.0, 500.0, 990.0, 1000.0]);
        assert_eq!([1, 500, 1000].map(|at| quantile(&[7.0], at)), [7.0; 3]);
        assert_eq!(median(&[3.0, 1.0, 2.0]), 2.0);
    }

    #[test]
    fn the_cpu_time_increases_while_the_thread_works() {
        let before = thread_time();
        while thread_time() - before < Duration::from_millis(5) {
            std::hint::spin_loop();
        }
    }
}
