//! References in the documentation lead to tests and files that exist.

use std::path::Path;

#[test]
fn the_program_in_the_readme_is_an_example() {
    let readme = include_str!("../../../README.md");
    let program = readme.split("```rust\n").nth(1).and_then(|rest| rest.split("```").next()).unwrap();
    assert!(include_str!("../../counter.rs").ends_with(program));
}

#[test]
fn the_lists_of_faults_mistakes_and_claims_name_tests_that_exist() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let tables = [
        section(include_str!("../../../README.md"), "Guarantees"),
        include_str!("../../../docs/FAULTS.md"),
        section(include_str!("../../../docs/GUIDE.md"), "Mistakes"),
        section(include_str!("../../../docs/TESTING.md"), "The claims of the README"),
    ];
    let mut sources = String::new();
    for folder in ["raft-core", "raft-kv", "raft-net-tcp", "examples"] {
        gather(&root.join(folder), &mut sources);
    }
    let rows = tables.into_iter().flat_map(str::lines).filter_map(|line| line.strip_suffix("` |")?.rsplit_once('`'));
    let names: Vec<&str> = rows.map(|(_, name)| name).collect();
    for name in &names {
        let script = root.join("raft-core/tests/scripts").join(format!("{name}.script"));
        assert!(sources.contains(&format!("fn {name}(")) || script.exists(), "there is no test {name}");
    }
    assert!(names.len() >= 60, "{} tests", names.len());
}

fn section<'a>(page: &'a str, title: &str) -> &'a str {
    page.split("\n## ").find(|section| section.starts_with(title)).unwrap()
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
