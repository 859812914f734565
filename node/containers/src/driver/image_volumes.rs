//! Turns the `VOLUME` directories of an image into mounts, for both drivers.

use std::path::Path;

use shoal_control::task::ContainerPlan;
use shoal_protocol::spec::image_volumes::Owner;
use shoal_protocol::spec::mount::{MountKind, clean_path};
use shoal_protocol::spec::{Mount, image_volumes};

/// Returns true if the volumes of a container's image outlive it.
pub fn are_kept(plan: &ContainerPlan) -> bool {
    image_volumes::are_kept(&plan.context.service_labels, plan.slot)
}

/// Returns a volume for each directory that an image declares: an anonymous one, unless the container keeps them.
pub fn mounts(plan: &ContainerPlan, declared: impl Iterator<Item = String>) -> Vec<Mount> {
    let owner = Owner::of(
        plan.service,
        &plan.service_name,
        &plan.context.service_labels,
    );
    let volume = |target: String| Mount {
        kind: MountKind::Volume,
        source: if are_kept(plan) {
            owner.volume(&target)
        } else {
            String::new()
        },
        target,
        ..Mount::default()
    };
    let targets = uncovered(declared, &plan.spec.mounts);
    targets.into_iter().map(volume).collect()
}

/// Returns the declared directories that need a volume.
///
/// Those below a mount of the service get none. Docker hides that part of the service's volume behind an anonymous one,
/// so its data is lost with each update. `/dev`, `/proc` and `/sys` get none either.
fn uncovered(declared: impl Iterator<Item = String>, mounts: &[Mount]) -> Vec<String> {
    let targets = mounts
        .iter()
        .map(|mount| mount.target.as_str())
        .chain(["/dev", "/proc", "/sys"]);
    let is_covered = |path: &String| {
        targets
            .clone()
            .any(|target| Path::new(path).starts_with(target))
    };
    let mut paths: Vec<String> = declared
        .map(|path| clean_path(&path))
        .filter(|path| !is_covered(path))
        .collect();
    paths.sort_unstable();
    paths.dedup();
    paths
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_of_the_image_hide_no_mount_of_the_service() {
        let mounts = [Mount {
            target: "/var/lib/db".to_owned(),
            ..Mount::default()
        }];
        let declared = [
            "/var/lib/db/data",
            "/var/lib/db",
            "/var/lib/dbs",
            "srv//a/../b/",
            "/srv/b",
            "/sys/fs/cgroup",
        ];
        let targets = uncovered(declared.map(str::to_owned).into_iter(), &mounts);
        assert_eq!(targets, ["/srv/b", "/var/lib/dbs"]);
    }
}
