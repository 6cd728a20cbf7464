//! References in the documentation lead to tests and files that exist.

use std::collections::HashSet;
use std::path::Path;

#[test]
fn the_program_in_the_readme_is_an_example() {
    let readme = include_str!("../../../README.md");
    let program = readme.split("```rust\n").nth(1).and_then(|rest| rest.split("```").next()).unwrap();
    assert!(include_str!("../../counter.rs").ends_with(program));
}

#[test]
fn the_lists_of_faults_and_claims_name_tests_that_exist() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let mut sources = String::new();
    for folder in ["raft-core", "raft-kv", "raft-net-tcp", "examples"] {
        gather(&root.join(folder), &mut sources);
    }
    // Searching the sources once per name would be slow in a debug build.
    let functions: HashSet<&str> = sources.split("fn ").filter_map(|rest| rest.split('(').next()).collect();

    // The minimums catch a table that is no longer recognized, for example because its last column was renamed.
    let pages = [("README.md", 5), ("raft-core/tests/faults.md", 350), ("examples/tests/readme/claims.md", 15)];
    for (page, names_min) in pages {
        let text = std::fs::read_to_string(root.join(page)).unwrap();
        let names = test_names(&text);
        assert!(names.len() >= names_min, "{page} names only {} tests", names.len());
        for name in names {
            let script = root.join("raft-core/tests/scripts").join(format!("{name}.script"));
            assert!(functions.contains(name) || script.exists(), "{page} names the test {name}, which doesn't exist");
        }
    }
}

/// Returns every name in backticks in the last column of each table whose last column has the heading "test".
fn test_names(page: &str) -> Vec<&str> {
    let mut names = Vec::new();
    let mut is_in_table = false;
    for line in page.lines() {
        match line.strip_suffix('|').and_then(|row| row.rsplit_once('|')) {
            Some((_, last_cell)) if is_in_table => names.extend(last_cell.split('`').skip(1).step_by(2)),
            Some((_, heading)) => is_in_table = heading.trim() == "test",
            None => is_in_table = false,
        }
    }
    names
}

fn gather(folder: &Path, sources: &mut String) {
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            gather(&path, sources);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            sources.push_str(&std::fs::read_to_string(path).unwrap());
        }
    }
}
