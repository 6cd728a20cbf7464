//! A copy of the sources, in which a bug is applied, built and run.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use std::{fs, io};

use super::bugs::{Edit, SeededBug};
use super::search::{BugFound, Search};

pub(crate) struct ScratchCopy {
    root: PathBuf,
    threads: u16,
}

impl ScratchCopy {
    pub(crate) fn create(threads: u16) -> Result<Self, String> {
        let (from, root) = (repository(), repository().join("target/seeded-bugs"));
        let files = output(Command::new("git").args(["ls-files", "-z", "--", ".", ":!docs"]).current_dir(&from))?;
        for file in files.split_terminator('\0') {
            copy_if_changed(&from.join(file), &root.join(file)).map_err(|error| format!("copy {file}: {error}"))?;
        }
        Ok(Self { root, threads })
    }

    /// For a bug that only a test notices, runs that test.
    pub(crate) fn search(&self, bug: &SeededBug, seeds: &Range<u64>, seconds_max: Duration) -> Result<Search, String> {
        let mut files = BTreeMap::new();
        for Edit { file, find, replace } in &bug.edits {
            let path = self.root.join(file);
            let original = fs::read_to_string(&path).map_err(|error| format!("{file}: {error}"))?;
            let (_, changed) = files.entry(path).or_insert_with(|| (original.clone(), original));
            if !changed.contains(find) {
                return Err(format!("{file} does not contain: {find}"));
            }
            *changed = changed.replacen(find, replace, 1);
        }
        let write =
            |path: &Path, text: &str| fs::write(path, text).map_err(|error| format!("{}: {error}", path.display()));
        files.iter().try_for_each(|(path, (_, changed))| write(path, changed))?;
        let found = match bug.test {
            Some(test) => self.run_test(test),
            None => self.run_seeds(seeds, seconds_max),
        };
        files.iter().try_for_each(|(path, (original, _))| write(path, original))?;
        found
    }

    fn run_seeds(&self, seeds: &Range<u64>, seconds_max: Duration) -> Result<Search, String> {
        output(self.cargo("build").args(["--package", "raft-sim"]))?;
        let mut run = Command::new(self.root.join("target/hunt/raft-sim"));
        run.args(["search", "--seeds", &format!("{}..{}", seeds.start, seeds.end)]);
        run.args(["--threads", &self.threads.to_string(), "--seconds-max", &seconds_max.as_secs_f64().to_string()]);
        Search::parse(&output(&mut run)?)
    }

    fn run_test(&self, test: &'static str) -> Result<Search, String> {
        let target = ["--package", "raft-sim", "--test", "it"];
        output(self.cargo("test").args(target).arg("--no-run"))?;
        let run = self.cargo("test").args(target).args(["--", "--exact", test]).output();
        let run = run.map_err(|error| format!("cargo: {error}"))?;
        if !String::from_utf8_lossy(&run.stdout).contains("running 1 test") {
            return Err(format!("raft-sim has no test {test}"));
        }
        Ok(Search { seeds: 0, finding: (!run.status.success()).then_some(BugFound::Test(test)) })
    }

    fn cargo(&self, command: &str) -> Command {
        let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
        cargo.current_dir(&self.root).env("CARGO_TARGET_DIR", self.root.join("target"));
        cargo.args([command, "--locked", "--quiet", "--profile", "hunt"]);
        cargo
    }
}

pub(crate) fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn copy_if_changed(from: &Path, to: &Path) -> io::Result<()> {
    // A deleted file is still in git's index.
    if !from.exists() {
        return Ok(());
    }
    let text = fs::read(from)?;
    if fs::read(to).is_ok_and(|old| old == text) {
        return Ok(());
    }
    to.parent().map_or(Ok(()), fs::create_dir_all)?;
    fs::write(to, text)
}

fn output(command: &mut Command) -> Result<String, String> {
    let program = command.get_program().to_string_lossy().into_owned();
    let output = command.output().map_err(|error| format!("{program}: {error}"))?;
    if !output.status.success() {
        return Err(format!("{program} fails with {}:\n{}", output.status, String::from_utf8_lossy(&output.stderr)));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
