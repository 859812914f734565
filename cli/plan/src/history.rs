//! Reads from the record of a stack which versions have served, and which of them a rollback restores.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_protocol::docker_api::Service;
use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::spec::image_volumes::{DATA_OF, Owner, keeper};
use shoal_protocol::stack::{Command, Entry, ReleaseState};
use shoal_protocol::value::UpdateState;
use shoal_protocol::{TaskState, WallTime};
use shoal_release::{Member, OnFailure, SavedService, StackState};

use crate::cluster::Cluster;
use crate::error::PlanError;
use crate::translation::renames;

/// Time within which a rollback counts as the reaction to a deployment that was not submitted.
const REACTION_MAX: Duration = Duration::from_hours(1);
/// The minimum number of digits of an abbreviated commit, as in git.
const COMMIT_DIGITS_MIN: usize = 4;
/// The suffix of a commit whose work tree has uncommitted changes.
const DIRTY: &str = "-dirty";

/// Returns the latest command besides the caller's `own`, if that is a recent deployment without a submission. In
/// `deploy || rollback`, the rollback must not undo the good deployment before it.
pub fn unsubmitted_deployment(record: &StackState, own: u64, now: WallTime) -> Option<&Entry> {
    let others = record
        .history
        .iter()
        .filter(|entry| entry.request.id != own);
    others
        .max_by_key(|entry| entry.last_index())
        .filter(|entry| {
            entry.request.command == Command::Deploy
                && !entry.progress.state.is_submitted()
                && now.since(entry.updated) < REACTION_MAX
        })
}

/// Returns true if a version of a stack has served: one of its deployments has succeeded, or it is older than its history.
pub(crate) fn has_good_state(cluster: &Cluster, stack: &str) -> bool {
    let entries = Vec::from_iter(
        cluster
            .record
            .history
            .iter()
            .filter(|entry| entry.revision > 0),
    );
    let is_complete = entries.first().is_some_and(|first| first.revision == 1)
        && entries
            .iter()
            .any(|entry| entry.progress.state.is_submitted());
    let has_succeeded = entries
        .iter()
        .any(|entry| entry.progress.state == ReleaseState::Succeeded);

    // Its services may have started after the deployment gave up, or Docker's client may have deployed them.
    let mut services = cluster.services_of(stack).peekable();
    services.peek().is_some()
        && (has_succeeded
            || !is_complete
            || services.all(|service| cluster.is_steady(&service.spec.name)))
}

/// Returns the `earlier` members, followed by those of `changed` that are not among them. So a service keeps the version
/// from before the first change. One that a user has removed since is left out, and stays removed.
pub(crate) fn merge(earlier: &[Member], changed: Vec<Member>, cluster: &Cluster) -> Vec<Member> {
    let mut members = earlier.to_vec();
    members.retain(|member| {
        member.previous.is_none()
            || cluster.spec(&member.name).is_some()
            || cluster.record.pruned.contains(&member.name)
    });

    let known = BTreeSet::from_iter(members.iter().map(|member| member.name.clone()));
    members.extend(
        changed
            .into_iter()
            .filter(|member| !known.contains(&member.name)),
    );
    members
}

/// Returns the spec to roll back to: the current one, unless its update has not completed.
pub(crate) fn last_good_spec(service: &Service) -> &ServiceSpec {
    let is_unproven = matches!(
        service.update_state(),
        Some(UpdateState::Updating | UpdateState::Paused)
    );
    match &service.previous_spec {
        Some(previous) if is_unproven => previous,
        Some(_) | None => &service.spec,
    }
}

/// Returns what recreates a service that is about to be removed. The new service has a different ID, so a label tells it
/// whose image volumes to mount.
pub(crate) fn before_removal(service: &Service, cluster: &Cluster) -> Member {
    let name = service.spec.name.clone();
    let mut spec = last_good_spec(service).clone();
    if renames::has_image_volumes(&name, cluster) {
        let owner = renames::owner(&service.spec, cluster);
        spec.labels.insert(DATA_OF.to_owned(), owner.to_string());
    }

    let terminates = service.spec.mode.is_job()
        || cluster
            .final_tasks(service)
            .any(|task| task.status.state == TaskState::Complete);
    let on_failure = if terminates && service.schedule().is_none() {
        OnFailure::RanOnce
    } else {
        OnFailure::by_default(&spec)
    };
    Member {
        name,
        previous: Some(spec),
        on_failure,
    }
}

/// Returns what undoes the last deployment.
pub(crate) fn last_deployment(cluster: &Cluster, stack: &str) -> Result<Vec<Member>, PlanError> {
    if cluster.record.rollback.is_empty() {
        return Err(match cluster.services_of(stack).next() {
            None => PlanError::NoStack(stack.to_owned()),
            Some(_) => PlanError::NoEarlierDeployment {
                stack: stack.to_owned(),
                stored: earlier_revisions(cluster),
            },
        });
    }
    Ok(merge(&cluster.record.rollback, Vec::new(), cluster))
}

/// Returns what restores the revision with this number or commit, and the revision's commit.
pub(crate) fn revision(
    cluster: &Cluster,
    stack: &str,
    name: &str,
) -> Result<(Vec<Member>, Option<String>), PlanError> {
    let Some(entry) = find_entry(&cluster.record.history, name) else {
        return Err(PlanError::NoRevision {
            stack: stack.to_owned(),
            name: name.to_owned(),
        });
    };
    let Some(saved) = cluster.record.revisions.get(&entry.revision) else {
        return Err(PlanError::UnstoredRevision {
            stack: stack.to_owned(),
            number: entry.revision,
            has_succeeded: entry.progress.state == ReleaseState::Succeeded,
            stored: earlier_revisions(cluster),
        });
    };

    // Services that were added since are removed.
    let mut members = Vec::from_iter(saved.iter().map(|saved| restore(saved, cluster)));
    for name in cluster.services_of(stack).map(|service| &service.spec.name) {
        if saved.iter().all(|saved| saved.spec.name != *name) {
            members.push(Member {
                name: name.clone(),
                ..Member::default()
            });
        }
    }
    Ok((members, Some(entry.request.commit.clone())))
}

/// Returns the numbers of the stored revisions, without that of the last release.
fn earlier_revisions(cluster: &Cluster) -> Vec<u64> {
    let mut releases = cluster.record.history.iter();
    let last = releases.rfind(|entry| entry.revision > 0 && entry.progress.state.is_submitted());
    let stored = cluster.record.revisions.keys().copied();
    stored
        .filter(|number| last.is_none_or(|last| last.revision != *number))
        .collect()
}

/// Finds an entry by number, or else by commit. Of several revisions of one commit, the last successful one is chosen.
fn find_entry<'a>(history: &'a [Entry], name: &str) -> Option<&'a Entry> {
    let entries = history.iter().filter(|entry| entry.revision > 0);
    if let Some(entry) = entries
        .clone()
        .find(|entry| entry.revision.to_string() == name)
    {
        return Some(entry);
    }

    let matching = entries.filter(|entry| is_commit(entry, name));
    matching.max_by_key(|entry| {
        (
            entry.progress.state == ReleaseState::Succeeded,
            !entry.request.commit.ends_with(DIRTY),
        )
    })
}

/// Returns true if `name` is the entry's commit. Either may be the shorter one, as the history abbreviates commits too.
fn is_commit(entry: &Entry, name: &str) -> bool {
    let commit = entry.request.commit.trim_end_matches(DIRTY);
    commit.len().min(name.len()) >= COMMIT_DIGITS_MIN
        && (commit.starts_with(name) || name.starts_with(commit))
}

/// Adapts a saved service to the present: it keeps the volumes that it has now, or gets those back that it had then.
fn restore(saved: &SavedService, cluster: &Cluster) -> Member {
    let mut spec = saved.spec.clone();
    let owner = match (cluster.spec(&spec.name), saved.id.parse()) {
        (Some(running), _) => running.labels.get(DATA_OF).cloned(),
        (None, Ok(id)) if has_image_volume(&Owner::of(id, &spec.name, &spec.labels), cluster) => {
            Some(Owner::of(id, &spec.name, &spec.labels).to_string())
        }
        (None, _) => spec.labels.get(DATA_OF).cloned(),
    };
    match owner {
        Some(owner) => spec.labels.insert(DATA_OF.to_owned(), owner),
        None => spec.labels.remove(DATA_OF),
    };

    Member {
        name: spec.name.clone(),
        on_failure: if saved.runs_once {
            OnFailure::RanOnce
        } else {
            OnFailure::by_default(&spec)
        },
        previous: Some(spec),
    }
}

fn has_image_volume(owner: &Owner, cluster: &Cluster) -> bool {
    let mut volumes = cluster.known_volumes.iter();
    volumes.any(|volume| keeper(&volume.name).is_some() && owner.has(&volume.name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rollback;
    use crate::tests::fixture::Fixture;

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
            let draft = rollback::draft("s", Some(name), &fixture.cluster).unwrap();
            let container = &draft.services[0].spec.task_template.container_spec;
            let mut files = Vec::from_iter(container.files().map(|file| file.name));
            files.sort_unstable();

            assert_eq!(
                (draft.commit.as_deref().unwrap(), &*container.image),
                ("c0ffee0001", "web:1")
            );
            assert!(
                files[0] == "s_key.v4" && !files[1].contains(".v"),
                "{files:?}"
            );
            assert_eq!(draft.pruned[0].name, "s_cache");
        }
    }

    #[test]
    fn a_refusal_names_the_revisions_that_are_stored() {
        let mut fixture = Fixture::new();
        for version in 1..=4 {
            deploy(&mut fixture, version);
        }
        fixture.cluster.record.revisions.remove(&1);

        let refusal = |name| {
            revision(&fixture.cluster, "s", name)
                .unwrap_err()
                .to_string()
        };
        assert!(refusal("1").ends_with("one of these: 2, 3"));
        assert!(refusal("5").contains("no revision or commit 5"));
    }

    #[test]
    fn a_rollback_reacts_only_to_the_latest_command() {
        use {Command::*, ReleaseState::*};
        let hour = WallTime(0) + REACTION_MAX;
        for (name, commands, now, want) in [
            (
                "a failed build",
                vec![(Deploy, Succeeded, 2), (Deploy, Abandoned, 4)],
                WallTime(0),
                true,
            ),
            (
                "a killed client",
                vec![(Deploy, Succeeded, 2), (Deploy, Begun, 0)],
                WallTime(0),
                true,
            ),
            (
                "it was long ago",
                vec![(Deploy, Succeeded, 2), (Deploy, Begun, 0)],
                hour,
                false,
            ),
            (
                "a rollback has said so",
                vec![(Deploy, Begun, 0), (Rollback, Abandoned, 4)],
                WallTime(0),
                false,
            ),
            (
                "a slow build was refused",
                vec![(Deploy, Abandoned, 5), (Deploy, Succeeded, 4)],
                WallTime(0),
                true,
            ),
            (
                "a slow build has arrived",
                vec![(Deploy, Running, 5), (Deploy, Abandoned, 4)],
                WallTime(0),
                false,
            ),
        ] {
            let mut record = StackState::default();
            for (began, (command, state, closed)) in [1, 3].into_iter().zip(commands) {
                let mut entry = Entry {
                    began,
                    closed,
                    ..Entry::default()
                };
                (entry.request.command, entry.progress.state) = (command, state);
                record.history.push(entry);
            }
            assert_eq!(
                unsubmitted_deployment(&record, 9, now).is_some(),
                want,
                "{name}"
            );
        }
    }
}
