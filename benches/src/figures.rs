//! Statistics, progress bars and output files of the benchmarks.

use std::fmt::Display;
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use indicatif::{ProgressBar, ProgressStyle};
use tempfile::TempDir;

/// The median of at least one figure.
#[must_use]
pub fn median(figures: &[f64]) -> f64 {
    *figures.to_vec().select_nth_unstable_by((figures.len() - 1) / 2, f64::total_cmp).1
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
    fn the_median_is_the_lower_middle_figure() {
        assert_eq!([median(&[7.0]), median(&[3.0, 1.0, 2.0]), median(&[4.0, 1.0, 3.0, 2.0])], [7.0, 2.0, 2.0]);
    }
}
