//! Gives names to the anonymous volumes of a Compose file. Pure.
//!
//! Compose passes such a volume from a container to its successor, while a node removes it with its task. A named
//! volume outlives the task, and the scheduler places the next task on its node.

use std::path::Path;

use shoal_compose::{NAMESPACE_LABEL, Stack, StackService};
use shoal_protocol::spec::image_volumes::{IMAGE_VOLUMES, KEEP, name_for_target};
use shoal_protocol::spec::mount::clean_path;
use shoal_protocol::spec::standby::STANDBY;
use shoal_protocol::spec::{Mount, ServiceSpec};

use crate::cluster::Cluster;
use crate::translation::remarks::Remarks;
use crate::translation::renames;
use crate::translation::renames::is_anonymous;

/// The suffix of the name if each replica has a volume. The first replica keeps the name of a single one.
const SLOT_SUFFIX: &str = r#"{{if ne .Task.Slot "1"}}-{{.Task.Slot}}{{end}}"#;

/// An anonymous volume for which neither keeping nor discarding is safe without the user's word.
#[derive(Debug, thiserror::Error)]
#[error(
    "{service}: the anonymous volume {target} {cause}; add 'deploy: {{labels: {{{IMAGE_VOLUMES}: discard}}}}' if each task \
     should start with the image's files there, or mount a named volume to keep what tasks write"
)]
pub struct Undecided {
    service: String,
    target: String,
    cause: &'static str,
}

/// Names the anonymous volumes that may hold data.
pub(crate) fn name(stack: &mut Stack, cluster: &Cluster) -> Result<Remarks, Undecided> {
    let mut remarks = Remarks::default();
    for service in &mut stack.services {
        let spec = &service.spec;
        let running = cluster.spec(&spec.name);
        let owner = renames::owner(spec, cluster).name;

        let mut mounts = spec.task_template.container_spec.mounts.clone();
        for mount in mounts.iter_mut().filter(|mount| is_anonymous(mount)) {
            match decide(service, &owner, mount, running) {
                Fate::Named(name) => {
                    let mut deployed = running
                        .iter()
                        .flat_map(|old| &old.task_template.container_spec.mounts);
                    if deployed.all(|old| old.source != name) {
                        remarks.notes.push(format!(
                            "{} keeps {} in a volume, also after 'stack rm'",
                            spec.name, mount.target
                        ));
                    }

                    mount.source = name;
                    let labels = &mut mount.volume_options.get_or_insert_default().labels;
                    labels.insert(NAMESPACE_LABEL.to_owned(), stack.name.clone());
                }
                Fate::Disposable => {}
                Fate::Undecided(cause) => {
                    return Err(Undecided {
                        service: spec.name.clone(),
                        target: mount.target.clone(),
                        cause,
                    });
                }
            }
        }

        let spec = &mut service.spec;
        spec.task_template.container_spec.mounts = mounts;

        if keeps_image_volumes(spec, running) {
            let label = spec.labels.entry(IMAGE_VOLUMES.to_owned());
            label.or_insert_with(|| KEEP.to_owned());
        }
    }
    Ok(remarks)
}

/// Returns true if a service keeps the volumes of its image unless its file says otherwise. A deployed service keeps
/// its current setting, since a kept volume hides the files that a new image has at that path.
fn keeps_image_volumes(spec: &ServiceSpec, running: Option<&ServiceSpec>) -> bool {
    match running {
        Some(running) => running
            .labels
            .get(IMAGE_VOLUMES)
            .is_some_and(|value| value == KEEP),
        None => !spec.mode.is_job() && spec.tasks_at_once().is_some_and(|tasks| tasks <= 1),
    }
}

/// What happens to an anonymous volume.
enum Fate {
    /// It is kept under this name.
    Named(String),
    /// It holds no data, so each task gets a new one, and the service is not tied to a node.
    Disposable,
    /// The file has to say which of the two, for this reason.
    Undecided(&'static str),
}

/// Decides whether an anonymous volume gets a name, and which. `running` is the deployed spec of the service, if any.
fn decide(
    service: &StackService,
    owner: &str,
    mount: &Mount,
    running: Option<&ServiceSpec>,
) -> Fate {
    let spec = &service.spec;
    let target = clean_path(&mount.target);
    let deployed = running
        .iter()
        .flat_map(|running| &running.task_template.container_spec.mounts)
        .find(|old| clean_path(&old.target) == target);
    let single = name_for_target(owner, &target);
    let per_replica = format!("{single}{SLOT_SUFFIX}");
    let deployed_name = deployed.map(|old| &old.source);
    let has_replicas = spec.tasks_at_once().is_some_and(|tasks| tasks > 1);

    // A volume that already has a name keeps it, whatever else changes.
    if deployed_name == Some(&per_replica) {
        // A standby allows no template in a volume's name. For the first replica, both forms name the same volume.
        if spec.labels.contains_key(STANDBY) && !has_replicas {
            return Fate::Named(single);
        }
        return Fate::Named(per_replica);
    }

    if deployed_name != Some(&single) {
        if mount.read_only || spec.mode.is_job() {
            return Fate::Disposable;
        }

        let choice = spec.labels.get(IMAGE_VOLUMES);
        let cannot_be_copied = has_replicas && spec.labels.contains_key(STANDBY);
        let doubt = if cannot_be_copied {
            Some("is one for each replica, which a standby cannot copy")
        } else if deployed.is_some_and(is_anonymous) {
            Some("is deployed to end with each task")
        } else {
            may_hold_code(service, &target)
                .then_some("would hide the files of each later image if it were kept")
        };
        match (doubt, choice) {
            (Some(_), Some(choice)) if choice != KEEP => return Fate::Disposable,
            (Some(cause), _) if choice.is_none() || cannot_be_copied => {
                return Fate::Undecided(cause);
            }
            (Some(_) | None, _) => {}
        }
    }

    Fate::Named(if has_replicas { per_replica } else { single })
}

/// Returns true if the files that the image has at a target may be the project's own, such as its dependencies: the
/// project builds the image, or the volume uncovers them within a mount of its files.
fn may_hold_code(service: &StackService, target: &str) -> bool {
    let mut binds = service.binds.iter();
    service.build.is_some() || binds.any(|bind| Path::new(target).starts_with(&bind.target))
}

#[cfg(test)]
mod tests {
    use shoal_protocol::spec::templates::{TaskContext, volume_names};

    use super::*;
    use crate::tests::fixture::Fixture;
    use shoal_project::short_hash;

    fn file(keys: &str) -> String {
        format!("services: {{db: {{image: i, {keys}}}}}")
    }

    /// Returns the named volumes of a replica of the deployed service.
    fn volumes(fixture: &Fixture, slot: u32) -> Vec<String> {
        let context = TaskContext {
            slot: slot.to_string(),
            ..TaskContext::default()
        };
        let template = &fixture.cluster.services["s_db"].spec.task_template;
        Vec::from_iter(volume_names(&template.container_spec.mounts, &context))
    }

    #[test]
    fn each_replica_keeps_a_volume_of_its_own_through_every_change() {
        let mut fixture = Fixture::new();
        fixture.deploy(&file("volumes: [/var/lib/db]"));
        // Deployed data are found by this name, so it must never change.
        let first = format!("s_db_var-lib-db-{}", short_hash("s_db\0/var/lib/db"));
        assert_eq!(volumes(&fixture, 1), [first.as_str()]);
        assert_eq!(fixture.deploy(&file("volumes: [/var/lib/db]")), [""; 0]);
        for keys in [
            "user: other",
            "deploy: {update_config: {order: start-first}}",
            "scale: 3",
            "scale: 1",
        ] {
            fixture.deploy(&file(&format!("volumes: [/var/lib/db/], {keys}")));
            assert_eq!(volumes(&fixture, 1), [first.as_str()], "{keys}");
        }
        assert_eq!(volumes(&fixture, 2), [format!("{first}-2")]);
        fixture.deploy(&file("volumes: [/var/lib/db], labels: [shoal.standby=1m]"));
        assert_eq!(volumes(&fixture, 1), [first]);
    }

    #[test]
    fn a_volume_is_kept_whatever_its_name_unless_the_file_has_to_choose() {
        let discard = "labels: [shoal.image-volumes=discard]";
        let nested = "volumes: ['./src:/app:ro', /app/node_modules]";
        for (keys, want) in [
            ("volumes: [/app/node_modules, /tmp]".to_owned(), Ok(2)),
            (format!("volumes: [/data], {discard}"), Ok(1)),
            (
                "volumes: [{type: volume, target: /d, read_only: true}]".to_owned(),
                Ok(0),
            ),
            (
                "volumes: [/work], deploy: {mode: replicated-job}".to_owned(),
                Ok(0),
            ),
            (
                nested.to_owned(),
                Err("would hide the files of each later image"),
            ),
            (
                "volumes: [/data], build: .".to_owned(),
                Err("would hide the files"),
            ),
            (format!("{nested}, {discard}"), Ok(0)),
            (
                format!("{nested}, labels: [shoal.image-volumes=keep]"),
                Ok(1),
            ),
            (
                "volumes: [/d], scale: 2, labels: [shoal.standby=1m]".to_owned(),
                Err("a standby cannot copy"),
            ),
        ] {
            let mut fixture = Fixture::new();
            match (fixture.plan(&file(&keys)), want) {
                (Ok(draft), Ok(count)) => {
                    fixture.apply(&draft);
                    assert_eq!(volumes(&fixture, 1).len(), count, "{keys}");
                }
                (Err(refusal), Err(text)) => assert!(refusal.contains(text), "{keys}: {refusal}"),
                (got, want) => panic!("{keys}: {got:?} instead of {want:?}"),
            }
        }
    }

    #[test]
    fn a_new_service_with_one_task_at_a_time_keeps_the_volumes_of_its_image() {
        for (first, then, want) in [
            ("user: a", "user: b", Some(KEEP)),
            ("user: a", "scale: 3", Some(KEEP)),
            ("scale: 3", "user: a", None),
            (
                "user: a",
                "deploy: {update_config: {order: start-first}}",
                Some(KEEP),
            ),
            (
                "user: a",
                "labels: [shoal.image-volumes=discard]",
                Some("discard"),
            ),
        ] {
            let mut fixture = Fixture::new();
            fixture.deploy(&file(first));
            fixture.deploy(&file(then));
            let label = fixture.cluster.services["s_db"]
                .spec
                .labels
                .get(IMAGE_VOLUMES);
            assert_eq!(label.map(String::as_str), want, "{first}, then {then}");
        }
    }

    #[test]
    fn a_deployed_anonymous_volume_is_not_replaced() {
        let mut fixture = Fixture::new();
        let file = file("volumes: [/data]");
        fixture.deploy(&file);
        let deployed = &mut fixture.cluster.services.get_mut("s_db").unwrap().spec;
        let mount = &mut deployed.task_template.container_spec.mounts[0];
        (mount.source, mount.volume_options) = (String::new(), None);
        let refusal = fixture.plan(&file).unwrap_err();
        assert!(
            refusal.contains("shoal.image-volumes: discard"),
            "{refusal}"
        );

        fixture.deploy(&file.replace("i,", "i, deploy: {labels: {shoal.image-volumes: discard}},"));
        assert_eq!(volumes(&fixture, 1), [""; 0]);
    }
}
