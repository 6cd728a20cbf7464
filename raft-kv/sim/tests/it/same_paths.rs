//! The simulator drives a `Replica` through the same methods as the runtime.

use std::fs;
use std::path::Path;

#[test]
fn each_method_that_the_runtime_calls_to_change_a_replica_is_simulated() {
    let replica = code("src/replica");
    let runtime = code("runtime/src");
    let simulator = code("sim/src/world");
    let methods = replica.split("\n}").filter(|item| item.contains("> Replica<S, T, M> {")).flat_map(changing_methods);
    let is_called =
        |name: &String| runtime.contains(&format!(".{name}(")) || runtime.contains(&format!("Replica::{name}"));
    let mut called: Vec<String> = methods.filter(is_called).collect();
    assert!(called.len() >= 20, "this test no longer finds the methods: {called:?}");
    called.retain(|name| !simulator.contains(&format!("replica.{name}(")));
    // With this one, the runtime closes and inspects the storage. It does not change the replica.
    called.retain(|name| name != "storage_mut");
    assert!(called.is_empty(), "the simulator does not call these methods of `Replica`: {called:?}");
}

/// The names of the public methods that take `&mut self` or `self`.
fn changing_methods(item: &str) -> Vec<String> {
    let item = item.replace("pub const fn ", "pub fn ");
    let signatures = item.split("pub fn ").skip(1).filter_map(|method| method.split_once('('));
    let changes =
        |arguments: &str| ["&mut self", "mut self", "self"].iter().any(|it| arguments.trim_start().starts_with(it));
    let names = signatures.filter(|(_, arguments)| changes(arguments)).filter_map(|(name, _)| name.split('<').next());
    names.map(String::from).collect()
}

/// The source of a module in the folder `raft-core`, with its submodules and without comments.
fn code(module: &str) -> String {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../raft-core").join(module);
    let mut paths = vec![folder.with_extension("rs"), folder];
    let mut text = String::new();
    while let Some(path) = paths.pop() {
        paths.extend(fs::read_dir(&path).into_iter().flatten().flatten().map(|entry| entry.path()));
        text.extend(fs::read_to_string(path));
    }
    text.split_inclusive('\n').filter(|line| !line.trim_start().starts_with("//")).collect()
}
