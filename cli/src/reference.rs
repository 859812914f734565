//! Generates the manual's command reference from the help texts. For tests only.
//!
//! `SHOAL_SNAPSHOTS=write cargo test -p shoal-cli` rewrites `docs/commands`.

use std::collections::BTreeMap;
use std::fs;

use clap::{Command, CommandFactory};

const DIRECTORY: &str = "docs/commands";
const NOTICE: &str = "<!-- Generated from the help texts by cli/src/reference.rs. -->";

/// Terminal width for which help texts are wrapped.
const HELP_COLUMNS: usize = 100;

fn root() -> Command {
    let mut root = crate::overview::apply(crate::Cli::command());
    root.build();
    root
}

fn visible(command: &Command) -> impl Iterator<Item = &Command> {
    command
        .get_subcommands()
        .filter(|subcommand| !subcommand.is_hide_set())
}

/// Returns a command and all commands below it.
fn tree(command: &Command) -> Vec<&Command> {
    let mut commands = vec![command];
    commands.extend(visible(command).flat_map(tree));
    commands
}

fn name(command: &Command) -> &str {
    command.get_bin_name().unwrap_or(command.get_name())
}

fn help(command: &Command) -> String {
    command
        .clone()
        .term_width(HELP_COLUMNS)
        .render_help()
        .to_string()
}

/// Shows the flags as compactly as `-h` does, but with the explanations of `--help`.
fn section(command: &Command) -> String {
    let mut explained = command.clone();
    if let Some(about) = command.get_long_about() {
        explained = explained.about(about.clone());
    }
    if let Some(notes) = command.get_after_long_help() {
        explained = explained.after_help(notes.clone());
    }
    format!("# {}\n\n```text\n{}```\n", name(command), help(&explained))
}

/// Returns the text of each page, by the name of its file.
fn pages() -> BTreeMap<String, String> {
    let root = root();
    let mut pages = BTreeMap::new();
    for command in visible(&root) {
        let sections = Vec::from_iter(tree(command).into_iter().map(section));
        pages.insert(format!("{}.md", command.get_name()), sections.join("\n#"));
    }

    let links = pages
        .keys()
        .map(|file| format!("[{}]({file})", file.trim_end_matches(".md")));
    let links = Vec::from_iter(links).join(" ·\n");
    pages.insert(
        "README.md".to_owned(),
        format!("# Commands\n\n{links}\n\n#{}", section(&root)),
    );
    pages
}

#[test]
fn every_help_is_known() {
    let pages = pages();
    for (file, text) in &pages {
        shoal_manual::check_generated(
            &format!("{DIRECTORY}/{file}"),
            &format!("{NOTICE}\n\n{text}"),
        );
    }

    for file in fs::read_dir(shoal_manual::repository().join(DIRECTORY)).unwrap() {
        let file = file.unwrap().file_name().display().to_string();
        assert!(pages.contains_key(&file), "no command has {file}");
    }
}

#[test]
fn help_is_imperative_and_without_a_full_stop() {
    for command in tree(&root()) {
        let (name, text) = (name(command), help(command));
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
