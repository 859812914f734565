//! Generates the manual's page of settings from the daemon's flags. For tests only.
//!
//! `SHOAL_SNAPSHOTS=write cargo test -p shoal-node reference` rewrites it.

use clap::{Arg, CommandFactory};

use super::Config;

const HEAD: &str = "\
<!-- Generated from the daemon's flags by node/src/config/reference.rs. -->

# Settings of the daemon

Each setting is a key of `/etc/shoal/shoald.toml`, and a flag of `shoald`. Flags override variables, which override the
file. See [its examples](../scripts/packaging/shoald.toml), and [how to apply a change](install.md#configure-the-daemon).

| setting, variable | value | default | meaning |
| --- | --- | --- | --- |
";

/// The flags that are not keys of the file.
const ONLY_FLAGS: [&str; 4] = ["config", "help", "validate", "version"];

fn row(flag: &Arg) -> Option<String> {
    let key = flag.get_long().filter(|key| !ONLY_FLAGS.contains(key))?;
    let variable = flag
        .get_env()
        .map(|name| format!(", `{}`", name.display()))
        .unwrap_or_default();
    let defaults = flag
        .get_default_values()
        .iter()
        .map(|value| format!("`{}`", value.display()));

    Some(format!(
        "| `{key}`{variable} | {} | {} | {} |\n",
        values(flag).join(", "),
        Vec::from_iter(defaults).join(", "),
        flag.get_help()?.to_string().replace('|', "\\|")
    ))
}

/// Returns the choices of a flag, or else the placeholder for its value.
fn values(flag: &Arg) -> Vec<String> {
    let mut choices = flag.get_possible_values();
    choices.retain(|choice| !choice.is_hide_set());
    if choices.is_empty() {
        let names = flag.get_value_names().unwrap_or_default();
        return names.iter().map(|name| name.replace('|', ", ")).collect();
    }
    choices
        .iter()
        .map(|choice| choice.get_name().to_owned())
        .collect()
}

#[test]
fn the_manual_lists_every_setting() {
    let command = Config::command();
    let flags = command.get_arguments().filter(|flag| !flag.is_hide_set());
    let mut rows = Vec::from_iter(flags.filter_map(row));
    rows.sort();
    shoal_manual::check_generated("docs/settings.md", &format!("{HEAD}{}", rows.concat()));
}
