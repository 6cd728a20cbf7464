//! A copy of the sources, which contains all deliberate bugs.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use super::bugs::SeededBug;
use super::search::{BugFound, Search};
use super::switches;

pub(crate) struct ScratchCopy {
    root: PathBuf,
    threads: u16,
}

impl ScratchCopy {
    /// Copies the sources, inserts the bugs, and builds the simulator.
    pub(crate) fn build(bugs: &[SeededBug], threads: u16) -> Result<Self, String> {
        let scratch = Self { root: repository().join("target/seeded-bugs"), threads };
        let list = ["ls-files", "-z", "--cached", "--others", "--exclude-standard", "--", ".", ":!docs"];
        let files = output(Command::new("git").args(list).current_dir(repository()))?;
        // A deleted file is still in git's index.
        for file in files.split_terminator('\0').filter(|file| repository().join(file).exists()) {
            let mut contents = fs::read(repository().join(file)).map_err(|error| format!("read {file}: {error}"))?;
            if let Ok(source) = str::from_utf8(&contents) {
                contents = switches::insert(bugs, file, source)?.into_bytes();
            }
            write_if_changed(&scratch.root.join(file), &contents).map_err(|error| format!("copy {file}: {error}"))?;
        }
        output(scratch.cargo("build").arg("--release"))?;
        Ok(scratch)
    }

    /// For a bug that only a test notices, runs that test.
    pub(crate) fn search(&self, bug: &SeededBug, seeds: &Range<u64>) -> Result<Search, String> {
        if let Some(test) = bug.test {
            return self.run_test(bug, test);
        }
        let mut run = Command::new(self.root.join("target/release/raft-sim"));
        run.env(switches::VARIABLE, bug.name);
        run.args(["search", "--seeds", &format!("{}..{}", seeds.start, seeds.end)]);
        run.args(["--threads", &self.threads.to_string()]);
        Search::parse(&output(&mut run)?)
    }

    fn run_test(&self, bug: &SeededBug, name: &'static str) -> Result<Search, String> {
        let mut run = self.cargo("test");
        run.args(["--test", "it", "--", "--exact", name]);
        // The sample of a plain `cargo test` has too few seeds to notice a rare bug.
        run.env("PROPTEST_CASES", "128");
        // The test must pass without the bug.
        if !output(run.env_remove(switches::VARIABLE))?.contains("running 1 test") {
            return Err(format!("the simulator has no test {name}"));
        }
        let with_bug = output(run.env(switches::VARIABLE, bug.name));
        Ok(Search { seeds: 0, finding: with_bug.is_err().then_some(BugFound::Test(name)) })
    }

    /// A command of Cargo for the simulator's package.
    fn cargo(&self, command: &str) -> Command {
        let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
        cargo.current_dir(self.root.join("raft-kv/sim")).env("CARGO_TARGET_DIR", self.root.join("target"));
        cargo.args([command, "--locked", "--quiet"]);
        cargo
    }
}

pub(crate) fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// An unchanged file keeps its date, so that cargo does not compile it again.
fn write_if_changed(path: &Path, contents: &[u8]) -> io::Result<()> {
    if fs::read(path).is_ok_and(|old| old == contents) {
        return Ok(());
    }
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    fs::write(path, contents)
}

fn output(command: &mut Command) -> Result<String, String> {
    let program = command.get_program().to_string_lossy().into_owned();
    let output = command.output().map_err(|error| format!("{program}: {error}"))?;
    if !output.status.success() {
        return Err(format!("{program} fails with {}:\n{}", output.status, String::from_utf8_lossy(&output.stderr)));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
