//! Checks that every code block of the manual is run by a test, or is listed with the reason why it cannot be.

use std::collections::BTreeSet;
use std::fs;

use shoal_manual::{Block, Page, pages, repository};

use crate::tidy::sources;

/// The functions of `tests/manual/reader.sh` that take a block.
const VERBS: [&str; 6] = ["follow", "save", "shows", "elsewhere", "plan", "exempt"];

/// A guide takes five minutes to read, and shows an example within its first sentences.
const GUIDE_WORDS_MAX: usize = 1000;
const INTRODUCTION_WORDS_MAX: usize = 60;

/// A line of a script that takes a block.
struct Entry<'a> {
    page: String,
    verb: &'static str,
    /// The words with which the block starts.
    start: &'a str,
    rest: &'a str,
}

fn entries<'a>(name: &str, script: &'a str) -> Vec<Entry<'a>> {
    let mut page = match name {
        "readme" => "README.md".to_owned(),
        _ => format!("docs/{name}.md"),
    };

    let mut entries = Vec::new();
    for line in script.lines().filter(|line| !line.starts_with('#')) {
        match line.strip_prefix("page ") {
            Some(name) => page = format!("docs/{name}.md"),
            None => entries.extend(entry(&page, line)),
        }
    }
    entries
}

fn entry<'a>(page: &str, line: &'a str) -> Option<Entry<'a>> {
    VERBS.into_iter().find_map(|verb| {
        let (before, after) = line.split_once(&format!("{verb} '"))?;
        let (start, rest) = after.split_once('\'')?;
        (before.is_empty() || before.ends_with(' ')).then_some(Entry {
            page: page.to_owned(),
            verb,
            start,
            rest: rest.trim(),
        })
    })
}

fn first_line(block: &Block) -> String {
    let first = block.commands().into_iter().next();
    first.unwrap_or_else(|| block.text.lines().next().unwrap_or_default().to_owned())
}

/// Returns the blocks that a script takes, each as its page and its number. `tests` is the source of all end-to-end tests.
fn check_script(name: &str, script: &str, tests: &str) -> BTreeSet<(String, usize)> {
    let mut taken = BTreeSet::new();
    for Entry {
        page,
        verb,
        start,
        rest,
    } in entries(name, script)
    {
        let blocks = Page::read(&page).blocks;
        let number = (0..blocks.len())
            .filter(|number| !taken.contains(&(page.clone(), *number)))
            .find(|number| first_line(&blocks[*number]).starts_with(start))
            .unwrap_or_else(|| panic!("{name}: {page} has no further block '{start}'"));
        taken.insert((page, number));

        match verb {
            "exempt" => assert!(rest.len() > 20, "{name}: '{start}' needs a reason"),
            "elsewhere" => assert!(tests.contains(&format!("fn {rest}(")), "{name}: no {rest}"),
            _ => assert!(
                tests.contains(&format!("follow(\"{name}\")")),
                "no test runs {name}"
            ),
        }
    }
    taken
}

#[test]
fn every_block_of_the_manual_is_run_or_exempt_for_a_reason() {
    let tests: String = sources()
        .into_iter()
        .filter(|source| source.path.starts_with("tests/tests/e2e"))
        .map(|source| source.text)
        .collect();

    let mut taken = BTreeSet::new();
    for file in fs::read_dir(repository().join("tests/manual/pages")).unwrap() {
        let file = file.unwrap();
        let script = fs::read_to_string(file.path()).unwrap();
        taken.extend(check_script(
            &file.file_name().to_string_lossy(),
            &script,
            &tests,
        ));
    }
    assert!(taken.len() > 120, "the scripts were not read");

    for page in pages() {
        for (number, block) in page.blocks.iter().enumerate() {
            assert!(
                taken.contains(&(page.path.clone(), number)),
                "{}: no script has a line for the block '{}'; see tests/manual/reader.sh",
                page.path,
                first_line(block)
            );
        }
    }
}

#[test]
fn a_guide_is_short_and_begins_with_an_example() {
    for file in fs::read_dir(repository().join("docs/guides")).unwrap() {
        let path = file.unwrap().path();
        let text = fs::read_to_string(&path).unwrap();
        let (introduction, _) = text.split_once("```").unwrap_or((&text, ""));

        assert!(
            text.split_whitespace().count() <= GUIDE_WORDS_MAX,
            "{path:?}"
        );
        assert!(
            introduction.split_whitespace().count() <= INTRODUCTION_WORDS_MAX,
            "{path:?}"
        );
    }
}
