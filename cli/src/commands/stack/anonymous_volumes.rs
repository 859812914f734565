//! Gives names to the anonymous volumes of a Compose file. Pure.
//!
//! Compose passes such a volume from a container to its successor, while a node removes it with its task. A named
//! volume outlives the task, and the scheduler places the next task on its node.

use std::path::Path;

use shoal_compose::{NAMESPACE_LABEL, Stack};
use shoal_protocol::spec::image_volumes::{IMAGE_VOLUMES, KEEP, name_for_target};
use shoal_protocol::spec::mount::clean_path;
use shoal_protocol::spec::standby::STANDBY;
use shoal_protocol::spec::{Mount, ServiceSpec};

use super::cluster::Cluster;
use super::remarks::Remarks;
use super::renames::{self, is_anonymous};

/// Names of directories with dependencies or build results. A volume there only keeps a bind mount from hiding the
/// image's files, and would hide those of the next image if it were kept.
const IMAGE_DIRECTORIES: [&str; 12] = [
    ".angular",
    ".next",
    ".nuxt",
    ".svelte-kit",
    ".venv",
    "__pycache__",
    "_build",
    "bower_components",
    "dist",
    "node_modules",
    "vendor",
    "venv",
];
/// Directories whose files are not expected to persist.
const SCRATCH_DIRECTORIES: [&str; 4] = ["/run", "/tmp", "/var/run", "/var/tmp"];
/// The suffix of the name if each replica has a volume. The first replica keeps the name of a single one.
const SLOT_SUFFIX: &str = r#"{{if ne .Task.Slot "1"}}-{{.Task.Slot}}{{end}}"#;

/// Names the anonymous volumes that may hold data. Warns about each of those that cannot be kept.
pub(super) fn name(stack: &mut Stack, cluster: &Cluster) -> Remarks {
    let mut remarks = Remarks::default();
    for spec in stack.services.iter_mut().map(|service| &mut service.spec) {
        let running = cluster.spec(&spec.name);
        let owner = renames::owner(spec, cluster).name;

        let mut mounts = spec.task_template.container_spec.mounts.clone();
        for mount in mounts.iter_mut().filter(|mount| is_anonymous(mount)) {
            match decide(spec, &owner, mount, running) {
                Fate::Named(name) => {
                    let mut deployed = running.iter().flat_map(|old| &old.task_template.container_spec.mounts);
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
                Fate::DisposableByName => remarks.notes.push(format!(
                    "each task of {} starts with a new {}, as its name suggests that it holds no data; to keep it, \
                     mount a named volume",
                    spec.name, mount.target
                )),
                Fate::Lost(cause) => remarks.warnings.push(format!(
                    "{}: each new task starts with an empty {}, as {cause}; to keep its data, copy it into a named \
                     volume and mount that",
                    spec.name, mount.target
                )),
            }
        }
        spec.task_template.container_spec.mounts = mounts;

        if keeps_image_volumes(spec, running) {
            let label = spec.labels.entry(IMAGE_VOLUMES.to_owned());
            label.or_insert_with(|| KEEP.to_owned());
        }
    }
    remarks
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
    /// The same, but this is only guessed from its target, and it is not deployed yet.
    DisposableByName,
    /// Each task gets a new one for this reason, although it may hold data.
    Lost(&'static str),
}

/// Decides whether an anonymous volume gets a name, and which. `running` is the deployed spec of the service, if any.
fn decide(spec: &ServiceSpec, owner: &str, mount: &Mount, running: Option<&ServiceSpec>) -> Fate {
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
        if holds_no_data(&target) {
            // The user is told of this guess only by the deployment that introduces it.
            return match deployed {
                Some(old) if is_anonymous(old) => Fate::Disposable,
                Some(_) | None => Fate::DisposableByName,
            };
        }
        // Naming the volume now would itself replace the running task with one whose volume is empty.
        if deployed.is_some_and(is_anonymous) {
            return Fate::Lost("it was deployed with a volume for each task");
        }
        if has_replicas && spec.labels.contains_key(STANDBY) {
            return Fate::Lost("a standby cannot copy a volume for each replica");
        }
    }

    Fate::Named(if has_replicas { per_replica } else { single })
}

fn holds_no_data(target: &str) -> bool {
    let path = Path::new(target);
    SCRATCH_DIRECTORIES.contains(&target)
        || IMAGE_DIRECTORIES.iter().any(|name| path.ends_with(name))
}

#[cfg(test)]
mod tests {
    use shoal_protocol::spec::templates::{TaskContext, volume_names};

    use super::*;
    use crate::commands::stack::short_hash;
    use crate::commands::stack::testing::Fixture;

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
    fn a_volume_stays_with_its_task_if_it_has_no_data_or_with_a_warning() {
        for (keys, want) in [
            ("volumes: [/app/node_modules, /tmp]", ""),
            ("volumes: [{type: volume, target: /d, read_only: true}]", ""),
            ("volumes: [/work], deploy: {mode: replicated-job}", ""),
            (
                "volumes: [/d], scale: 2, labels: [shoal.standby=1m]",
                "starts with an empty /d, as a standby cannot copy",
            ),
        ] {
            let mut fixture = Fixture::new();
            let plan = fixture.plan(&file(keys)).unwrap();
            let warnings = plan.warnings.concat();
            assert!(
                warnings.contains(want) && warnings.is_empty() == want.is_empty(),
                "{keys}: {warnings}"
            );
            fixture.apply(&plan);
            assert_eq!(volumes(&fixture, 1), [""; 0], "{keys}");
        }
    }

    #[test]
    fn a_guess_by_name_is_told_once() {
        let mut fixture = Fixture::new();
        let file = file("volumes: [/app/node_modules]");
        let lines = fixture.deploy(&file).concat();
        assert!(
            lines.contains("/app/node_modules, as its name suggests"),
            "{lines}"
        );
        assert_eq!(fixture.deploy(&file), [""; 0]);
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
        let plan = fixture.plan(&file).unwrap();
        assert_eq!(plan.describe(false), [""; 0]);
        assert!(plan.warnings.concat().contains("an empty /data"));
    }
}
