//! The command `shoal stack history`, and the writes by which a deployment adds to the history. A failure to write the
//! history never fails a deployment.

use serde_json::Value;
use shoal_protocol::docker_api::{Created, File};

use super::cluster::Cluster;
use super::history_record::{self, RESULT_LABEL, RouteStatuses};
use super::outcome::Outcome;
use super::plan::Plan;
use super::project::StackArg;
use super::revisions;
use crate::client::{Client, escape};
use crate::error::CliError;
use crate::output::{Listing, TABLE, print, warn};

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

/// The stored entry of the running command.
pub(super) struct OpenEntry {
    config_id: String,
    pub(super) revision: u64,
}

/// Prints the history, oldest entry first.
pub(super) async fn run(client: &Client, args: HistoryArgs) -> Result<(), CliError> {
    let stack = &args.stack.name()?;
    let cluster = Cluster::read(client, stack).await?;
    let entries = history_record::read(&cluster, stack);
    if entries.is_empty() && cluster.services_of(stack).next().is_none() {
        return Err(CliError::Failed(format!("nothing found in stack: {stack}")));
    }

    if args.format != TABLE {
        return print(&LISTING.render(&entries, &args.format)?);
    }

    // Columns that may be absent are last, so the others keep their positions.
    let mut format = format!("{TABLE} {}", LISTING.table);
    if entries.iter().any(|entry| !entry.commit.is_empty()) {
        format += r"\t{{.Commit}}";
    }
    if entries.iter().any(|entry| !entry.detail.is_empty()) {
        format += r"\t{{.Detail}}";
    }
    print(&LISTING.render(&entries, &format)?)
}

/// Adds an entry for a plan, unless the plan changes no service. Such a plan continues an unfinished entry.
pub(super) async fn begin(
    client: &Client,
    plan: &Plan,
    routes: RouteStatuses,
    cluster: &Cluster,
) -> Option<OpenEntry> {
    if history_record::describe(plan, cluster).is_empty() {
        let last = history_record::read(cluster, &plan.stack).pop()?;
        let config_id = history_record::stored(cluster, &plan.stack)
            .pop()?
            .id
            .clone();
        return last.is_continued_by(plan).then_some(OpenEntry {
            config_id,
            revision: last.revision,
        });
    }

    // Replacing the history removes the result of its last entry, so the revision is saved first.
    if let Some(snapshot) = revisions::snapshot(cluster, &plan.stack) {
        let saved = client
            .post::<_, Created>("/configs/create", &snapshot)
            .await;
        or_warn(saved);
    }

    let history = history_record::next(plan, super::author(client).await, routes, cluster);
    let Created { id, .. } = or_warn(client.post("/configs/create", &history).await)?;

    let mut obsolete = history_record::stored(cluster, &plan.stack);
    obsolete.extend(revisions::expired(cluster, &plan.stack));
    for config in obsolete {
        let path = format!("/configs/{}", escape(&config.id));
        or_warn(client.delete(&path).await);
    }
    Some(OpenEntry {
        config_id: id,
        revision: history_record::next_revision(cluster, &plan.stack),
    })
}

impl OpenEntry {
    /// Stores the result of the command.
    pub(super) async fn finish(self, client: &Client, outcome: Outcome) {
        let path = format!("/configs/{}", escape(&self.config_id));
        let Some(mut config) = or_warn(client.get::<File>(&path).await) else {
            return;
        };

        config
            .spec
            .labels
            .insert(RESULT_LABEL.to_owned(), outcome.name().to_owned());
        let path = format!("{path}/update?version={}", config.version.index);
        or_warn(client.post::<_, Value>(&path, &config.spec).await);
    }
}

fn or_warn<T>(result: Result<T, CliError>) -> Option<T> {
    if let Err(error) = &result {
        warn(&[format!("failed to write the stack's history: {error}")]);
    }
    result.ok()
}
