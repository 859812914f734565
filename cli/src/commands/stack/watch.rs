//! The command `shoal stack watch`.

use shoal_protocol::docker_api::{ReleaseStatus, StackReleases};

use super::stages::project::StackArg;
use super::stages::{record, watch};
use crate::client::Client;
use crate::error::CliError;
use crate::output::warn;

/// Flags of `stack watch`.
#[derive(Debug, clap::Args)]
#[command(
    after_long_help = "Exit status: 0 if the release has succeeded, and 1 if it has failed, was superseded or was not submitted."
)]
pub(crate) struct WatchArgs {
    /// Suppress progress output
    #[arg(short, long)]
    quiet: bool,
    /// Follow this revision of 'stack history' [default: the running release, or else the latest command]
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(u64).range(1..))]
    revision: Option<u64>,
    #[command(flatten)]
    stack: StackArg,
}

/// Follows a release, and exits as the command that has submitted it does.
pub(super) async fn run(client: &Client, args: WatchArgs) -> Result<(), CliError> {
    let stack = &args.stack.name()?;
    let releases = record::releases(client, stack).await?;
    let Some(entry) = choose(&releases, args.revision) else {
        return Err(
            match args.revision.filter(|_| !releases.history.is_empty()) {
                Some(number) => CliError::Failed(format!(
                    "stack {stack} has no revision {number}; see 'shoal stack history {stack}'"
                )),
                None => record::missing(client, stack).await,
            },
        );
    };

    let title = format!(
        "{}: 'shoal stack {}' of {}",
        entry.title(),
        entry.command,
        entry.author
    );
    if !entry.state.is_submitted() {
        return Err(CliError::Failed(format!(
            "{title} was not submitted, and has changed no service ({})",
            entry.detail()
        )));
    }

    warn(&[match args.revision {
        None if !entry.state.is_active() => {
            format!("No release is running. The last one was {title}")
        }
        Some(_) | None => format!("Watching {title}"),
    }]);
    watch::other(client, entry, args.quiet).await
}

fn choose(releases: &StackReleases, revision: Option<u64>) -> Option<&ReleaseStatus> {
    let entries = || releases.history.iter();
    match revision {
        Some(number) => entries().find(|entry| entry.revision == number),
        None => {
            let running = entries().find(|entry| entry.state.is_active());
            running.or_else(|| entries().find(|entry| entry.id == releases.latest))
        }
    }
}
