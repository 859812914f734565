//! The mounts of a service: `volumes`, `tmpfs` and `shm_size`. Source: docker/cli, `convert/volume.go`.

use std::collections::BTreeSet;

use shoal_protocol::spec::Mount;
use shoal_protocol::spec::mount::{
    BindOptions, MountKind, TmpfsOptions, VolumeDriver, VolumeOptions, clean_path,
};
use shoal_protocol::text::units::Bytes;

use super::{Context, undefined};
use crate::budget::VALUE_BYTES;
use crate::error::Fault;
use crate::legacy::{Effect, Legacy};
use crate::model::{self, Service, Volume};
use crate::stack::Bind;

pub(super) fn convert(
    context: &Context<'_>,
    service: &Service,
    legacy: &mut Legacy,
) -> Result<Vec<Mount>, Fault> {
    let mut mounts = Vec::new();
    for (index, entry) in service.volumes.iter().enumerate() {
        let mount = mount(context, entry).map_err(|fault| fault.at(index).within("volumes"))?;
        let volume = context.project.volumes.get(&entry.source);
        let scoped = context.scoped(&entry.source);
        if volume.is_some_and(|volume| volume.inherits_name) && mount.source != scoped {
            legacy.volumes.insert(entry.target.clone(), scoped);
        }
        mounts.push(mount);
    }

    let mut targets: BTreeSet<String> = mounts
        .iter()
        .map(|mount| clean_path(&mount.target))
        .collect();
    for (key, entry) in tmpfs_entries(service) {
        let (target, options) = entry.split_once(':').unwrap_or((&entry, ""));
        // Files for Swarm repeat such a mount under `volumes`, because `docker stack` ignores these keys.
        if targets.insert(clean_path(target)) {
            mounts.push(tmpfs(target, options).map_err(|fault| fault.within(key))?);
            legacy.ignored.push((key, Effect::Mount(target.to_owned())));
        }
    }
    Ok(mounts)
}

/// Returns the tmpfs mounts as `TARGET[:OPTIONS]`, each paired with the key that defines it.
fn tmpfs_entries(service: &Service) -> Vec<(&'static str, String)> {
    let mut entries = Vec::new();
    for entry in &service.tmpfs {
        entries.push(("tmpfs", entry.clone()));
    }
    // As with Docker, a task in the node's IPC namespace has the node's `/dev/shm`, whatever size it asks for.
    if let Some(size) = &service.shm_size
        && size != "0"
        && service.ipc != "host"
    {
        entries.push(("shm_size", format!("/dev/shm:size={size},mode=1777")));
    }
    entries
}

/// Returns the bind mounts of a service.
pub(super) fn binds(service: &Service) -> Vec<Bind> {
    service
        .volumes
        .iter()
        .filter(|mount| mount.kind == "bind")
        .map(bind)
        .collect()
}

fn bind(mount: &model::Mount) -> Bind {
    let options = mount.bind.as_ref();
    Bind {
        source: mount.source.clone(),
        written: mount.written_source.clone(),
        target: mount.target.clone(),
        is_relative: mount.written_source != mount.source,
        create_host_path: mount.is_short_syntax
            || options.is_some_and(|options| options.create_host_path != Some(false)),
        read_only: mount.read_only,
        is_read_write: mount.is_read_write && !mount.read_only,
    }
}

fn mount(context: &Context<'_>, entry: &model::Mount) -> Result<Mount, Fault> {
    let mut mount = Mount {
        kind: kind(entry)?,
        source: entry.source.clone(),
        target: entry.target.clone(),
        read_only: entry.read_only,
        consistency: entry.consistency.clone(),
        ..Mount::default()
    };

    if mount.is_named_volume() {
        let key = &entry.source;
        let Some(volume) = context.project.volumes.get(key) else {
            return Err(undefined("volume", key));
        };
        context.reader.budget.charge(copied_bytes(volume))?;
        mount.source = volume.name.clone().unwrap_or_else(|| context.scoped(key));
        mount.volume_options = Some(volume_options(context, volume, entry));
    }

    if let Some(options) = &entry.tmpfs {
        mount.tmpfs_options = Some(TmpfsOptions {
            size_bytes: options.size,
            mode: options.mode,
            options: Vec::new(),
        });
    }

    if let Some(options) = &entry.bind {
        if options.recursive == "writable" {
            return Err(Fault::new(
                "'recursive: writable' is not supported; mount the writable directories separately",
            ));
        }
        mount.bind_options = Some(BindOptions {
            propagation: options.propagation,
            non_recursive: options.recursive == "disabled",
            ..BindOptions::default()
        });
    }

    Ok(mount)
}

/// Returns the kind of a mount. Fails if it has the options of another kind.
fn kind(entry: &model::Mount) -> Result<MountKind, Fault> {
    let kind = match entry.kind.as_str() {
        "bind" => MountKind::Bind,
        "volume" => MountKind::Volume,
        "tmpfs" => MountKind::Tmpfs,
        other => {
            return Err(Fault::new(format!(
                "mounts of type {other} are not supported: use volume, bind or tmpfs"
            )));
        }
    };

    for (other, has_options) in [
        (MountKind::Bind, entry.bind.is_some()),
        (MountKind::Cluster, entry.cluster.is_some()),
        (MountKind::Image, entry.image.is_some()),
        (MountKind::Tmpfs, entry.tmpfs.is_some()),
        (MountKind::Volume, entry.volume.is_some()),
    ] {
        if has_options && other != kind {
            return Err(Fault::new(format!(
                "{} options are incompatible with type {}; remove them",
                other.name(),
                kind.name()
            )));
        }
    }
    Ok(kind)
}

/// Returns the charge for one use of a volume, whose definition each mount repeats.
fn copied_bytes(volume: &Volume) -> usize {
    let pairs = volume.labels.iter().chain(&volume.driver_opts);
    let pairs = pairs.map(|(name, value)| VALUE_BYTES + name.len() + value.len());
    pairs.sum::<usize>() + volume.name.as_ref().map_or(0, String::len) + volume.driver.len()
}

fn volume_options(context: &Context<'_>, volume: &Volume, entry: &model::Mount) -> VolumeOptions {
    let mount_options = entry.volume.clone().unwrap_or_default();
    let mut options = VolumeOptions {
        no_copy: mount_options.nocopy,
        subpath: mount_options.subpath,
        ..VolumeOptions::default()
    };

    if !volume.external {
        let driver = VolumeDriver {
            name: volume.driver.clone(),
            options: volume.driver_opts.clone(),
        };
        options.labels = context.labels(&volume.labels);
        options.driver_config = (driver != VolumeDriver::default()).then_some(driver);
    }
    options
}

/// Converts a tmpfs with the options of `docker run --tmpfs`.
fn tmpfs(target: &str, options: &str) -> Result<Mount, Fault> {
    let mut mount = Mount {
        kind: MountKind::Tmpfs,
        target: target.to_owned(),
        ..Mount::default()
    };

    for option in options.split(',') {
        match option.splitn(2, '=').collect::<Vec<_>>()[..] {
            ["" | "defaults" | "rw" | "noexec" | "nosuid" | "nodev"] => {}
            ["ro"] => mount.read_only = true,
            ["size", size] if !size.ends_with('%') => {
                let Bytes(bytes) = size
                    .parse()
                    .map_err(|_| invalid_option(option, "size=64m"))?;
                mount.tmpfs_options.get_or_insert_default().size_bytes = bytes;
            }
            ["mode", mode] => {
                let mode = u32::from_str_radix(mode, 8)
                    .map_err(|_| invalid_option(option, "mode=1777"))?;
                mount.tmpfs_options.get_or_insert_default().mode = mode;
            }
            ref words => {
                let others = &mut mount.tmpfs_options.get_or_insert_default().options;
                others.push(words.iter().map(|word| (*word).to_owned()).collect());
            }
        }
    }
    Ok(mount)
}

fn invalid_option(option: &str, example: &str) -> Fault {
    Fault::new(format!(
        "'{option}' is not supported; write it like {example}"
    ))
}
