//! Collects the binds, volumes and tmpfs mounts of a create request into one list. Source: moby, `volume/mounts`,
//! `linuxParser`, and `daemon/volumes.go`, `registerMountPoints`.

use shoal_protocol::spec::mount::{
    BindOptions, Mount, MountKind, TmpfsOptions, VolumeOptions, clean_path,
};
use shoal_protocol::text::units::Bytes;

use super::host_config::HostConfig;

/// Size of `/dev/shm` in bytes if the request names none.
const SHM_BYTES: u64 = 64 << 20;

/// The reason why a bind or tmpfs mount is invalid.
#[derive(Debug, thiserror::Error)]
pub(super) enum MountError {
    #[error("invalid volume specification: '{0}'")]
    Specification(String),
    #[error("invalid mode: {0}")]
    Mode(String),
    #[error("invalid tmpfs option {0:?}")]
    TmpfsOption(String),
}

/// Returns a container's mounts. For one target, explicit mounts override `inherited` ones, and both override anonymous
/// `volumes`.
pub(super) fn collect<'a>(
    host: &HostConfig,
    volumes: impl Iterator<Item = &'a String>,
    inherited: Vec<Mount>,
) -> Result<Vec<Mount>, MountError> {
    let mut mounts = Vec::new();
    for text in &host.binds {
        mounts.push(parse_bind(text)?);
    }
    for (target, options) in &host.tmpfs {
        mounts.push(parse_tmpfs(target, options)?);
    }
    mounts.extend(host.mounts.iter().cloned());

    for mount in inherited {
        add_if_target_is_free(&mut mounts, mount);
    }
    for target in volumes {
        let anonymous = Mount {
            kind: MountKind::Volume,
            target: target.clone(),
            ..Mount::default()
        };
        add_if_target_is_free(&mut mounts, anonymous);
    }
    if host.shm_size != 0 && host.shm_size != SHM_BYTES {
        let shm = parse_tmpfs("/dev/shm", &format!("size={}", host.shm_size))?;
        add_if_target_is_free(&mut mounts, shm);
    }
    Ok(mounts)
}

fn add_if_target_is_free(mounts: &mut Vec<Mount>, mount: Mount) {
    let target = clean_path(&mount.target);
    if !mounts
        .iter()
        .any(|existing| clean_path(&existing.target) == target)
    {
        mounts.push(mount);
    }
}

/// Parses `[SOURCE:]TARGET[:OPTIONS]`. A source that is not an absolute path is the name of a volume.
fn parse_bind(text: &str) -> Result<Mount, MountError> {
    let (source, target, options) = match text.split(':').collect::<Vec<_>>()[..] {
        [target] => ("", target, ""),
        [source, target] if !source.is_empty() => (source, target, ""),
        [source, target, options] if !source.is_empty() => (source, target, options),
        _ => return Err(MountError::Specification(text.to_owned())),
    };

    let is_path = source.starts_with('/');
    let kind = if is_path {
        MountKind::Bind
    } else {
        MountKind::Volume
    };
    let mut mount = Mount {
        kind,
        source: source.to_owned(),
        target: target.to_owned(),
        ..Mount::default()
    };

    let mut bind_options = BindOptions {
        create_mountpoint: true,
        ..BindOptions::default()
    };
    for option in options.split(',').filter(|option| !option.is_empty()) {
        match option {
            "ro" | "rw" => mount.read_only = option == "ro",
            // Containers have no SELinux labels, and the consistency options do not apply to Linux.
            "z" | "Z" | "cached" | "consistent" | "delegated" => {}
            "nocopy" if !is_path => {
                mount.volume_options = Some(VolumeOptions {
                    no_copy: true,
                    ..Default::default()
                })
            }
            _ => match serde_json::from_value(option.into()) {
                Ok(propagation) if is_path => bind_options.propagation = propagation,
                Ok(_) | Err(_) => return Err(MountError::Mode(options.to_owned())),
            },
        }
    }

    Ok(Mount {
        bind_options: is_path.then_some(bind_options),
        ..mount
    })
}

fn parse_tmpfs(target: &str, options: &str) -> Result<Mount, MountError> {
    let mut mount = Mount {
        kind: MountKind::Tmpfs,
        target: target.to_owned(),
        ..Mount::default()
    };

    let mut settings = TmpfsOptions::default();
    for option in options.split(',').filter(|option| !option.is_empty()) {
        let invalid = || MountError::TmpfsOption(option.to_owned());
        match option.split_once('=').unwrap_or((option, "")) {
            ("ro" | "rw", "") => mount.read_only = option == "ro",
            ("defaults", "") => {}
            ("size", size) if !size.ends_with('%') => {
                settings.size_bytes = size.parse::<Bytes>().map_err(|_| invalid())?.0
            }
            ("mode", mode) => {
                settings.mode = u32::from_str_radix(mode, 8).map_err(|_| invalid())?
            }
            _ => settings
                .options
                .push(option.split('=').map(str::to_owned).collect()),
        }
    }

    Ok(Mount {
        tmpfs_options: Some(settings),
        ..mount
    })
}
