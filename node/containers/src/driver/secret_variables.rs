//! Fills in the [variables from secrets](shoal_protocol::spec::secret_variables) at the last moment, so that no plan or
//! bundle has their values.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;

use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, fstatfs, openat2};
use shoal_control::task::ContainerPlan;
use shoal_protocol::Kind;
use shoal_protocol::spec::secret_variables::{name_at, split_placeholder, with_placeholder};
use zeroize::Zeroizing;

use super::DriverError;

/// Magic numbers of the in-memory file systems. Source: Linux, `statfs(2)`.
pub(super) const TMPFS_MAGIC: u64 = 0x0102_1994;
pub(super) const RAMFS_MAGIC: u64 = 0x8584_58f6;

/// Upper bound on a value. Linux allows 128 KiB for a variable with its name.
const VALUE_BYTES_MAX: usize = 100 << 10;
/// The mode of a variable's file. Every process of the container gets the value anyway.
const MODE: u32 = 0o444;

/// Checks the `contents` of a plan's files, and adds a placeholder for each variable.
pub(super) fn declare(
    plan: &mut ContainerPlan,
    contents: &[Zeroizing<Vec<u8>>],
) -> Result<(), DriverError> {
    for (file, content) in plan.files.iter_mut().zip(contents) {
        let Some(name) = name_at(&file.path).filter(|_| file.kind == Kind::Secret) else {
            continue;
        };
        if content.len() > VALUE_BYTES_MAX
            || content.contains(&0)
            || str::from_utf8(content).is_err()
        {
            return Err(DriverError::Invalid(format!(
                "secret {} cannot be the variable {name}: it must be UTF-8 of at most {VALUE_BYTES_MAX} bytes, without zero bytes",
                file.name
            )));
        }

        plan.spec.env.push(with_placeholder(name));
        file.mode = MODE;
    }
    Ok(())
}

/// Returns an environment with its values, in a process that has the container's root.
pub(crate) fn resolve_inside(env: &[String]) -> io::Result<Vec<String>> {
    env.iter()
        .map(|variable| match split_placeholder(variable) {
            Some((name, path)) => read(name, path),
            None => Ok(variable.clone()),
        })
        .collect()
}

/// Returns a plan with its values, for an engine.
pub(crate) fn resolve_outside(plan: &ContainerPlan) -> io::Result<ContainerPlan> {
    let mut plan = plan.clone();
    for variable in &mut plan.spec.env {
        if let Some((name, path)) = split_placeholder(variable)
            && let Some(mount) = plan.spec.mounts.iter().find(|mount| mount.target == path)
        {
            *variable = read(name, &mount.source)?;
        }
    }
    Ok(plan)
}

/// Returns `NAME=VALUE`, without final line breaks, as `$(cat PATH)` would.
///
/// The container may have replaced the path, and the caller may be root. So only a file in memory is read, and only one
/// that every user can read.
fn read(name: &str, path: &str) -> io::Result<String> {
    let flags =
        OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::NOFOLLOW;
    let file = File::from(openat2(
        CWD,
        path,
        flags,
        Mode::empty(),
        ResolveFlags::NO_MAGICLINKS,
    )?);
    let status = file.metadata()?;
    let is_in_memory = [TMPFS_MAGIC, RAMFS_MAGIC].contains(&(fstatfs(&file)?.f_type as u64));
    if !is_in_memory || !status.is_file() || status.mode() & MODE != MODE {
        return Err(io::ErrorKind::PermissionDenied.into());
    }

    let value = io::read_to_string(file.take(VALUE_BYTES_MAX as u64))?;
    Ok(format!("{name}={}", value.trim_end_matches(['\r', '\n'])))
}
