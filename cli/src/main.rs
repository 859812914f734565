//! `shoal`, the command line of a cluster: a client of the daemon's HTTP API, with one module per command.
//!
//! Data goes to standard output, everything else to standard error. Exit status: 0 for success, 1 for a failure, 2 for
//! an invalid command line; `exec` and `run` exit with the status of the remote process.

mod attach;
mod client;
mod commands;
mod compose;
mod context;
mod error;
mod filter;
mod flags;
mod hint;
mod inspect;
mod lines;
#[cfg(test)]
mod manual_examples;
mod multiplex;
mod output;
mod overview;
mod progress;
mod prompt;
#[cfg(test)]
mod reference;
mod registry;
mod session;
mod short_names;
#[cfg(test)]
mod snapshot;
mod table;
mod terminal;
mod time;
mod top;
mod usage;
mod wrap;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{CommandFactory, FromArgMatches, Parser};

use crate::client::{Client, Target, TargetArgs};
use crate::commands::Command;
use crate::context::ContextStore;
use crate::error::CliError;

/// Deploy Compose files to a cluster of your own machines, and keep them running
#[derive(Debug, Parser)]
// As in Docker's client, the last of several values wins.
#[command(
    name = "shoal",
    version,
    disable_help_subcommand = true,
    args_override_self = true
)]
struct Cli {
    #[command(flatten)]
    target: TargetArgs,
    #[command(subcommand)]
    command: Command,
}

fn main() -> ExitCode {
    let words: Vec<OsString> = std::env::args_os().collect();
    let cli = parse(&words).unwrap_or_else(|error| explain(error, &words).exit());
    match run(cli) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let text = table::printable(&error.to_string());
            if !text.is_empty() {
                eprintln!("{text}");
            }
            ExitCode::from(error.exit_status())
        }
    }
}

fn parse(words: &[OsString]) -> Result<Cli, clap::Error> {
    let mut command = overview::apply(Cli::command());
    let mut matches = command.try_get_matches_from_mut(words)?;
    Cli::from_arg_matches_mut(&mut matches).map_err(|error| error.format(&mut command))
}

/// Improves clap's suggestions. For an unknown flag, refers to the list of Docker's flags instead of advising to pass
/// it as a value. For a command of Docker's client, says what to type instead of suggesting a similar name.
fn explain(mut error: clap::Error, words: &[OsString]) -> clap::Error {
    if let Some(ContextValue::String(typed)) = error.get(ContextKind::InvalidSubcommand)
        && let Some(advice) = hint::instead_of(parent_of(typed, words), typed)
    {
        error.remove(ContextKind::SuggestedSubcommand);
        error.insert(
            ContextKind::Suggested,
            ContextValue::StyledStrs(vec![advice.into()]),
        );
    }

    if error.kind() != ErrorKind::UnknownArgument {
        return error;
    }

    error.remove(ContextKind::Suggested);
    if error.get(ContextKind::SuggestedArg).is_none() {
        let advice =
            "flags of docker that shoal does not support yet are listed in docs/compatibility.md";
        error.insert(
            ContextKind::Suggested,
            ContextValue::StyledStrs(vec![advice.into()]),
        );
    }
    error
}

/// Returns the command before a word of the command line; empty if there is none.
fn parent_of<'a>(typed: &str, words: &'a [OsString]) -> &'a str {
    let root = Cli::command();
    words
        .iter()
        .filter_map(|word| word.to_str())
        .take_while(|word| *word != typed)
        .find(|word| root.find_subcommand(word).is_some())
        .unwrap_or_default()
}

fn run(cli: Cli) -> Result<(), CliError> {
    let target = cli
        .target
        .target(|name| std::env::var(name).ok(), current_context)?;
    if matches!(target, Target::Context(_)) && cli.command.needs_named_node() {
        return Err(CliError::Misused(format!(
            "this command changes one node, and {target} may connect to any manager; \
             name the node with -H ssh://USER@HOST, or this machine with --context default"
        )));
    }

    let client = Client::new(target);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| CliError::Failed(format!("failed to start: {error}")))?;
    let result = runtime.block_on(run_with_hint(cli.command, &client));

    // Reading standard input blocks a thread that cannot be interrupted. The process must not wait for it.
    runtime.shutdown_background();
    result.map_err(hint::add_remedy)
}

/// Returns the name of the current context; `None` if there is none, or no context store.
fn current_context() -> Result<Option<String>, CliError> {
    match ContextStore::locate() {
        Ok(store) => store.current(),
        Err(_) => Ok(None),
    }
}

/// Runs a command. If it fails on a misspelled name, adds a suggestion to the error.
async fn run_with_hint(command: Command, client: &Client) -> Result<(), CliError> {
    let is_read_only = command.is_read_only();
    let is_listing = command.is_listing();
    let Err(error) = command.run(client).await else {
        if is_listing && client.has_read_without_quorum() {
            eprintln!(
                "This list may be stale, as the node that sent it has no quorum; see 'shoal status'"
            );
        }
        return Ok(());
    };

    // Commands that change something get no suggestions, because a user might follow one and change the wrong object.
    if is_read_only && let Some(hint) = hint::find(client, &error).await {
        return Err(error.with(&hint));
    }
    Err(error)
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, Parser};

    #[test]
    fn the_command_line_is_consistent() {
        super::Cli::command().debug_assert();
    }

    #[test]
    fn commands_of_dockers_client_are_answered_with_what_to_type() {
        for (line, want, unwanted) in [
            ("shoal build .", "use 'shoal stack deploy'", "similar"),
            (
                "shoal -H unix:///s compose up",
                "use 'shoal stack deploy",
                "'completion'",
            ),
            ("shoal deploy", "use 'shoal stack deploy'", "similar"),
            ("shoal up -d", "use 'shoal stack deploy'", "similar"),
            ("shoal down", "use 'shoal stack rm NAME'", "similar"),
            ("shoal compose logs", "'shoal stack logs'", "similar"),
            ("shoal service exec web sh", "use 'shoal exec'", "similar"),
            ("shoal scale web=2", "use 'shoal service scale'", "'secret'"),
            ("shoal system df", "'shoal volume ls'", "similar"),
            (
                "shoal node build",
                "unrecognized subcommand 'build'",
                "builder",
            ),
        ] {
            let words: Vec<_> = line.split(' ').map(Into::into).collect();
            let text =
                super::explain(super::Cli::try_parse_from(&words).unwrap_err(), &words).to_string();
            assert!(text.contains(want) && !text.contains(unwanted), "{text}");
        }
    }

    #[test]
    fn unknown_flags_are_answered_with_what_helps() {
        for (flag, want) in [
            ("--credential-spec", "are listed in docs/compatibility.md"),
            ("--replica", "a similar argument exists: '--replicas'"),
        ] {
            let error =
                super::Cli::try_parse_from(["shoal", "service", "create", flag, "x", "image"])
                    .unwrap_err();
            let text = super::explain(error, &[]).to_string();
            assert!(
                text.contains(&format!("unexpected argument '{flag}' found"))
                    && text.contains(want),
                "{text}"
            );
            assert!(!text.contains("as a value"), "{text}");
        }
    }
}
