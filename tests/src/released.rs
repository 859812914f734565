//! What released versions stored, sent and offered, and the check that this version still has it.
//!
//! `tests/released/` has a folder for each released commit; docs/releases.md says how one is made. Its texts have
//! one fact in each line, sorted. So a later version keeps a promise if it has all lines of the earlier ones, besides
//! its own.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};

use crate::lab::repository;
use crate::shoal::run;

pub mod formats;
pub mod populate;
pub mod sample;
pub mod since_0_4;
pub mod since_0_6;
pub mod since_0_7;
pub mod surface;

/// The passphrase of the backups in `tests/released/`.
pub const PASSPHRASE: &str = "released";

const TAR_WAIT: Duration = Duration::from_secs(60);

/// The commit of the previous release.
pub const PREVIOUS: &str = "22c19f4";

/// What a record holds. Each variant includes those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Contents {
    /// The cluster's objects and volumes, but no image.
    Objects,
    /// The image of its services, on both nodes.
    LoadedImage,
    /// A pulled image, and the rest of [`since_0_4`].
    Since0_4,
    /// A site that has had a guarded update.
    Since0_5,
    /// A variable from a secret, and the rest of [`since_0_6`].
    Since0_6,
    /// A stored release, and the rest of [`since_0_7`].
    Since0_7,
}

/// A released version, as its folder tells.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Release {
    /// Folder with its files. Its name is that of the commit.
    pub dir: PathBuf,
}

impl Release {
    /// Returns all released versions, by the names of their commits.
    pub fn all() -> Result<Vec<Self>> {
        let root = repository().join("tests/released");
        let entries = fs::read_dir(&root).with_context(|| root.display().to_string())?;
        let mut dirs = entries
            .map(|entry| Ok(entry?.path()))
            .collect::<Result<Vec<_>>>()?;
        dirs.retain(|path| path.is_dir());
        dirs.sort();
        Ok(dirs.into_iter().map(|dir| Self { dir }).collect())
    }

    /// Returns the name of its commit.
    pub fn commit(&self) -> String {
        self.dir
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned()
    }

    /// Returns true if it shares a cluster with this version. Only then its record has its messages and its surface.
    pub fn is_previous(&self) -> bool {
        self.commit() == PREVIOUS
    }

    /// Returns what its record has to hold. That is everything, unless the release is named here.
    pub fn contents(&self) -> Contents {
        match self.commit().as_str() {
            "c7ddfca" | "147022e" | "f75c736" | "e5d2c45" => Contents::Objects,
            "984fa14" => Contents::LoadedImage,
            "5a561b2" => Contents::Since0_4,
            "ed8bd14" => Contents::Since0_5,
            "06991b0" => Contents::Since0_6,
            _ => Contents::Since0_7,
        }
    }

    /// Returns the lines of one of its texts.
    pub fn lines(&self, name: &str) -> Result<BTreeSet<String>> {
        let path = self.dir.join(name);
        let text = fs::read_to_string(&path).with_context(|| path.display().to_string())?;
        Ok(text.lines().map(str::to_owned).collect())
    }

    /// Unpacks the data directory of node `index` into an existing directory.
    pub fn unpack(&self, index: usize, into: &Path) -> Result<()> {
        self.tar(&["--extract", "--preserve-permissions"], index, into)
    }

    /// Packs the data directory of node `index` with its images, to which services are pinned. Nothing may
    /// use it.
    pub fn pack(&self, index: usize, from: &Path) -> Result<()> {
        // Sockets, which cannot be packed, are left out with a warning.
        self.tar(
            &["--create", "--sort=name", "--warning=no-file-ignored", "."],
            index,
            from,
        )
    }

    fn tar(&self, arguments: &[&str], index: usize, directory: &Path) -> Result<()> {
        let mut command = Command::new("tar");
        command
            .arg("--gzip")
            .arg("--file")
            .arg(self.archive(index))
            .arg("--directory")
            .arg(directory)
            .args(arguments);
        run(command, TAR_WAIT)?.success().map(drop)
    }

    fn archive(&self, index: usize) -> PathBuf {
        self.dir.join(format!("n{index}.tar.gz"))
    }
}
