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

/// Returns a volume mount for each directory that an image declares. The volumes are anonymous unless they are kept.
pub fn mounts(plan: &ContainerPlan, declared: impl Iterator<Item = String>) -> Vec<Mount> {
    let owner = Owner::of(
        plan.service,
        &plan.service_name,
        &plan.context.service_labels,
    );

    let mut mounts = Vec::new();
    for target in uncovered(declared, &plan.spec.mounts) {
        let source = if are_kept(plan) {
            owner.volume(&target)
        } else {
            String::new()
        };
        mounts.push(Mount {
            kind: MountKind::Volume,
            source,
            target,
            ..Mount::default()
        });
    }
    mounts
}

/// Returns the declared directories that need a volume.
///
/// Directories below a mount of the service get none. Docker would hide that part of the service's volume behind an
/// anonymous one, whose data is lost with each update. `/dev`, `/proc` and `/sys` get none either.
fn uncovered(declared: impl Iterator<Item = String>, mounts: &[Mount]) -> Vec<String> {
    let mut paths: Vec<String> = declared
        .map(|path| clean_path(&path))
        .filter(|path| !is_covered(Path::new(path), mounts))
        .collect();
    paths.sort_unstable();
    paths.dedup();
    paths
}

/// Reports whether `path` is at or below one of `mounts` or a kernel file system.
fn is_covered(path: &Path, mounts: &[Mount]) -> bool {
    mounts
        .iter()
        .map(|mount| mount.target.as_str())
        .chain(["/dev", "/proc", "/sys"])
        .any(|target| path.starts_with(target))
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
