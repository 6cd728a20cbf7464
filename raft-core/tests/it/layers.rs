//! No folder of the core, the runtime or the network crate uses a higher one, and no part of a replica uses another.

use std::fs;
use std::path::{Path, PathBuf};

#[test]
fn the_core_has_layers() {
    // The macro in `mark` also expands in other crates, so it takes the path through `internals`.
    check(
        "../src",
        &["marks", "types", "traits", "node", "replica", "intake", "recovery", "host", "message", "internals", "mark"],
    );
}

#[test]
fn a_part_of_the_replica_uses_no_other_part_and_only_the_router_uses_all() {
    let router = ["inputs", "messages", "outputs", "settle", "start", "tasks", "views"];
    let shared = ["chunks", "decoding", "effects", "founding", "permit", "pipelining", "request", "supervision"];
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../src/replica");
    for entry in fs::read_dir(&folder).unwrap() {
        let root = entry.unwrap().path();
        let part = root.file_stem().unwrap().to_str().unwrap();
        if root.is_dir() || router.contains(&part) {
            continue;
        }
        for file in module_files(&root) {
            let depth = file.strip_prefix(&folder).unwrap().components().count();
            for used in modules_of_replica(&code(&file), depth) {
                assert!(used == part || shared.contains(&used.as_str()), "{} uses replica::{used}", file.display());
            }
        }
    }
}

#[test]
fn the_check_of_the_parts_finds_each_kind_of_path() {
    let code = "use crate::replica::writes::Writes; super::reads::READS_MAX; use super::super::{Replica, stop};";
    assert_eq!(modules_of_replica(code, 1), ["writes", "reads", "super"]);
    assert_eq!(modules_of_replica(code, 2), ["writes", ""]);
    assert_eq!(modules_of_replica("#[cfg(test)] mod tests { use super::*; }", 1), [""; 0]);
}

/// The names that follow a path to `replica`, in a file that is `depth` modules below it. A list in braces has the
/// empty name.
fn modules_of_replica(code: &str, depth: usize) -> Vec<String> {
    let (source, tests) = code.split_once("#[cfg(test)]").unwrap_or((code, ""));
    let paths = [(source, "crate::replica::".into()), (tests, "crate::replica::".into())];
    let relative = [(source, "super::".repeat(depth)), (tests, "super::".repeat(depth + 1))];
    let mut names = Vec::new();
    for (text, path) in paths.into_iter().chain::<[(_, String); 2]>(relative) {
        for (offset, _) in text.match_indices(&path).filter(|(offset, _)| !text[..*offset].ends_with("::")) {
            let rest = &text[offset + path.len()..];
            names.push(rest.chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect());
        }
    }
    names
}

#[test]
fn the_runtime_has_layers() {
    let lower = ["system", "error", "executor", "options", "policy", "threads", "storage", "transport", "backup"];
    let higher = ["inbox", "group", "event_loop", "handle", "test_cluster", "test_inbox", "internals"];
    check("../runtime/src", &[&lower[..], &higher].concat());
}

#[test]
fn the_network_crate_has_layers() {
    let lower = ["system", "identity", "link", "error", "time", "buffer_budget", "address", "tls", "streams"];
    let higher = ["wire", "client", "server", "files", "options", "monitor", "internals"];
    check("../../raft-net-tcp/src", &[&lower[..], &higher].concat());
}

#[test]
fn the_policies_of_the_runtime_use_no_thread_lock_or_clock() {
    let files = module_files(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../runtime/src/policy.rs"));
    for file in files.into_iter().filter(|file| !file.ends_with("tests.rs")) {
        let code = code(&file);
        let without_tests = code.split("#[cfg(test)]").next().unwrap();
        for word in ["thread", "sync::", "tokio", "::now(", ".elapsed("] {
            assert!(!without_tests.contains(word), "{} uses {word}", file.display());
        }
    }
}

#[test]
fn the_simulator_sends_every_kind_of_input() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let world: String = module_files(&root.join("../sim/src/world.rs")).iter().map(|file| code(file)).collect();
    let paths: Vec<&str> = world.split(|c: char| !c.is_alphanumeric() && c != ':').collect();
    for (file, name) in [("inputs.rs", "Input"), ("stop.rs", "StopKind"), ("tasks.rs", "Task")] {
        let source = code(&root.join("../src/replica").join(file));
        let lines = source.split_once(&format!("pub enum {name}")).unwrap().1.lines().skip(1);
        let variants: Vec<&str> = lines.take_while(|line| *line != "}").map(str::trim).collect();
        assert!(variants.len() >= 3, "{file}: {variants:?}");
        for variant in variants {
            let path = format!("{name}::{}", variant.split(['(', ',']).next().unwrap());
            assert!(paths.contains(&path.as_str()), "the simulator's world has no {path}");
        }
    }
}

/// Checks that `layers` names each module in this folder, from the lowest to the highest. A path through the crate's root or a
/// public module would hide the layer, so it fails too.
fn check(folder: &str, layers: &[&str]) {
    let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join(folder);
    for entry in fs::read_dir(&sources).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        assert!(name == "lib.rs" || layers.contains(&name.trim_end_matches(".rs")), "{name} is in no layer");
    }
    for (level, layer) in layers.iter().enumerate() {
        for file in module_files(&sources.join(layer).with_extension("rs")) {
            for path in code(&file).lines().flat_map(|line| line.split("crate::").skip(1)) {
                let is_allowed = layers[..=level].iter().any(|lower| path.starts_with(lower));
                assert!(is_allowed, "{} uses crate::{path}", file.display());
            }
        }
    }
}

/// The text of a file without its comments.
fn code(file: &Path) -> String {
    fs::read_to_string(file)
        .unwrap()
        .split_inclusive('\n')
        .filter(|line| !line.trim_start().starts_with("//"))
        .collect()
}

/// The file of a module, and those of all its submodules.
fn module_files(file: &Path) -> Vec<PathBuf> {
    let children = fs::read_dir(file.with_extension("")).into_iter().flatten().map(|entry| entry.unwrap().path());
    children.filter(|path| path.is_file()).flat_map(|path| module_files(&path)).chain([file.into()]).collect()
}
