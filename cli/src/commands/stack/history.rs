//! The command `shoal stack history`.

use serde::Serialize;
use shoal_protocol::docker_api::{ReleaseStatus, Service};
use shoal_protocol::stack::ReleaseState;
use shoal_protocol::time::{parse_rfc3339, utc};

use super::stages::project::{StackArg, of_stack};
use super::stages::record;
use crate::client::Client;
use crate::error::CliError;
use crate::filter::query;
use crate::output::{Listing, TABLE, print};
use crate::time::SECOND_NANOS;

const LISTING: Listing = Listing {
    table: r"{{.Revision}}\t{{.CreatedAt}}\t{{.Author}}\t{{.Command}}\t{{.Result}}\t{{.Changes}}",
    headings: &[
        ("Revision", "REVISION"),
        ("CreatedAt", "CREATED AT"),
        ("Author", "AUTHOR"),
        ("Command", "COMMAND"),
        ("Result", "RESULT"),
        ("Changes", "CHANGES"),
        ("Commit", "COMMIT"),
        ("Detail", "DETAIL"),
    ],
};

/// Flags of `stack history`.
#[derive(Debug, clap::Args)]
pub(crate) struct HistoryArgs {
    /// Format output: 'table', 'table TEMPLATE', 'json', or a Go template
    #[arg(long, default_value = TABLE, value_name = "FORMAT")]
    format: String,
    #[command(flatten)]
    stack: StackArg,
}

/// A row of the listing.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Row<'a> {
    revision: u64,
    created_at: String,
    author: &'a str,
    command: &'a str,
    result: &'a str,
    changes: &'a str,
    commit: &'a str,
    /// The state unless the command has succeeded: its step and its wait, or its cause.
    detail: String,
}

/// Prints the history, oldest entry first.
pub(super) async fn run(client: &Client, args: HistoryArgs) -> Result<(), CliError> {
    let stack = &args.stack.name()?;
    let releases = record::releases(client, stack).await?;
    let rows = Vec::from_iter(
        releases
            .history
            .iter()
            .filter(|entry| entry.revision > 0)
            .map(row),
    );
    if rows.is_empty() {
        // Docker's client leaves no history.
        let services: Vec<Service> = client
            .get(&format!("/services?{}", query(&[of_stack(stack)])))
            .await?;
        if services.is_empty() || !releases.releases.is_empty() && releases.history.is_empty() {
            return Err(record::missing(client, stack).await);
        }
    }
    if args.format != TABLE {
        return print(&LISTING.render(&rows, &args.format)?);
    }

    // Columns that may be absent are last, so the others keep their positions.
    let mut format = format!("{TABLE} {}", LISTING.table);
    if rows.iter().any(|row| !row.commit.is_empty()) {
        format += r"\t{{.Commit}}";
    }
    if rows.iter().any(|row| !row.detail.is_empty()) {
        format += r"\t{{.Detail}}";
    }
    print(&LISTING.render(&rows, &format)?)
}

fn row(entry: &ReleaseStatus) -> Row<'_> {
    let nanos = parse_rfc3339(&entry.started_at).unwrap_or_default();
    Row {
        revision: entry.revision,
        created_at: utc((nanos / SECOND_NANOS) as i64),
        author: &entry.author,
        command: &entry.command,
        result: &entry.result,
        changes: &entry.changes,
        commit: &entry.commit,
        detail: if entry.state == ReleaseState::Succeeded {
            String::new()
        } else {
            entry.detail()
        },
    }
}
