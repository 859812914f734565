//! The history of a stack as it is stored. Pure.
//!
//! The history is one config of the stack, which the holder of the stack's lock replaces before its first change. The
//! data of a config is immutable, so the result of the last entry is a label. A release that the cluster carries out
//! has its result stored. For one that a client has driven, it is derived from the state of the services unless the label
//! reports success, since the cluster continues with those without the client.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use shoal_compose::NAMESPACE_LABEL;
use shoal_protocol::docker_api::{File, FileBody, ReleaseStatus};
use shoal_protocol::stack::ReleaseState;

use super::cluster::Cluster;
use super::outcome::{self, Expected, Outcome};
use super::plan::{Action, Plan, RecordChange, handover};
use super::{belongs, suffixed_name};
use crate::client::decode;
use crate::commands::tasks::image_name;
use crate::output::ellipsis;
use crate::time;

const REVISION_LABEL: &str = shoal_protocol::labels::table::HISTORY.name;
pub(super) const RESULT_LABEL: &str = shoal_protocol::labels::table::RESULT.name;

/// Upper bounds on the number of entries (the oldest are dropped), and on the length of an entry's description.
const ENTRIES_MAX: usize = 50;
const CHANGES_CHARS_MAX: usize = 1000;

/// The status of the check path of each route, by its name.
pub(super) type RouteStatuses = BTreeMap<String, Option<u16>>;

/// A deployment or rollback that has changed a service.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Entry {
    pub(super) revision: u64,
    created_at: String,
    author: String,
    command: String,
    pub(super) result: String,
    changes: String,
    pub(super) commit: String,
    /// The state of a release that the cluster carries out, unless it has succeeded: its step and wait, or its cause.
    pub(super) detail: String,
    /// The changes that the command intended. Only the last entry has them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    expected: Vec<Expected>,
    /// The routes that worked before the command. Only the last entry has them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    routes: RouteStatuses,
    /// True if the cluster has all those changes.
    #[serde(skip)]
    is_written: bool,
}

impl Entry {
    /// Returns true if a plan without changes repeats the command of this entry, which did not see its end.
    pub(super) fn is_continued_by(&self, plan: &Plan) -> bool {
        // An older file has no changes either if that command wrote nothing.
        matches!(
            Outcome::from_name(&self.result),
            Outcome::Unfinished | Outcome::Detached
        ) && self.command == command(plan)
            && self.is_written
    }
}

fn command(plan: &Plan) -> &'static str {
    match plan.record {
        RecordChange::Consume => "rollback",
        RecordChange::Keep | RecordChange::Replace(_) => "deploy",
    }
}

/// Returns the history of a stack, oldest entry first.
pub(super) fn read(cluster: &Cluster, stack: &str) -> Vec<Entry> {
    let config = stored(cluster, stack).pop();
    config
        .map(|config| entries(config, cluster))
        .unwrap_or_default()
}

/// Returns the number of the last revision if that has succeeded.
pub(super) fn last_succeeded(cluster: &Cluster, stack: &str) -> Option<u64> {
    let last = read(cluster, stack).pop()?;
    (last.result == Outcome::Succeeded.name()).then_some(last.revision)
}

/// Returns true if a version of a stack has served: one of its deployments has succeeded, or it is older than its history.
pub(super) fn has_good_state(cluster: &Cluster, stack: &str) -> bool {
    let entries = read(cluster, stack);
    let is_complete = entries.first().is_some_and(|first| first.revision == 1);
    let has_succeeded = entries
        .iter()
        .any(|entry| entry.result == Outcome::Succeeded.name());

    // Its services may have started after the deployment gave up, or Docker's client may have deployed them.
    let mut services = cluster.services_of(stack).peekable();
    services.peek().is_some()
        && (has_succeeded
            || !is_complete
            || services.all(|service| cluster.is_steady(&service.spec.name)))
}

/// Returns the config with the history so far, and a new entry for a plan.
pub(super) fn next(
    plan: &Plan,
    author: String,
    routes: RouteStatuses,
    cluster: &Cluster,
) -> FileBody {
    let entry = Entry {
        author,
        command: command(plan).to_owned(),
        changes: describe(plan, cluster),
        commit: plan.commit.clone(),
        expected: outcome::expected(plan, cluster),
        routes,
        ..Entry::default()
    };

    let earlier = stored(cluster, &plan.stack).pop();
    append(&plan.stack, earlier, entry, cluster)
}

/// Lists the services that change, and their new images. Other values are omitted, as they may be passwords.
pub(super) fn describe(plan: &Plan, cluster: &Cluster) -> String {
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

    let replaced = plan
        .services
        .iter()
        .flat_map(|step| step.handover.replaces.clone());
    for removal in replaced.chain(handover::pruned_services(plan)) {
        changes.push(format!("remove {}", removal.name));
    }
    ellipsis(&changes.join(", "), CHANGES_CHARS_MAX)
}

/// Returns the configs with a stack's history, oldest first. There are several only after an interruption.
pub(super) fn stored<'a>(cluster: &'a Cluster, stack: &str) -> Vec<&'a File> {
    let mut configs: Vec<&File> = cluster
        .files
        .values()
        .filter(|file| belongs(&file.spec.labels, stack) && revision(file).is_some())
        .collect();
    configs.sort_by_key(|config| revision(config));
    configs
}

/// Returns the number that the next entry gets.
pub(super) fn next_revision(cluster: &Cluster, stack: &str) -> u64 {
    revision_after(stored(cluster, stack).pop())
}

fn revision_after(earlier: Option<&File>) -> u64 {
    earlier.and_then(revision).unwrap_or(0).saturating_add(1)
}

fn revision(config: &File) -> Option<u64> {
    config.spec.labels.get(REVISION_LABEL)?.parse().ok()
}

/// Returns the routes that worked before the last command.
pub(super) fn earlier_routes(cluster: &Cluster, stack: &str) -> RouteStatuses {
    let last = stored(cluster, stack)
        .pop()
        .and_then(|config| decoded(config).pop());
    last.unwrap_or_default().routes
}

/// Returns true if the last command has written a service, and has then ended without a result, as after Ctrl-C.
pub(super) fn was_interrupted_after(cluster: &Cluster, stack: &str, service: &str) -> bool {
    let Some(config) = stored(cluster, stack).pop() else {
        return false;
    };
    let reported = config.spec.labels.get(RESULT_LABEL);
    let expected = decoded(config).pop().unwrap_or_default().expected;

    Outcome::from_name(reported.map_or("", String::as_str)) == Outcome::Unfinished
        && expected
            .iter()
            .any(|change| change.name == service && change.written(cluster).is_some())
}

fn decoded(config: &File) -> Vec<Entry> {
    let data = STANDARD.decode(config.spec.data.as_deref().unwrap_or_default());
    decode(&data.unwrap_or_default()).unwrap_or_default()
}

/// Reads a history. Its last entry gets its time from the config, so all times come from the cluster's clock.
fn entries(config: &File, cluster: &Cluster) -> Vec<Entry> {
    let mut entries = decoded(config);
    if let Some(last) = entries.last_mut() {
        let nanos = time::parse_rfc3339(&config.created_at).unwrap_or_default();
        last.created_at = time::utc((nanos / time::SECOND_NANOS) as i64);

        let reported = config.spec.labels.get(RESULT_LABEL);
        let reported = Outcome::from_name(reported.map_or("", String::as_str));
        last.routes.clear();
        last.is_written = last
            .expected
            .iter()
            .all(|change| change.written(cluster).is_some());
        // Taking `expected` keeps it out of the next history, in which this entry's result is final.
        let outcome = outcome::settle(reported, &std::mem::take(&mut last.expected), cluster);
        outcome.name().clone_into(&mut last.result);
    }

    for entry in &mut entries {
        if let Some(release) = cluster
            .releases
            .iter()
            .rfind(|release| is_of_entry(release, entry))
        {
            entry.result.clone_from(&release.result);
            entry.detail = if release.is(ReleaseState::Succeeded) {
                String::new()
            } else {
                release.detail()
            };
        }
    }
    entries
}

/// Returns true if a release has carried out an entry. One that is older belongs to a removed stack of the same name.
fn is_of_entry(release: &ReleaseStatus, entry: &Entry) -> bool {
    let nanos = time::parse_rfc3339(&release.started_at).unwrap_or_default();
    release.revision == entry.revision
        && time::utc((nanos / time::SECOND_NANOS) as i64) >= entry.created_at
}

/// Returns the config that has the `earlier` history and one more entry.
fn append(stack: &str, earlier: Option<&File>, entry: Entry, cluster: &Cluster) -> FileBody {
    let revision = revision_after(earlier);
    let mut entries = earlier
        .map(|config| entries(config, cluster))
        .unwrap_or_default();
    entries.push(Entry { revision, ..entry });
    let newest = &entries[entries.len().saturating_sub(ENTRIES_MAX)..];
    let data = serde_json::to_vec(newest).expect("entries consist of JSON's types");

    let labels = [
        (NAMESPACE_LABEL, stack),
        (REVISION_LABEL, &revision.to_string()),
        (RESULT_LABEL, Outcome::Unfinished.name()),
    ];
    FileBody {
        name: suffixed_name(stack, &format!(".history.{revision}")),
        labels: labels
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .into(),
        data: Some(STANDARD.encode(data)),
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
            let mut spec = append(
                "shop",
                config.as_ref(),
                Entry::default(),
                &Cluster::default(),
            );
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

        let entries = entries(&config.unwrap(), &Cluster::default());
        assert_eq!(entries.len(), ENTRIES_MAX);
        assert_eq!((entries[0].revision, &*entries[0].result), (6, "failed"));
        assert_eq!(entries[0].created_at, "2026-01-02 03:06:00 +0000 UTC");
        assert_eq!(
            (entries[49].revision, &*entries[49].result),
            (55, "unfinished")
        );
    }
}
