//! Control groups for daemons, which limit what these have of the machine and not what their containers have.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

const ROOT: &str = "/sys/fs/cgroup";

/// A control group. Its processes go back to the parent when it is dropped.
pub(crate) struct Group {
    path: PathBuf,
    pub(crate) is_unified: bool,
}

impl Group {
    /// Creates a group that limits `resource`: `cpu` or `memory`.
    pub(crate) fn create(resource: &str, name: &str) -> Result<Self> {
        let root = Path::new(ROOT);
        let is_unified = root.join("cgroup.controllers").exists();
        let parent = if is_unified {
            root.to_path_buf()
        } else {
            root.join(resource)
        };
        if is_unified {
            fs::write(root.join("cgroup.subtree_control"), format!("+{resource}"))
                .with_context(|| format!("failed to enable the controller {resource}"))?;
        }
        let group = Self {
            path: parent.join(format!("shoal-{name}-{}", std::process::id())),
            is_unified,
        };
        fs::create_dir(&group.path)
            .with_context(|| format!("failed to create {}", group.path.display()))?;
        Ok(group)
    }

    /// Writes one of the group's files.
    pub(crate) fn set(&self, file: &str, value: impl ToString) -> Result<()> {
        let path = self.path.join(file);
        fs::write(&path, value.to_string())
            .with_context(|| format!("failed to write {}", path.display()))
    }

    /// Moves a process into the group.
    pub(crate) fn add(&self, process: i32) -> Result<()> {
        self.set("cgroup.procs", process)
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        let left = fs::read_to_string(self.path.join("cgroup.procs")).unwrap_or_default();
        let parent = self.path.with_file_name("cgroup.procs");
        // Processes that have ended meanwhile need no other group.
        left.lines()
            .for_each(|process| drop(fs::write(&parent, process)));
        if let Err(error) = fs::remove_dir(&self.path) {
            eprintln!("failed to remove {}: {error}", self.path.display());
        }
    }
}
