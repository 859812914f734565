//! Loads every setting that the manual and the packaged `shoald.toml` show, from a file.

use std::ffi::OsString;
use std::fs;

use clap::CommandFactory;
use clap::error::ErrorKind;

use super::file::load;
use super::{Config, ShowConfig};

/// Loads a `shoald.toml`, and fails if the daemon would refuse or skip any of it.
fn assert_loads(origin: &str, text: &str) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("shoald.toml");
    fs::write(&path, text).unwrap();

    let command = Config::command().mut_args(|argument| argument.env(None::<&str>));
    let arguments = vec!["shoald".into(), "--config".into(), OsString::from(path)];
    match load(command, arguments) {
        Ok(loaded) => assert!(loaded.unknown.is_empty(), "{origin}: {:?}", loaded.unknown),
        Err(error) => panic!("{origin}: {error}\n{text}"),
    }
}

fn is_setting(line: &str) -> bool {
    line.split_once(" = ").is_some_and(|(key, _)| {
        !key.is_empty() && key.chars().all(|c| c.is_ascii_lowercase() || c == '-')
    })
}

#[test]
fn every_example_of_the_packaged_file_loads() {
    let text = include_str!("../../../scripts/packaging/shoald.toml");
    assert_loads("as shipped", text);

    let examples: Vec<&str> = text
        .lines()
        .filter_map(|line| line.strip_prefix('#'))
        .filter(|line| !line.is_empty() && !line.starts_with(' '))
        .collect();
    assert!(examples.len() > 30);
    assert_loads("with all examples", &examples.join("\n"));
}

#[test]
fn every_setting_of_the_manual_loads() {
    let mut count = 0;
    for page in shoal_manual::pages() {
        let blocks = page.blocks.iter().filter(|block| block.language == "toml");
        let spans = page.spans.iter().filter(|span| is_setting(span));
        for text in blocks.map(|block| &block.text).chain(spans) {
            assert_loads(&page.path, text);
            count += 1;
        }
    }
    assert!(count >= 3, "only {count} examples were found");
}

#[test]
fn every_command_line_of_the_manual_is_accepted() {
    let invocations = shoal_manual::invocations("shoald");
    assert!(invocations.len() > 10, "the manual was not read");

    for invocation in invocations {
        // A loop's variable stands for the number of a node.
        let words: Vec<String> = invocation
            .words
            .iter()
            .map(|word| word.replace("$i", "1").replace("$PWD", "/"))
            .collect();
        let parsed = match words.get(1).map(String::as_str) {
            Some(ShowConfig::SUBCOMMAND) => ShowConfig::command().try_get_matches_from(&words[1..]),
            Some("watchdog" | "end-containers" | "check-host") => continue, // they take no flags of their own
            Some(_) | None => Config::command().try_get_matches_from(&words),
        };

        if let Err(error) = parsed {
            let shows_text = matches!(
                error.kind(),
                ErrorKind::DisplayHelp | ErrorKind::DisplayVersion
            );
            assert!(
                shows_text,
                "{}: {}\n{error}",
                invocation.page,
                words.join(" ")
            );
        }
    }
}
