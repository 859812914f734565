//! Detects whether a container has persistent data on this host. If the host is lost, such a task should wait for its
//! return.
//!
//! The kernel's list of mounts decides, not the container's settings: those do not tell a directory from a file or a
//! socket, nor a local disk from storage that all machines share.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

use shoal_protocol::spec::image_volumes;

use super::sent_files::COPIES_DIRECTORY;

/// Filesystems on this machine's disks that the kernel lists as having no device.
const WITHOUT_DEVICE: [&str; 2] = ["overlay", "zfs"];

/// Returns true if a container can write to a directory of this machine that outlives the container: a volume or a bind
/// mount. `pid` is any process of the container. Volumes in a directory with a name in `ephemeral` end with the
/// container, as its copies of sent files do, and those of its image are not waited for. If the mounts cannot be read,
/// returns false.
pub fn keeps_data(pid: u32, ephemeral: &[String]) -> bool {
    let (Ok(mounts), Ok(kinds)) = (
        fs::read_to_string(format!("/proc/{pid}/mountinfo")),
        fs::read_to_string("/proc/filesystems"),
    ) else {
        return false;
    };
    let is_directory = |point: &PathBuf| {
        let point = point.strip_prefix("/").unwrap_or(point);
        fs::symlink_metadata(PathBuf::from(format!("/proc/{pid}/root")).join(point))
            .is_ok_and(|status| status.is_dir())
    };
    writable(&mounts, &kinds, ephemeral)
        .iter()
        .any(is_directory)
}

/// Returns the mount points of a container at which it can write to this machine's disks, except its root. Source:
/// proc(5), `mountinfo` and `filesystems`.
fn writable(mounts: &str, kinds: &str, ephemeral: &[String]) -> Vec<PathBuf> {
    let local: BTreeSet<&str> = kinds
        .lines()
        .filter_map(|line| line.strip_prefix('\t'))
        .chain(WITHOUT_DEVICE)
        .collect();
    let point = |line: &str| {
        let (mount, filesystem) = line.split_once(" - ")?;
        let mount: Vec<&str> = mount.split(' ').collect();
        let filesystem: Vec<&str> = filesystem.split(' ').collect();
        let is_writable = |options: &str| options.split(',').any(|option| option == "rw");
        let is_persistent = local.contains(filesystem.first()?)
            && is_writable(mount.get(5)?)
            && is_writable(filesystem.get(2)?);
        let is_ephemeral = mount[3].split('/').any(|name| {
            name == COPIES_DIRECTORY
                || image_volumes::keeper(name).is_some()
                || ephemeral.iter().any(|other| other == name)
        });
        let point = *mount.get(4)?;
        (is_persistent && !is_ephemeral && point != "/").then(|| PathBuf::from(unescape(point)))
    };
    mounts.lines().filter_map(point).collect()
}

/// Decodes a path in which the kernel wrote characters such as spaces as a backslash and three octal digits.
fn unescape(text: &str) -> OsString {
    let mut parts = text.split('\\');
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        match part
            .get(..3)
            .and_then(|digits| u8::from_str_radix(digits, 8).ok())
        {
            Some(byte) => {
                bytes.push(byte);
                bytes.extend(&part.as_bytes()[3..]);
            }
            None => bytes.extend(part.as_bytes()),
        }
    }
    OsString::from_vec(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writable_filesystems_of_this_machines_disks_hold_data() {
        let kinds = "nodev\tproc\nnodev\ttmpfs\nnodev\toverlay\nnodev\tnfs4\n\text4\n";
        for (line, want) in [
            ("1 0 0:5 / / rw - overlay overlay rw,upperdir=a", None),
            (
                "2 1 254:0 /v/_data /var/lib/my\\040data rw,noatime master:1 - ext4 /dev/vda rw",
                Some("/var/lib/my data"),
            ),
            ("2 1 0:6 /v /data rw - overlay overlay rw", Some("/data")),
            (
                "2 1 254:0 /containers/task/volumes/0/_data /data rw - ext4 /dev/vda rw",
                None,
            ),
            (
                "2 1 254:0 /volumes/web_tmp-1a2b3c4d.image-0123456789ab/_data /tmp rw - ext4 /dev/vda rw",
                None,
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
                want.map(PathBuf::from),
                "{line}"
            );
        }
    }
}
