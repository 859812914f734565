//! Checks that every code block of the manual is run by a test, or is listed with the reason why it cannot be.

use std::collections::BTreeMap;
use std::fs;

use shoal_manual::{Block, Page, pages, repository};

use crate::tidy::sources;

/// The functions of `tests/manual/reader.sh` that take a block, each with what it does to it.
const VERBS: [(&str, &str); 6] = [
    ("follow", "executed"),
    ("save", "executed"),
    ("shows", "executed"),
    ("elsewhere", "executed"),
    ("plan", "planned"),
    ("exempt", "exempt"),
];

/// A line of a script that takes a block.
struct Entry<'a> {
    verb: &'static str,
    treatment: &'static str,
    /// The words with which the block starts.
    start: &'a str,
    rest: &'a str,
}

fn entries(script: &str) -> Vec<Entry<'_>> {
    let lines = script.lines().filter(|line| !line.starts_with('#'));
    lines.filter_map(entry).collect()
}

fn entry(line: &str) -> Option<Entry<'_>> {
    VERBS.into_iter().find_map(|(verb, treatment)| {
        let (before, after) = line.split_once(&format!("{verb} '"))?;
        let (start, rest) = after.split_once('\'')?;
        (before.is_empty() || before.ends_with(' ')).then_some(Entry {
            verb,
            treatment,
            start,
            rest: rest.trim(),
        })
    })
}

/// Returns the name of a page's script in `tests/manual/pages`.
fn script_name(page: &Page) -> String {
    page.path
        .trim_start_matches("docs/")
        .trim_end_matches(".md")
        .to_lowercase()
}

fn first_line(block: &Block) -> String {
    let first = block.commands().into_iter().next();
    first.unwrap_or_else(|| block.text.lines().next().unwrap_or_default().to_owned())
}

#[test]
fn every_block_of_the_manual_is_run_or_exempt_for_a_reason() {
    let sources = sources();
    let is_in_a_test = |text: &str| {
        let mut tests = sources
            .iter()
            .filter(|source| source.path.starts_with("tests/tests/e2e"));
        tests.any(|source| source.text.contains(text))
    };

    let mut counts = BTreeMap::<_, usize>::new();
    for page in pages().iter().filter(|page| !page.blocks.is_empty()) {
        let name = script_name(page);
        let path = format!("tests/manual/pages/{name}");
        let script = fs::read_to_string(repository().join(&path)).unwrap_or_default();
        let mut entries = entries(&script).into_iter();

        for block in &page.blocks {
            let line = first_line(block);
            let Some(entry) = entries.next().filter(|entry| line.starts_with(entry.start)) else {
                panic!(
                    "{}: {path} has no line for the block '{line}'; see tests/manual/reader.sh",
                    page.path
                );
            };
            match entry.verb {
                "exempt" => assert!(entry.rest.len() > 20, "{path}: '{line}' needs a reason"),
                "elsewhere" => assert!(
                    is_in_a_test(&format!("fn {}(", entry.rest)),
                    "{path}: no {}",
                    entry.rest
                ),
                _ => assert!(
                    is_in_a_test(&format!("follow(\"{name}\")")),
                    "no test runs {path}"
                ),
            }
            *counts.entry(entry.treatment).or_default() += 1;
        }
        assert!(
            entries.next().is_none(),
            "{path} names more blocks than its page has"
        );
    }

    println!("blocks of the manual: {counts:?}");
    assert!(counts["executed"] > 100);
}
