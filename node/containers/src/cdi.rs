//! Reads the files in which vendors describe their devices. Source: Container Device Interface 1.0, `SPEC.md`.
//!
//! The reference library for Rust edits a finished runtime specification, and keeps what it has read private. The embedded
//! driver mounts files before it has one, so it needs the edits themselves.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::Deserialize;
use shoal_protocol::spec::device_request::split_name;

pub use self::edits::{DeviceKind, DeviceNode, DeviceRule, Edits, Hook, HookName, Mount};

mod edits;
#[cfg(test)]
mod tests;

/// The usual directories. A device in a later one replaces that in an earlier one.
pub const DIRECTORIES: [&str; 2] = ["/etc/cdi", "/var/run/cdi"];

/// Upper bound on the size of a file in bytes.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// Upper bound on the devices of a node, whose names all other nodes store.
const DEVICES_MAX: usize = 1024;

/// The reason why a file is ignored.
#[derive(Debug, thiserror::Error)]
enum FileError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("it is no regular file of at most {FILE_BYTES_MAX} bytes")]
    Irregular,
    #[error("{0}")]
    Syntax(String),
    #[error("'{0}' is not of the form VENDOR/CLASS=NAME")]
    InvalidName(String),
    #[error("another file in its directory has the device {0} too")]
    Duplicate(String),
    #[error("the node would have more than {DEVICES_MAX} devices")]
    TooMany,
}

/// A device that no file describes.
#[derive(Debug, thiserror::Error)]
#[error("no CDI file of this node describes the device {0}")]
pub struct UnknownDevice(String);

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct SpecFile {
    kind: String,
    devices: Vec<DeviceSpec>,
    #[serde(default)]
    container_edits: Edits,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct DeviceSpec {
    name: String,
    container_edits: Edits,
}

#[derive(Debug)]
struct Device {
    own: Edits,
    /// What any device of its file needs.
    common: Arc<Edits>,
}

/// The devices of a machine, by name.
#[derive(Debug, Default)]
pub struct Registry {
    devices: BTreeMap<String, Device>,
    /// A message for each file that is ignored.
    pub problems: Vec<String>,
}

/// Returns what a container needs for some devices. Reads no file if there are none.
pub fn edits_for(names: &[String], directories: &[PathBuf]) -> Result<Edits, UnknownDevice> {
    if names.is_empty() {
        return Ok(Edits::default());
    }
    Registry::read(directories).edits(names)
}

impl Registry {
    /// Reads the files in some directories, which need not exist. This call blocks.
    pub fn read(directories: &[PathBuf]) -> Self {
        let mut registry = Self::default();
        for directory in directories {
            let mut names = BTreeSet::new();
            for path in files_in(directory) {
                if let Err(error) = registry.add_file(&path, &mut names) {
                    let path = path.display();
                    let problem = format!(
                        "ignoring the CDI file {path}: {error}; generate it again, or remove it"
                    );
                    registry.problems.push(problem);
                }
            }
        }
        registry
    }

    pub fn is_empty(&self) -> bool {
        self.devices.is_empty()
    }

    pub fn names(&self) -> BTreeSet<String> {
        self.devices.keys().cloned().collect()
    }

    /// Adds all devices of a file, or none. `taken` has the names in its directory so far.
    fn add_file(&mut self, path: &Path, taken: &mut BTreeSet<String>) -> Result<(), FileError> {
        let file = read_file(path)?;
        let common = Arc::new(file.container_edits);

        let mut devices = BTreeMap::new();
        for device in file.devices {
            let name = format!("{}={}", file.kind, device.name);
            if split_name(&name).is_none() {
                return Err(FileError::InvalidName(name));
            }
            if taken.contains(&name) {
                return Err(FileError::Duplicate(name));
            }
            let (own, common) = (device.container_edits, Arc::clone(&common));
            devices.insert(name, Device { own, common });
        }
        if self.devices.len() + devices.len() > DEVICES_MAX {
            return Err(FileError::TooMany);
        }

        taken.extend(devices.keys().cloned());
        self.devices.extend(devices);
        Ok(())
    }

    fn edits(&self, names: &[String]) -> Result<Edits, UnknownDevice> {
        let mut edits = Edits::default();
        let mut applied: Vec<&Arc<Edits>> = Vec::new();
        for name in names {
            let device = self
                .devices
                .get(name)
                .ok_or_else(|| UnknownDevice(name.clone()))?;
            if !applied
                .iter()
                .any(|common| Arc::ptr_eq(common, &device.common))
            {
                applied.push(&device.common);
                edits.append(&device.common);
            }
            edits.append(&device.own);
        }
        Ok(edits)
    }
}

fn files_in(directory: &Path) -> BTreeSet<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries
        .map(|entry| entry.path())
        .filter(|path| {
            path.extension()
                .is_some_and(|end| end == "json" || end == "yaml")
        })
        .collect()
}

fn read_file(path: &Path) -> Result<SpecFile, FileError> {
    let status = fs::metadata(path)?;
    if !status.is_file() || status.len() > FILE_BYTES_MAX {
        return Err(FileError::Irregular);
    }
    let text = io::read_to_string(File::open(path)?.take(FILE_BYTES_MAX))?;

    let parsed = if path.extension().is_some_and(|end| end == "json") {
        serde_json::from_str(&text).map_err(|error| error.to_string())
    } else {
        serde_saphyr::from_str(&text).map_err(|error| error.without_snippet().to_string())
    };
    parsed.map_err(FileError::Syntax)
}
