//! Detects whether a container has persistent data on this host. If the host is lost, such a task should wait for its
//! return.
//!
//! This is based on the kernel's mount table rather than the container's settings, which do not distinguish a directory
//! from a file or a socket, or a local disk from storage that all machines share.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use shoal_protocol::spec::image_volumes;
use shoal_protocol::value::UnnamedVolumes;

use super::sent_files::COPIES_DIRECTORY;
use crate::mount_table;

/// Local file systems that the kernel lists as `nodev`.
const WITHOUT_DEVICE: [&str; 2] = ["overlay", "zfs"];

/// Maximum number of unnamed volumes that a task reports, and maximum length of their paths in bytes.
const UNNAMED_VOLUMES_MAX: usize = 32;
const TARGET_BYTES_MAX: usize = 512;

/// What a running container can write to.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Written {
    /// See [`shoal_protocol::value::TaskReport::keeps_data`].
    pub keeps_data: bool,
    /// See [`shoal_protocol::value::TaskReport::unnamed_volumes`].
    pub unnamed_volumes: Option<UnnamedVolumes>,
}

/// The storage behind a writable mount.
#[derive(Debug, PartialEq, Eq)]
enum Backing {
    /// A named volume or a host path.
    Named,
    /// The volume with this name, which is kept for one of the image's `VOLUME` directories.
    Image(String),
    /// A volume that is removed with the container.
    Anonymous,
}

/// Returns what a container can write to on this machine's disks. `pid` is any of its processes. Volumes in a directory
/// that is named in `ephemeral` are removed with the container. Reports nothing if the mounts cannot be read.
pub fn written(pid: u32, ephemeral: &[String]) -> Written {
    let (Ok(mounts), Ok(kinds)) = (
        fs::read_to_string(format!("/proc/{pid}/mountinfo")),
        fs::read_to_string("/proc/filesystems"),
    ) else {
        return Written::default();
    };

    let root = PathBuf::from(format!("/proc/{pid}/root"));
    let mut keeps_data = false;
    let mut unnamed = UnnamedVolumes::new();
    for (point, backing) in writable(&mounts, &kinds, ephemeral) {
        let target = point.to_string_lossy();
        match backing {
            Backing::Named => {
                let inside = root.join(point.trim_prefix("/"));
                keeps_data |= fs::symlink_metadata(inside).is_ok_and(|status| status.is_dir());
            }
            Backing::Image(name) => add_unnamed(&mut unnamed, &target, &name),
            Backing::Anonymous => add_unnamed(&mut unnamed, &target, ""),
        }
    }

    Written {
        keeps_data,
        unnamed_volumes: Some(unnamed),
    }
}

/// Adds a volume to those that a task reports, within the limits of a report. `volume` is empty for an anonymous one.
pub fn add_unnamed(unnamed: &mut UnnamedVolumes, target: &str, volume: &str) {
    if unnamed.len() < UNNAMED_VOLUMES_MAX && target.len() <= TARGET_BYTES_MAX {
        unnamed.insert(target.to_owned(), volume.to_owned());
    }
}

/// Returns the mount points of a container at which it can write to this machine's disks or to a volume of its image,
/// except its root and its copies of sent files. Source: proc(5), `mountinfo` and `filesystems`.
fn writable(mounts: &str, kinds: &str, ephemeral: &[String]) -> Vec<(PathBuf, Backing)> {
    let local: BTreeSet<&str> = kinds
        .lines()
        .filter_map(|line| line.strip_prefix('\t'))
        .chain(WITHOUT_DEVICE)
        .collect();

    let mut found = Vec::new();
    for mount in mount_table::parse(mounts) {
        if mount.point == Path::new("/") || !mount.is_writable {
            continue;
        }
        if let Some(backing) = backing(&mount.source.to_string_lossy(), ephemeral)
            && (backing != Backing::Named || local.contains(mount.kind.as_str()))
        {
            found.push((mount.point, backing));
        }
    }
    found
}

/// Classifies the source of a mount by the directories above it. Returns `None` for a file that shoal provides.
fn backing(source: &str, ephemeral: &[String]) -> Option<Backing> {
    for name in source.split('/') {
        if name == COPIES_DIRECTORY {
            return None;
        }
        if image_volumes::keeper(name).is_some() {
            return Some(Backing::Image(name.to_owned()));
        }
        if ephemeral.iter().any(|other| other == name) {
            // The container's own directory also contains files such as /etc/hosts.
            return source.ends_with("/_data").then_some(Backing::Anonymous);
        }
    }
    Some(Backing::Named)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writable_filesystems_of_this_machines_disks_hold_data() {
        let kinds = "nodev\tproc\nnodev\ttmpfs\nnodev\toverlay\nnodev\tnfs4\n\text4\n";
        let image = "web_tmp-1a2b3c4d.image-0123456789ab";
        for (line, want) in [
            ("1 0 0:5 / / rw - overlay overlay rw,upperdir=a", None),
            (
                "2 1 254:0 /v/_data /var/lib/my\\040data rw,noatime master:1 - ext4 /dev/vda rw",
                Some(("/var/lib/my data", Backing::Named)),
            ),
            (
                "2 1 0:6 /v /data rw - overlay overlay rw",
                Some(("/data", Backing::Named)),
            ),
            (
                "2 1 254:0 /containers/task/volumes/0/_data /data rw - ext4 /dev/vda rw",
                Some(("/data", Backing::Anonymous)),
            ),
            (
                "2 1 254:0 /containers/task/hosts /etc/hosts rw - ext4 /dev/vda rw",
                None,
            ),
            (
                &format!("2 1 254:0 /volumes/{image}/_data /tmp rw - ext4 /dev/vda rw"),
                Some(("/tmp", Backing::Image(image.to_owned()))),
            ),
            (
                &format!("2 1 0:8 /volumes/{image}/_data /tmp rw - nfs4 server:/x rw"),
                Some(("/tmp", Backing::Image(image.to_owned()))),
            ),
            (
                "2 1 254:0 /task-copies/1/0 /etc/app rw - ext4 /dev/vda rw",
                None,
            ),
            ("2 1 254:0 /v /data ro,noatime - ext4 /dev/vda rw", None),
            ("2 1 254:0 /v /data rw - ext4 /dev/vda ro", None),
            ("2 1 0:7 /x /run/secrets/key ro - tmpfs tmpfs rw", None),
            ("2 1 0:8 / /shared rw - nfs4 server:/x rw", None),
            ("2 1 0:9 / /proc rw - proc proc rw", None),
            ("not a mount", None),
        ] {
            assert_eq!(
                writable(line, kinds, &["task".to_owned()]).pop(),
                want.map(|(point, backing)| (PathBuf::from(point), backing)),
                "{line}"
            );
        }
    }
}
