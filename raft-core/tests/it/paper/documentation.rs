//! The first page of the crate and the introduction lead to code that exists.

use std::path::Path;

#[test]
fn the_first_page_and_the_introduction_name_the_function_of_each_rule_of_figure_2() {
    let page = documentation("lib.rs");
    let introduction = documentation("node/paper.rs");
    let headings = [
        ("AppendEntries", 5),
        ("RequestVote", 2),
        ("All Servers", 2),
        ("Followers", 2),
        ("Candidates", 4),
        ("Leaders", 4),
    ];
    for (heading, rules) in headings {
        for rule in (1..=rules).map(|number| format!("| {heading} {number} |")) {
            let function = quoted(page.split_once(&rule).expect(&rule).1).next().unwrap();
            assert!(quoted(&introduction).any(|name| name == function), "the introduction lacks {function}");
        }
    }
}

#[test]
fn the_first_page_names_a_file_for_each_section_of_the_paper() {
    let page = documentation("lib.rs");
    for section in ["§5.1", "§5.2", "§5.3", "§5.4.1", "§5.4.2", "§5.5", "§5.6", "§6", "§7", "§8"] {
        assert!(page.lines().any(|row| row.contains(section) && row.contains(".rs`")), "{section} has no file");
    }
}

#[test]
fn each_named_file_and_function_exists() {
    let page = documentation("lib.rs");
    for row in page.lines().filter(|line| line.starts_with("//! |")) {
        assert_defined(row, quoted(row));
    }
    assert_defined(&documentation("node/paper.rs"), quoted(&page).chain(["node/log_changes.rs"]));
}

/// The files among `names` exist, and define each function that `text` names.
fn assert_defined<'a>(text: &str, names: impl Iterator<Item = &'a str>) {
    let code: String = names.filter(|name| name.ends_with(".rs")).map(source).collect();
    for function in quoted(text).filter(|name| name.chars().all(|it| it.is_ascii_lowercase() || it == '_')) {
        assert!(code.contains(&format!("fn {function}(")), "{function} is not in the named files");
    }
}

fn source(file: &str) -> String {
    let folder = if file.starts_with("examples/") { ".." } else { "../src" };
    std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(folder).join(file)).expect(file)
}

/// The comment at the top of a file, without its code blocks.
fn documentation(file: &str) -> String {
    let comment: String = source(file).split_inclusive('\n').take_while(|line| line.starts_with("//!")).collect();
    comment.split("```").step_by(2).collect()
}

fn quoted(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}
