//! The commands `shoal stack …`. A stack consists of the objects that have its name in the label [`NAMESPACE_LABEL`],
//! so Docker's client and this one find the same objects.

mod anonymous_volumes;
mod apply;
mod binds;
mod build;
mod cluster;
mod config;
mod copier;
mod deploy;
mod discovery;
mod failure;
mod files;
mod git;
mod history;
mod history_record;
mod images;
mod lock;
mod logs;
mod ls;
mod migrate_data;
mod migrations;
mod narrator;
mod outcome;
mod plan;
mod project;
mod ps;
mod refusal;
mod release;
mod releases;
mod remarks;
mod renames;
mod revisions;
mod rm;
mod rollback;
mod rollback_record;
mod selection;
mod services;
mod signals;
#[cfg(test)]
mod testing;
mod unchanged_files;
mod watch;

use std::collections::BTreeMap;

use clap::Subcommand;
use sha2::{Digest, Sha256};
use shoal_compose::NAMESPACE_LABEL;
use shoal_protocol::object::NAME_CHARS_MAX;

use crate::client::Client;
use crate::error::CliError;
use crate::filter::Filter;

/// The subcommands of `shoal stack`.
#[derive(Debug, Subcommand)]
pub(crate) enum StackCommand {
    /// Outputs the final config file, after doing merges and interpolations
    Config(config::ConfigArgs),
    /// Deploy a new stack or update an existing stack
    #[command(visible_alias = "up")]
    Deploy(deploy::DeployArgs),
    /// Show the deployment history of a stack
    History(history::HistoryArgs),
    /// Fetch the logs of the services in the stack
    Logs(logs::LogsArgs),
    /// List stacks
    #[command(visible_alias = "list")]
    Ls(ls::LsArgs),
    /// List the tasks in the stack
    Ps(ps::PsArgs),
    /// Remove one or more stacks
    #[command(visible_aliases = ["remove", "down"])]
    Rm(rm::RmArgs),
    /// Revert the last deployment of a stack, or return to a revision
    Rollback(rollback::RollbackArgs),
    /// List the services in the stack
    Services(services::ServicesArgs),
    /// Follow the running release of a stack, or show the result of the last one
    Watch(watch::WatchArgs),
}

impl StackCommand {
    /// Executes the command.
    pub(crate) async fn run(self, client: &Client) -> Result<(), CliError> {
        match self {
            Self::Config(args) => config::run(&args),
            Self::Deploy(args) => deploy::run(client, args).await,
            Self::History(args) => history::run(client, args).await,
            Self::Logs(args) => logs::run(client, args).await,
            Self::Ls(args) => ls::run(client, args).await,
            Self::Ps(args) => ps::run(client, args).await,
            Self::Rm(args) => rm::run(client, args).await,
            Self::Rollback(args) => rollback::run(client, args).await,
            Self::Services(args) => services::run(client, args).await,
            Self::Watch(args) => watch::run(client, args).await,
        }
    }
}

/// Parses the name of a stack.
fn stack_name(text: &str) -> Result<String, String> {
    let is_blank = text
        .chars()
        .all(|char| char.is_whitespace() || "'\"".contains(char));
    if is_blank {
        Err(format!("invalid stack name: {text:?}"))
    } else {
        Ok(text.to_owned())
    }
}

/// Returns the filter for the objects of a stack.
fn of_stack(name: &str) -> Filter {
    Filter::new("label", &format!("{NAMESPACE_LABEL}={name}"))
}

/// Returns true for the labels of an object that belongs to a stack.
fn belongs(labels: &BTreeMap<String, String>, name: &str) -> bool {
    labels
        .get(NAMESPACE_LABEL)
        .is_some_and(|stack| stack == name)
}

/// Appends a suffix to the name of a secret or config. A name that would be too long is shortened, and kept unique by
/// its hash.
fn suffixed_name(name: &str, suffix: &str) -> String {
    if name.len() + suffix.len() <= NAME_CHARS_MAX {
        return format!("{name}{suffix}");
    }

    let end = format!("-{}{suffix}", short_hash(name));
    name.chars()
        .take(NAME_CHARS_MAX - end.len())
        .chain(end.chars())
        .collect()
}

/// Returns who runs this command, beginning with the name of the ssh key if the daemon knows one.
async fn author(client: &Client) -> String {
    let session: serde_json::Value = client.get("/shoal/session").await.unwrap_or_default();
    match session["Name"].as_str() {
        Some("") | None => local_user(),
        Some(key) => format!("{key} ({})", local_user()),
    }
}

/// Returns who runs this command, as reported by the client. In a CI pipeline, that is the person who started it.
fn local_user() -> String {
    let user = ["GITHUB_ACTOR", "GITLAB_USER_LOGIN", "SUDO_USER", "USER"]
        .into_iter()
        .find_map(|name| std::env::var(name).ok().filter(|user| !user.is_empty()))
        .unwrap_or_else(|| format!("uid {}", rustix::process::getuid().as_raw()));
    format!(
        "{user} on {}",
        rustix::system::uname().nodename().to_string_lossy()
    )
}

fn short_hash(text: &str) -> String {
    hex::encode(&Sha256::digest(text)[..4])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stack_has_a_name() {
        for text in ["", " ", "''", "\"\t\""] {
            assert!(stack_name(text).is_err(), "{text:?}");
        }
        assert_eq!(stack_name("web").as_deref(), Ok("web"));
    }
}
