//! The specs of a stack's earlier revisions, to which a rollback can return. Pure.
//!
//! The command that follows a successful revision saves it as a config, from the specs that the cluster has. Unlike
//! those of a plan, they name the images that their tags were resolved to.

use std::collections::BTreeMap;

use shoal_compose::NAMESPACE_LABEL;
use shoal_protocol::docker_api::{File, FileBody};
use shoal_protocol::spec::image_volumes::DATA_OF;

use super::cluster::Cluster;
use super::history_record::{self, Entry};
use super::outcome::Outcome;
use super::rollback_record::{Previous, Record, before_removal};
use super::{belongs, git, suffixed_name};

/// The label of a saved revision, with its number.
const REVISION_LABEL: &str = shoal_protocol::labels::table::REVISION.name;

/// Upper bound on the saved revisions of a stack. The oldest are removed.
const REVISIONS_MAX: usize = 10;

/// The minimum number of digits of an abbreviated commit, as in git.
const COMMIT_DIGITS_MIN: usize = 4;

fn stored<'a>(cluster: &'a Cluster, stack: &str) -> BTreeMap<u64, &'a File> {
    let mut configs = BTreeMap::new();
    for file in cluster
        .files
        .values()
        .filter(|file| belongs(&file.spec.labels, stack))
    {
        let label = file.spec.labels.get(REVISION_LABEL);
        if let Some(number) = label.and_then(|number| number.parse().ok()) {
            configs.insert(number, file);
        }
    }
    configs
}

/// Returns the saved revisions of a stack by their numbers.
pub(super) fn all(cluster: &Cluster, stack: &str) -> BTreeMap<u64, Record> {
    let configs = stored(cluster, stack).into_iter();
    configs
        .filter_map(|(number, config)| Some((number, Record::read(config)?)))
        .collect()
}

/// Returns the config that saves the current revision; `None` unless it has succeeded, is not saved yet, and fits.
pub(super) fn snapshot(cluster: &Cluster, stack: &str) -> Option<FileBody> {
    let number = history_record::last_succeeded(cluster, stack)?;
    if stored(cluster, stack).contains_key(&number) {
        return None;
    }

    let services = cluster.services_of(stack);
    let record = Record {
        services: services
            .map(|service| before_removal(service, cluster))
            .collect(),
    };
    let labels = [
        (NAMESPACE_LABEL, stack),
        (REVISION_LABEL, &number.to_string()),
    ];
    Some(FileBody {
        name: suffixed_name(stack, &format!(".revision.{number}")),
        labels: labels
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .into(),
        data: Some(record.to_data()?),
        ..FileBody::default()
    })
}

/// Returns the configs that must be removed when the current revision is saved.
pub(super) fn expired<'a>(cluster: &'a Cluster, stack: &str) -> Vec<&'a File> {
    let newest_first = stored(cluster, stack).into_values().rev();
    // One place is left for the current revision, which is only saved if it has succeeded.
    let kept =
        REVISIONS_MAX - usize::from(history_record::last_succeeded(cluster, stack).is_some());
    newest_first.skip(kept).collect()
}

/// Returns the changes that restore the revision with this number or commit, and the revision's commit.
pub(super) fn find(cluster: &Cluster, stack: &str, name: &str) -> Result<(Record, String), String> {
    let entries = history_record::read(cluster, stack);
    let Some(entry) = find_entry(&entries, name) else {
        return Err(format!(
            "stack {stack} has no revision or commit {name}; see 'shoal stack history {stack}'"
        ));
    };

    let number = entry.revision;
    let Some(mut record) = all(cluster, stack).remove(&number) else {
        let cause = if entry.result != Outcome::Succeeded.name() {
            "it did not succeed"
        } else if history_record::last_succeeded(cluster, stack) == Some(number) {
            "it is the current one"
        } else {
            "its specs are not stored"
        };
        return Err(format!(
            "cannot return to revision {number} of stack {stack}, as {cause}; {}",
            advice(cluster, stack)
        ));
    };

    adapt(&mut record, cluster, stack);
    Ok((record, entry.commit.clone()))
}

/// Finds an entry by number, or else by commit. Of several revisions of one commit, the last successful one is chosen.
fn find_entry<'a>(entries: &'a [Entry], name: &str) -> Option<&'a Entry> {
    if let Some(entry) = entries
        .iter()
        .find(|entry| entry.revision.to_string() == name)
    {
        return Some(entry);
    }

    let matching = entries.iter().filter(|entry| is_commit(entry, name));
    matching.max_by_key(|entry| {
        (
            entry.result == Outcome::Succeeded.name(),
            !entry.commit.ends_with(git::DIRTY),
        )
    })
}

/// Returns true if `name` is the entry's commit. Either may be the shorter one, as the history abbreviates commits too.
fn is_commit(entry: &Entry, name: &str) -> bool {
    let commit = entry.commit.trim_end_matches(git::DIRTY);
    commit.len().min(name.len()) >= COMMIT_DIGITS_MIN
        && (commit.starts_with(name) || name.starts_with(commit))
}

/// Adapts a saved revision to the services that exist now: they keep their volumes, and newer ones are removed.
fn adapt(record: &mut Record, cluster: &Cluster, stack: &str) {
    for service in cluster.services_of(stack) {
        let name = &service.spec.name;
        let saved = record.services.iter_mut().find(|saved| saved.name == *name);
        let Some(spec) = saved.and_then(|saved| saved.spec.as_mut()) else {
            record.services.push(Previous {
                name: name.clone(),
                spec: None,
                runs_once: service.spec.stays_complete() && !service.spec.has_implied_restart(),
            });
            continue;
        };

        match service.spec.labels.get(DATA_OF) {
            Some(owner) => spec.labels.insert(DATA_OF.to_owned(), owner.clone()),
            None => spec.labels.remove(DATA_OF),
        };
    }
}

/// Returns a hint on how to return to an earlier state of a stack.
pub(super) fn advice(cluster: &Cluster, stack: &str) -> String {
    let numbers: Vec<String> = stored(cluster, stack).keys().map(u64::to_string).collect();
    if numbers.is_empty() {
        return "deploy the older file, or use 'shoal service rollback'".to_owned();
    }
    format!(
        "use 'shoal stack rollback --to REVISION' with one of these: {}",
        numbers.join(", ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::stack::plan::rollback;
    use crate::commands::stack::testing::Fixture;

    fn file(version: u32) -> String {
        format!(
            "services: {{web: {{image: 'web:{version}', secrets: [key], volumes: ['./page:/page:ro']}}}}\n\
             secrets: {{key: {{file: key}}}}"
        )
    }

    fn deploy(fixture: &mut Fixture, version: u32) {
        fixture.write("key", &format!("key {version}"));
        fixture.write("page", &format!("page {version}"));
        fixture.release(&file(version), &format!("c0ffee{version:04}"));
    }

    #[test]
    fn a_revision_returns_with_its_files_but_not_with_a_replaced_secret() {
        let mut fixture = Fixture::new();
        for version in 1..=4 {
            deploy(&mut fixture, version);
        }
        fixture.release(&file(4).replacen("{web", "{cache: {image: c}, web", 1), "");

        for name in ["1", "c0ffee0001", "c0ffee0001abcdef"] {
            let (record, commit) = find(&fixture.cluster, "s", name).unwrap();
            let plan = rollback::plan("s", record, &fixture.cluster).unwrap();
            let container = &plan.services[0].spec.task_template.container_spec;
            let mut files = Vec::from_iter(container.files().map(|file| file.name));
            files.sort_unstable();

            assert_eq!((&*commit, &*container.image), ("c0ffee0001", "web:1"));
            assert!(
                files[0] == "s_key.v4" && !files[1].contains(".v"),
                "{files:?}"
            );
            assert_eq!(plan.pruned[0].name, "s_cache");
        }
    }

    #[test]
    fn only_the_last_revisions_are_kept_and_a_refusal_names_them() {
        let mut fixture = Fixture::new();
        for version in 1..=13 {
            deploy(&mut fixture, version);
        }

        let refusal = |name| find(&fixture.cluster, "s", name).unwrap_err();
        assert!(refusal("2").ends_with("one of these: 3, 4, 5, 6, 7, 8, 9, 10, 11, 12"));
        assert!(refusal("13").contains("it is the current one"));
        assert!(refusal("14").contains("no revision or commit 14"));
    }
}
