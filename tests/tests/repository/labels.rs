//! Checks that docs/labels.md and the sources agree with the table of shoal's labels.

use std::fs;

use shoal_protocol::labels::table::ALL;
use shoal_protocol::labels::{self, Label, ValueType};
use shoal_tests::lab::repository;

fn row(label: &Label) -> String {
    let Label {
        name,
        place,
        value,
        meaning,
        ..
    } = label;
    if *value == ValueType::Internal {
        return format!("| `{name}` | {place} | {meaning} |");
    }
    let flag = label.flag.map(|flag| format!(", `{flag}`"));
    format!(
        "| `{name}`{} | {place} | {value} | {meaning} |",
        flag.unwrap_or_default()
    )
}

#[test]
fn the_page_shows_the_table() {
    let page = fs::read_to_string(repository().join("docs/labels.md")).unwrap();
    let shown: Vec<&str> = page
        .lines()
        .filter(|line| line.starts_with("| `"))
        .collect();
    let want: Vec<String> = ALL.iter().map(row).collect();
    assert!(
        shown == want,
        "docs/labels.md must have these rows:\n{}",
        want.join("\n")
    );
}

#[test]
fn each_label_that_a_constant_names_has_a_row() {
    let mut found = 0;
    // These name the labels that only earlier versions have written.
    let former = ["state/stacks/migration.rs", "stack/previous.rs"];
    for source in crate::tidy::sources() {
        if former.iter().any(|file| source.path.ends_with(file)) {
            continue;
        }

        for line in source.text.lines() {
            let name = line
                .split_once(": &str = \"shoal.")
                .and_then(|(_, rest)| rest.strip_suffix("\";"));
            // A name that ends with a dot is the start of several labels.
            if let Some(name) = name.filter(|name| !name.is_empty() && !name.ends_with('.')) {
                let name = format!("shoal.{name}");
                let path = source.path.display();
                assert!(labels::find(&name).is_some(), "{path}: {name} has no row");
                found += 1;
            }
        }
    }
    assert!(found > 10, "the constants were not found");
}
