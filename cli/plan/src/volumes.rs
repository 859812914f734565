//! Checks what a plan means for the data in volumes. The daemon enforces the rules; this module reports them early.

use std::collections::BTreeSet;

use shoal_protocol::docker_api::KnownVolume;
use shoal_protocol::record::SlotName;
use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::spec::image_volumes::{DATA_OF, Owner, are_kept, keeper};
use shoal_protocol::spec::mount::clean_path;

use crate::cluster::Cluster;
use crate::draft::Draft;
use crate::error::PlanError;
use crate::translation::renames;

/// Returns the volumes of a service that its file declares as external: only they lack the label of the stack.
pub(crate) fn external(spec: &ServiceSpec) -> impl Iterator<Item = &str> {
    let mounts = spec
        .common_mounts()
        .filter(|mount| mount.owning_stack().is_none());
    mounts.map(|mount| mount.source.as_str())
}

/// Rejects external volumes that exist nowhere, as Compose does. A node would create them empty.
pub(crate) fn check_external(draft: &Draft, cluster: &Cluster) -> Result<(), PlanError> {
    let planned = draft.services.iter().map(|step| &step.spec);
    let mut missing: BTreeSet<&str> = planned.clone().flat_map(external).collect();
    missing.retain(|name| !cluster.volumes.contains_key(*name));

    // The first task of these services creates the volume.
    for service in cluster.services.values() {
        for mount in service.spec.common_mounts() {
            missing.remove(mount.source.as_str());
        }
    }
    for spec in planned {
        for mount in spec.common_mounts() {
            if external(spec).all(|name| name != mount.source) {
                missing.remove(mount.source.as_str());
            }
        }
    }

    let errors = missing
        .into_iter()
        .map(|name| PlanError::MissingVolume(name.to_owned()))
        .collect();
    PlanError::ensure_none(errors)
}

/// Warns about each service that will wait for its data or lose its standby, and asks about each that would start
/// without its data. A standby that was added by `service update` is not in the file.
pub(crate) fn warn(draft: &mut Draft, cluster: &Cluster) {
    let mut left_behind = Vec::new();
    for spec in draft.services.iter().map(|step| &step.spec) {
        let name = &spec.name;
        for volume in &cluster.known_volumes {
            let is_mounted = spec
                .common_mounts()
                .any(|mount| mount.source == volume.name);
            if is_mounted && volume.services.contains(name) && !volume.outage.is_empty() {
                let outage = &volume.outage;
                draft
                    .warnings
                    .push(format!("{name} waits for its data: {outage}"));
            }
        }

        left_behind.extend(match cluster.spec(name) {
            Some(running) => dropped_image_volumes(spec, running, draft, cluster),
            None => former_volumes(spec, draft, cluster),
        });

        let had_standby = cluster.spec(name).and_then(ServiceSpec::standby).is_some();
        if had_standby && spec.standby().is_none() {
            draft.warnings.push(format!(
                "{name} loses the standby copy of its volumes, which is removed in a day; to keep it, deploy with the \
                 label shoal.standby"
            ));
        }
    }

    for message in left_behind {
        draft.ask_without_copy(message);
    }
}

/// Describes a new service that does not get the data of a removed one of its name.
fn former_volumes(spec: &ServiceSpec, draft: &Draft, cluster: &Cluster) -> Option<String> {
    let name = &spec.name;
    if spec.labels.contains_key(DATA_OF) {
        return None;
    }

    let is_known = |volume: &str| {
        cluster
            .known_volumes
            .iter()
            .any(|known| known.name == volume)
    };
    let starts_empty = spec.written_volumes().any(|volume| !is_known(volume));
    let left = unmounted(draft, cluster, |volume| {
        is_image_volume_of(name, &volume.name) || starts_empty && volume.services.contains(name)
    })?;
    Some(format!(
        "{name} starts without the data of its removed predecessor, which stays in volume {left}; to use it, mount that \
         as an external volume"
    ))
}

/// Describes a service whose present image has left data behind, so that a second deployment does not accept that.
fn dropped_image_volumes(
    spec: &ServiceSpec,
    running: &ServiceSpec,
    draft: &Draft,
    cluster: &Cluster,
) -> Option<String> {
    let container = &spec.task_template.container_spec;
    let is_same_image = container.image == running.task_template.container_spec.image;
    if !is_same_image || !are_kept(&spec.labels, SlotName::Replica(1)) {
        return None;
    }

    // A path that has got a mount was the subject of an earlier question.
    let owner = renames::owner(spec, cluster);
    let targets = container
        .mounts
        .iter()
        .map(|mount| clean_path(&mount.target));
    let replaced: Vec<String> = targets.map(|target| owner.volume(&target)).collect();
    let left = unmounted(draft, cluster, |volume| {
        owner.has(&volume.name) && !replaced.contains(&volume.name)
    })?;
    Some(format!(
        "{} runs without the data in volume {left}, which its image does not declare; return to the earlier image, \
         mount that volume as an external one, or remove it with 'shoal volume rm'",
        spec.name
    ))
}

/// Lists the volumes with data that meet a condition, and that no service mounts or is about to.
fn unmounted(
    draft: &Draft,
    cluster: &Cluster,
    condition: impl Fn(&KnownVolume) -> bool,
) -> Option<String> {
    let planned = draft
        .services
        .iter()
        .flat_map(|step| step.spec.common_mounts());
    let planned: BTreeSet<&String> = planned.map(|mount| &mount.source).collect();

    let mut left = Vec::new();
    for volume in cluster
        .known_volumes
        .iter()
        .filter(|volume| !volume.is_unwritten)
    {
        if volume.mounted_by.is_empty() && !planned.contains(&volume.name) && condition(volume) {
            left.push(format!("{} on {}", volume.name, volume.hostname));
        }
    }
    (!left.is_empty()).then(|| left.join(", "))
}

/// Returns true if a volume was made for the image of a service with this name, whatever its identifier was.
fn is_image_volume_of(service: &str, volume: &str) -> bool {
    let Some(id) = keeper(volume) else {
        return false;
    };
    let owner = Owner {
        name: service.to_owned(),
        id: id.to_owned(),
    };

    // The target's part of the name has no underscore, so a further one belongs to a longer name of a service.
    let rest = volume.get(service.len() + 1..).unwrap_or_default();
    owner.has(volume) && !rest.contains('_')
}

/// Describes each volume with data that a service has left without the plan announcing it. A draft cannot know which
/// volumes a new image declares.
pub fn unannounced(draft: &Draft, before: &Cluster, after: &[KnownVolume]) -> Vec<String> {
    let mut announced = [draft.warnings.clone(), draft.describe()].concat();
    let changes = draft.services.iter().flat_map(|step| &step.changes);
    announced.extend(changes.map(ToString::to_string));
    let mut warnings = Vec::new();
    for volume in after.iter().filter(|volume| keeper(&volume.name).is_some()) {
        let place = describe(volume);
        if is_named_in(&announced, volume) {
            continue;
        }

        let mut known = before.known_volumes.iter();
        let earlier =
            known.find(|known| known.name == volume.name && known.node_id == volume.node_id);
        // A volume that was left behind is no longer mounted, so only the earlier snapshot names its service.
        let Some(service) = earlier.unwrap_or(volume).mounted_by.first() else {
            continue;
        };
        if draft.services.iter().all(|step| step.spec.name != *service) {
            continue;
        }

        let mut mounted = before.volumes_mounted_by(service);
        let old_volume = mounted.find(|old| {
            old.name != volume.name && !old.is_unwritten && !is_named_in(&announced, old)
        });
        match (earlier, old_volume) {
            (Some(_), _) if !volume.left_by.is_empty() && !volume.is_unwritten => warnings.push(format!(
                "{service} no longer mounts {place}, where its earlier data stays"
            )),
            (None, Some(old_volume)) => warnings.push(format!(
                "{service}: its image declares a new directory for data, which has started empty in {place}; if the \
                 program now looks there, its earlier data is still in volume {}",
                old_volume.name
            )),
            _ => {}
        }
    }
    warnings
}

fn describe(volume: &KnownVolume) -> String {
    format!("volume {} on node {}", volume.name, volume.hostname)
}

fn is_named_in(lines: &[String], volume: &KnownVolume) -> bool {
    let place = describe(volume);
    lines.iter().any(|line| line.contains(&place))
}

#[cfg(test)]
mod tests {

    use std::assert_matches;

    use shoal_protocol::docker_api::{KnownVolume, NodeVolumes};

    use crate::tests::fixture::Fixture;
    use crate::translation::renames;

    fn file(volume: &str) -> String {
        format!("services: {{db: {{image: i, volumes: ['db:/data']}}}}\nvolumes: {{db: {volume}}}")
    }

    /// Lets the cluster remember a volume of `s_db` on n2, which does not answer.
    fn lose_node(fixture: &mut Fixture, volume: &str) {
        fixture.cluster.known_volumes = vec![KnownVolume {
            name: volume.to_owned(),
            node_id: "n2".to_owned(),
            services: vec!["s_db".to_owned()],
            outage: "node n2 is down".to_owned(),
            ..KnownVolume::default()
        }];
        fixture.up = vec!["n1"];
        let answer = NodeVolumes {
            id: "n1".to_owned(),
            ..NodeVolumes::default()
        };
        fixture.cluster.set_volumes(&[answer]);
    }

    #[test]
    fn an_external_volume_has_to_exist_on_a_node_that_is_up_or_down() {
        let mut fixture = Fixture::new();
        let file = file("{external: true}");
        let error = fixture.plan(&file).unwrap_err();
        assert!(error.contains("shoal volume create db"), "{error}");

        lose_node(&mut fixture, "db");
        let warnings = fixture.plan(&file).unwrap().warnings;
        assert_eq!(warnings, ["s_db waits for its data: node n2 is down"]);
    }

    #[test]
    fn a_service_that_is_created_again_is_told_of_its_former_image_volume() {
        let file = "services: {db: {image: i}, web: {image: i}}";
        let mut fixture = Fixture::new();
        lose_node(&mut fixture, "s_db_data-1a2b3c4d.image-e8ewvfzqmnj9");

        let warnings = fixture.plan(file).unwrap().warnings;
        assert_matches!(&warnings[..], [only] if only.starts_with("s_db starts without"),
            "{warnings:?}"
        );

        fixture.deploy(file);
        assert!(fixture.plan(file).unwrap().warnings.is_empty());
    }

    #[test]
    fn a_service_that_is_deployed_again_with_a_new_volume_is_a_question() {
        for (volume, is_asked) in [("old", false), ("new", true)] {
            let mut fixture = Fixture::new();
            lose_node(&mut fixture, "s_old");

            let file = format!(
                "services: {{db: {{image: i, volumes: ['{volume}:/d']}}}}\nvolumes: {{{volume}: }}"
            );
            let changes = fixture.plan(&file).unwrap().question.changes;
            assert_eq!(
                changes.concat().contains("stays in volume s_old"),
                is_asked,
                "{changes:?}"
            );
        }
    }

    #[test]
    fn data_that_an_image_has_left_behind_stays_a_question() {
        for (keys, is_asked) in [
            ("image: i", true),
            ("image: earlier", false),
            ("image: i, volumes: [/data]", false),
            ("image: i, labels: [shoal.image-volumes=discard]", false),
        ] {
            let mut fixture = Fixture::new();
            fixture.deploy("services: {db: {image: i}}");
            let owner = renames::owner(fixture.cluster.spec("s_db").unwrap(), &fixture.cluster);
            lose_node(&mut fixture, &owner.volume("/data"));

            let draft = fixture
                .plan(&format!("services: {{db: {{{keys}}}}}"))
                .unwrap();
            assert_eq!(!draft.question.changes.is_empty(), is_asked, "{keys}");
        }
    }

    #[test]
    fn a_new_service_is_not_told_of_the_image_volume_of_a_longer_name() {
        let mut fixture = Fixture::new();
        lose_node(&mut fixture, "s_db_old_data-1a2b3c4d.image-e8ewvfzqmnj9");

        let draft = fixture.plan("services: {db: {image: i}}").unwrap();
        assert!(draft.warnings.is_empty(), "{:?}", draft.warnings);
    }

    #[test]
    fn a_directory_is_not_created_again_while_the_node_of_its_volume_is_away() {
        let file = "services: {db: {image: i, volumes: ['./data:/data']}}";
        let mut fixture = Fixture::new();
        fixture.write("data/table", "seed");
        let first = fixture.plan(file).unwrap();
        lose_node(&mut fixture, first.storage[0].volume.as_ref().unwrap());

        let again = fixture.plan(file).unwrap();
        assert!(again.storage.is_empty());
        assert!(again.warnings.concat().contains("node n2 is down"));
    }
}
