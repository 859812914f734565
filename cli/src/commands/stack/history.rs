//! The history of a stack, and the command `shoal stack history`.
//!
//! The history is one config of the stack, which the holder of the stack's lock replaces before its first change. The
//! data of a config cannot change, so the result of the last entry is a label. No deployment fails for its history.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use shoal_compose::NAMESPACE_LABEL;
use shoal_protocol::docker_api::{Created, File, FileBody};

use super::cluster::Cluster;
use super::plan::{Action, Plan, RecordChange};
use super::{author, belongs, stack_name, suffixed_name};
use crate::client::{Client, decode, escape};
use crate::commands::service::warn;
use crate::commands::tasks::image_name;
use crate::error::CliError;
use crate::output::{Listing, TABLE, ellipsis, print};
use crate::time;

const REVISION_LABEL: &str = "shoal.stack.history";
const RESULT_LABEL: &str = "shoal.stack.result";
/// The result of a command that still runs, or was killed.
const UNFINISHED: &str = "unfinished";

/// Upper bounds on the entries, of which the oldest are dropped, and on the description of one's changes.
const ENTRIES_MAX: usize = 50;
const CHANGES_CHARS_MAX: usize = 1000;

const LISTING: Listing = Listing {
    table: r"{{.Revision}}\t{{.CreatedAt}}\t{{.Author}}\t{{.Command}}\t{{.Result}}\t{{.Changes}}",
    headings: &[
        ("Revision", "REVISION"),
        ("CreatedAt", "CREATED AT"),
        ("Author", "AUTHOR"),
        ("Command", "COMMAND"),
        ("Result", "RESULT"),
        ("Changes", "CHANGES"),
    ],
};

/// Flags of `stack history`.
#[derive(Debug, clap::Args)]
pub(crate) struct HistoryArgs {
    /// Format output: 'table', 'table TEMPLATE', 'json', or a Go template
    #[arg(long, default_value = TABLE, value_name = "FORMAT")]
    format: String,
    /// Name of the stack
    #[arg(value_parser = stack_name)]
    stack: String,
}

/// A deployment or rollback that has changed a service.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Entry {
    revision: u64,
    created_at: String,
    author: String,
    command: String,
    result: String,
    changes: String,
}

/// How a command has ended.
#[derive(Debug, Clone, Copy)]
pub(super) enum Outcome {
    Succeeded,
    /// It has made its changes, and did not wait for their effect.
    Detached,
    Failed,
}

/// The stored entry of the command that runs.
pub(super) struct OpenEntry {
    config_id: String,
}

/// Prints the history, oldest entry first.
pub(super) async fn run(client: &Client, args: HistoryArgs) -> Result<(), CliError> {
    let stack = &args.stack;
    let cluster = Cluster::read(client, stack).await?;
    let entries = stored(&cluster, stack)
        .pop()
        .map(entries)
        .unwrap_or_default();
    if entries.is_empty() && cluster.services_of(stack).next().is_none() {
        return Err(CliError::Failed(format!("nothing found in stack: {stack}")));
    }
    print(&LISTING.render(&entries, &args.format)?)
}

/// Adds an entry for a plan, unless that changes no service.
pub(super) async fn begin(client: &Client, plan: &Plan, cluster: &Cluster) -> Option<OpenEntry> {
    let changes = describe(plan, cluster);
    if changes.is_empty() {
        return None;
    }
    let command = match plan.record {
        RecordChange::Consume => "rollback",
        RecordChange::Keep | RecordChange::Replace(_) => "deploy",
    };
    let entry = Entry {
        author: author(),
        command: command.to_owned(),
        changes,
        ..Entry::default()
    };

    let earlier = stored(cluster, &plan.stack);
    let config = append(&plan.stack, earlier.last().copied(), entry);
    let Created { id, .. } = or_warn(client.post("/configs/create", &config).await)?;
    for config in earlier {
        or_warn(
            client
                .delete(&format!("/configs/{}", escape(&config.id)))
                .await,
        );
    }
    Some(OpenEntry { config_id: id })
}

impl OpenEntry {
    pub(super) async fn finish(self, client: &Client, outcome: Outcome) {
        let result = match outcome {
            Outcome::Succeeded => "succeeded",
            Outcome::Detached => "detached",
            Outcome::Failed => "failed",
        };
        let path = format!("/configs/{}", escape(&self.config_id));
        let Some(mut config) = or_warn(client.get::<File>(&path).await) else {
            return;
        };
        config
            .spec
            .labels
            .insert(RESULT_LABEL.to_owned(), result.to_owned());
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

/// Names the services that change, and their new images. Other values are left out, as they may be passwords.
fn describe(plan: &Plan, cluster: &Cluster) -> String {
    let mut changes = Vec::new();
    for step in &plan.services {
        let name = &step.spec.name;
        let verb = match step.action {
            Action::Keep => continue,
            Action::Create => "create",
            Action::Update | Action::Rollback => "update",
        };
        let image = &step.spec.task_template.container_spec.image;
        let before = cluster
            .spec(name)
            .map(|spec| &spec.task_template.container_spec.image);
        if before == Some(image) && !cluster.new_images.contains(name) {
            changes.push(format!("{verb} {name}"));
        } else {
            changes.push(format!("{verb} {name} ({})", image_name(image, false)));
        }
    }

    let replaced = plan.services.iter().flat_map(|step| &step.replaces);
    changes.extend(
        replaced
            .chain(&plan.pruned)
            .map(|removal| format!("remove {}", removal.name)),
    );
    ellipsis(&changes.join(", "), CHANGES_CHARS_MAX)
}

/// Returns the configs with a stack's history, oldest first. There are several only after an interruption.
fn stored<'a>(cluster: &'a Cluster, stack: &str) -> Vec<&'a File> {
    let is_history = |file: &&File| belongs(&file.spec.labels, stack) && revision(file).is_some();
    let mut configs: Vec<&File> = cluster.files.values().filter(is_history).collect();
    configs.sort_by_key(|config| revision(config));
    configs
}

fn revision(config: &File) -> Option<u64> {
    config.spec.labels.get(REVISION_LABEL)?.parse().ok()
}

/// Reads a history. Its last entry gets its time from the config, so all times are by the cluster's clock.
fn entries(config: &File) -> Vec<Entry> {
    let data = STANDARD.decode(config.spec.data.as_deref().unwrap_or_default());
    let mut entries: Vec<Entry> = decode(&data.unwrap_or_default()).unwrap_or_default();
    if let Some(last) = entries.last_mut() {
        let nanos = time::parse_rfc3339(&config.created_at).unwrap_or_default();
        last.created_at = time::utc((nanos / time::SECOND_NANOS) as i64);
        last.result = config
            .spec
            .labels
            .get(RESULT_LABEL)
            .cloned()
            .unwrap_or_default();
    }
    entries
}

/// Returns the config that has the `earlier` history and one more entry.
fn append(stack: &str, earlier: Option<&File>, entry: Entry) -> FileBody {
    let revision = earlier.and_then(revision).unwrap_or(0).saturating_add(1);
    let mut entries = earlier.map(entries).unwrap_or_default();
    entries.push(Entry { revision, ..entry });
    let newest = &entries[entries.len().saturating_sub(ENTRIES_MAX)..];

    let labels = [
        (NAMESPACE_LABEL, stack),
        (REVISION_LABEL, &revision.to_string()),
        (RESULT_LABEL, UNFINISHED),
    ];
    FileBody {
        name: suffixed_name(stack, &format!(".history.{revision}")),
        labels: labels
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .into(),
        data: Some(
            STANDARD.encode(serde_json::to_vec(newest).expect("entries consist of JSON's types")),
        ),
        ..FileBody::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_history_keeps_its_newest_entries_with_their_times_and_results() {
        let mut config = None;
        for minute in 1..=55 {
            let mut spec = append("shop", config.as_ref(), Entry::default());
            if minute == 6 {
                spec.labels
                    .insert(RESULT_LABEL.to_owned(), "failed".to_owned());
            }
            config = Some(File {
                spec,
                created_at: format!("2026-01-02T03:{minute:02}:00.5Z"),
                ..File::default()
            });
        }

        let entries = entries(&config.unwrap());
        assert_eq!(entries.len(), ENTRIES_MAX);
        assert_eq!((entries[0].revision, &*entries[0].result), (6, "failed"));
        assert_eq!(entries[0].created_at, "2026-01-02 03:06:00 +0000 UTC");
        assert_eq!(
            (entries[49].revision, &*entries[49].result),
            (55, UNFINISHED)
        );
    }
}
