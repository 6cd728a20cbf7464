//! The scenes of `docs/lesson.html`, which are the scripts `lesson_*`, and the functions that the page quotes.

use serde::Serialize;

use crate::is_command;
use crate::play::Goal;

#[derive(Serialize)]
pub struct Scene {
    /// The name of its script.
    pub name: &'static str,
    pub title: &'static str,
    pub steps: Vec<SceneStep>,
}

#[derive(Serialize)]
pub struct SceneStep {
    /// The commands from the beginning of the cluster up to this step, one per line.
    pub commands: String,
    pub text: String,
    /// A file below `raft-core/src/node`, and a function in it.
    pub code: &'static str,
}

pub fn scenes() -> Vec<Scene> {
    SCRIPTS.iter().map(|(name, script)| parse_scene(name, script)).collect()
}

/// Returns the goal of a scene that is a challenge.
pub fn goal(scene: &str) -> Option<Goal> {
    match scene {
        "lesson_13_two_leaders" => Some(Goal::TwoLeaders),
        "lesson_14_split_the_vote" => Some(Goal::SplitVote),
        "lesson_15_lose_an_entry" => Some(Goal::LostEntry),
        _ => None,
    }
}

/// Returns the text of a method with its doc comment. This relies on the indentation that `rustfmt` produces.
pub fn source(code: &str) -> Option<String> {
    let (file, function) = code.split_once(".rs ")?;
    let (_, text) = SOURCES.iter().find(|(name, _)| *name == file)?;
    let lines: Vec<&str> = text.lines().collect();
    let signature = lines.iter().position(|line| line.contains(&format!("fn {function}(")))?;
    let comment_lines = lines[..signature].iter().rev().take_while(|line| line.starts_with("    ///")).count();
    let end = signature + lines[signature..].iter().position(|line| *line == "    }")?;
    let method = lines[signature - comment_lines..=end].iter().map(|line| line.strip_prefix("    ").unwrap_or(line));
    Some(method.collect::<Vec<_>>().join("\n"))
}

/// Divides a script into steps. Each ends with a line with `@`.
fn parse_scene(name: &'static str, script: &'static str) -> Scene {
    let title = script.lines().next().and_then(|line| line.strip_prefix("# ")).expect("the first line is the title");
    let mut commands = Vec::new();
    let mut text = Vec::new();
    let mut steps = Vec::new();
    for line in script.lines() {
        if line.starts_with("nodes ") {
            commands.clear();
        }
        if is_command(line) {
            commands.push(line);
        } else if let Some(words) = line.strip_prefix("> ") {
            text.push(words);
        } else if let Some(code) = line.strip_prefix("@ ") {
            steps.push(SceneStep { commands: commands.join("\n"), text: text.join(" "), code });
            text.clear();
        }
    }
    assert!(text.is_empty(), "{name}: the last step has no line with @");
    Scene { name, title, steps }
}

/// Pairs the names of files with their texts.
macro_rules! files {
    ($folder:literal, $extension:literal: $($name:literal)*) => {
        &[$(($name, include_str!(concat!($folder, $name, $extension)))),*]
    };
}

/// A shared link contains the position of its scene, so a new scene goes at the end.
const SCRIPTS: &[(&str, &str)] = files! {
    "../../tests/scripts/", ".script":
    "lesson_01_why"
    "lesson_02_election"
    "lesson_03_split_vote"
    "lesson_04_write"
    "lesson_05_cut_off_leader"
    "lesson_06_pre_vote"
    "lesson_07_figure_7"
    "lesson_08_figure_8_replaced"
    "lesson_09_figure_8_committed"
    "lesson_10_members"
    "lesson_11_three_servers"
    "lesson_12_five_servers"
    "lesson_13_two_leaders"
    "lesson_14_split_the_vote"
    "lesson_15_lose_an_entry"
    "lesson_16_get"
};

const SOURCES: &[(&str, &str)] = files! {
    "../../src/node/", ".rs":
    "paper/election" "paper/heartbeat" "paper/membership" "paper/replication" "paper/term" "roles" "settle"
    "paper/read_index" "dissertation/follower_read"
};
