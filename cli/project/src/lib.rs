//! Reads the files and directories that the services of a Compose project mount, and packs them for the cluster.
//!
//! The package `shoal-plan` decides what becomes of each [`Source`].

mod archive;
mod local;
mod names;
mod owners;
pub mod source;

use std::path::Path;

use shoal_compose::Stack;

pub use local::{Entry, EntryKind, join};
pub use names::{short_hash, suffixed_name};
pub use source::{Source, Sources};

/// Directories of the operating system. A file that mounts one means the node's, so the client's is never sent.
const SYSTEM_DIRECTORIES: [&str; 5] = ["/boot", "/etc", "/lib", "/usr", "/var"];

/// Collects the sources of a stack's bind mounts, and reads their content on this machine.
pub fn read_sources(stack: &Stack) -> Sources {
    let mut sources = source::sources(stack);
    let paths: Vec<String> = sources.keys().cloned().collect();
    let excluded = paths.iter().map(String::as_str).collect();

    for source in sources.values_mut() {
        let path = Path::new(&source.path);
        let is_system = SYSTEM_DIRECTORIES
            .iter()
            .any(|directory| path.starts_with(directory));
        if source.is_in_project() || path.is_file() || path.is_dir() && !is_system {
            source.local = local::scan(&source.path, &excluded).map_err(|error| error.to_string());
        }
        if cfg!(target_os = "macos") {
            owners::give_to_containers(source, stack);
        }
    }

    for path in &paths {
        let packed = match &sources[path].local {
            Ok(_) => archive::pack(&sources[path], &sources).map_err(|error| error.to_string()),
            Err(cause) => Err(cause.clone()),
        };
        let groups = match &packed {
            Ok(whole) if whole.len() > archive::UNGROUPED_BYTES_MAX => {
                archive::pack_groups(&sources[path], &sources).unwrap_or_default()
            }
            Ok(_) | Err(_) => Vec::new(),
        };

        if let Some(source) = sources.get_mut(path) {
            source.archive = packed;
            source.groups = groups;
        }
    }
    sources
}
