//! Comparison of output with files, so that reviews show each change of the output. For tests only.
//!
//! `SHOAL_SNAPSHOTS=write cargo test -p shoal-cli` rewrites the files.

use std::fs;
use std::path::{Path, PathBuf};

use clap::CommandFactory;

/// Name of the environment variable that makes tests rewrite the files.
const VARIABLE: &str = "SHOAL_SNAPSHOTS";
/// Terminal width for which help texts are wrapped.
const HELP_COLUMNS: usize = 100;

/// Compares `text` with the content of a file.
#[track_caller]
pub(crate) fn check(name: &str, text: &str) {
    let path = directory().join(name);
    if std::env::var(VARIABLE).is_ok_and(|value| value == "write") {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, text).unwrap();
    }

    let want = fs::read_to_string(&path).unwrap_or_default();
    assert_eq!(
        text, want,
        "{name} differs: if that is meant, run the test with {VARIABLE}=write"
    );
}

fn directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/snapshots")
}

/// Returns the help of every visible command, with the name of its file.
fn helps() -> Vec<(String, String)> {
    let mut root = crate::overview::apply(crate::Cli::command());
    root.build();

    let mut helps = Vec::new();
    let mut pending = vec![("shoal".to_owned(), root)];
    while let Some((name, command)) = pending.pop() {
        for subcommand in command.get_subcommands() {
            if !subcommand.is_hide_set() {
                pending.push((
                    format!("{name}-{}", subcommand.get_name()),
                    subcommand.clone(),
                ));
            }
        }
        helps.push((
            format!("help/{name}.txt"),
            command.term_width(HELP_COLUMNS).render_help().to_string(),
        ));
    }
    helps
}

#[test]
fn every_help_is_known() {
    let helps = helps();
    for (name, text) in &helps {
        check(name, text);
    }

    for file in fs::read_dir(directory().join("help")).unwrap() {
        let name = format!("help/{}", file.unwrap().file_name().display());
        assert!(
            helps.iter().any(|(known, _)| *known == name),
            "no command has {name}"
        );
    }
}

#[test]
fn help_is_imperative_and_without_a_full_stop() {
    for (name, text) in helps() {
        for line in text.lines().filter(|line| !line.trim().is_empty()) {
            assert!(
                !line.ends_with('.') || line.ends_with("..."),
                "{name}: {line}"
            );
            assert!(
                !line.to_lowercase().contains("not supported"),
                "{name}: {line}"
            );
        }
    }
}
