//! The devices of a privileged container: all that the machine has when it starts. Source: runc, `HostDevices`.

use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use libcontainer::oci_spec::OciSpecError;
use libcontainer::oci_spec::runtime::{LinuxDevice, LinuxDeviceBuilder, LinuxDeviceType};
use rustix::fs::{major, minor};

/// Names in `/dev` of which each container has its own.
const PER_CONTAINER: [&str; 6] = ["console", "fd", "mqueue", "ptmx", "pts", "shm"];

pub(crate) fn devices() -> Result<Vec<LinuxDevice>, OciSpecError> {
    let mut devices = Vec::new();
    let mut directories = vec![PathBuf::from("/dev")];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            let path = entry.path();
            // A device may vanish meanwhile.
            let Ok(status) = entry.metadata() else { continue };
            let kind = match status.file_type() {
                _ if PER_CONTAINER.iter().any(|name| path == Path::new("/dev").join(name)) => continue,
                kind if kind.is_char_device() => LinuxDeviceType::C,
                kind if kind.is_block_device() => LinuxDeviceType::B,
                kind => {
                    directories.extend(kind.is_dir().then_some(path));
                    continue;
                }
            };
            let device = LinuxDeviceBuilder::default().path(path).typ(kind).uid(status.uid()).gid(status.gid());
            let device = device.major(major(status.rdev())).minor(minor(status.rdev()));
            devices.push(device.file_mode(status.mode() & 0o777).build()?);
        }
    }
    Ok(devices)
}
