//! Mounts a tmpfs, with Docker's default options. Source: moby, `WithMounts`.

use std::ffi::CString;
use std::io;

use libcontainer::oci_spec::runtime;
use libcontainer::rootfs::utils::parse_mount;
use rustix::mount::MountFlags;
use shoal_protocol::spec::Mount;

use super::{MountPoint, fd_path};
use crate::embedded::supervisor::runtime_spec;

/// Mode of a tmpfs for which neither the spec nor the image sets one. Source: Linux.
const MODE_DEFAULT: u32 = 0o1777;

/// Returns a tmpfs in the format of the runtime's specification. If two options conflict, the later one wins.
pub fn describe(mount: &Mount, target: &str, point: &MountPoint) -> io::Result<runtime::Mount> {
    let mode = format!("mode={:o}", point.mode.unwrap_or(MODE_DEFAULT));
    let requested = mount
        .tmpfs_options
        .clone()
        .unwrap_or_default()
        .mount_options();

    let mut options = vec![
        if mount.read_only { "ro" } else { "rw" },
        "nosuid",
        "nodev",
        "noexec",
        &mode,
    ];
    options.extend(requested.iter().map(String::as_str));
    runtime_spec::mount(target, "tmpfs", "tmpfs", &options).map_err(io::Error::other)
}

/// Mounts a tmpfs. It is writable whatever its options say, so that the targets of mounts below it can be created.
pub fn mount(tmpfs: &runtime::Mount, point: &MountPoint) -> io::Result<()> {
    let options = parse_mount(tmpfs).map_err(io::Error::other)?;
    let flags =
        MountFlags::from_bits_retain(options.flags.bits().try_into().map_err(io::Error::other)?);
    let data = CString::new(options.data.join(","))?;
    let target = fd_path(&point.handle);

    Ok(rustix::mount::mount(
        "tmpfs",
        target,
        "tmpfs",
        flags - MountFlags::RDONLY,
        data.as_c_str(),
    )?)
}
