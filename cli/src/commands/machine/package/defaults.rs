//! Finds the packages that are available if no `--package` is given.

use std::env::consts::{ARCH, OS};
use std::env::{current_exe, var_os};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The URL of the release that this binary belongs to. The release workflow sets it.
const RELEASE_URL: Option<&str> = option_env!("SHOAL_RELEASE_URL");

/// The packages that this client has for one CPU architecture.
#[derive(Debug, Default)]
pub(super) struct Defaults {
    /// The archive that `scripts/install` or `scripts/archive` has built, and when.
    archive: Option<(PathBuf, SystemTime)>,
    /// When the daemon next to this binary was built.
    daemon: Option<SystemTime>,
    release_url: Option<&'static str>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum DefaultSource<'a> {
    Archive(&'a Path),
    Programs,
    Repository(&'a str),
}

impl Defaults {
    pub(super) fn find(architecture: &str) -> Self {
        let archive = cache_directory().and_then(|directory| {
            let path = directory.join(format!("shoal/shoal-{VERSION}-{architecture}.tar.gz"));
            modified(&path).map(|time| (path, time))
        });
        let daemon = match current_exe() {
            Ok(client) if OS == "linux" && ARCH == architecture => {
                modified(&client.with_file_name("shoald"))
            }
            Ok(_) | Err(_) => None,
        };

        Self {
            archive,
            daemon,
            release_url: RELEASE_URL,
        }
    }

    /// Prefers the newer of the local builds, so that an old one never hides a rebuild of the same version. An archive
    /// cannot replace a package manager's files.
    pub(super) fn choose(&self, is_packaged: bool) -> Option<DefaultSource<'_>> {
        match (&self.archive, self.daemon) {
            (Some((path, built)), daemon) if !is_packaged && daemon <= Some(*built) => {
                Some(DefaultSource::Archive(path))
            }
            (_, Some(_)) if !is_packaged => Some(DefaultSource::Programs),
            _ => self.release_url.map(DefaultSource::Repository),
        }
    }
}

/// Returns the user's cache directory, also on macOS. Source: XDG Base Directory Specification.
fn cache_directory() -> Option<PathBuf> {
    match var_os("XDG_CACHE_HOME").filter(|path| !path.is_empty()) {
        Some(path) => Some(path.into()),
        None => Some(Path::new(&var_os("HOME")?).join(".cache")),
    }
}

fn modified(path: &Path) -> Option<SystemTime> {
    path.metadata().ok()?.modified().ok()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::DefaultSource::{Archive, Programs, Repository};
    use super::*;

    #[test]
    fn the_newer_local_build_comes_before_the_release() {
        let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        let path = Path::new("a.tar.gz");
        for (archive, daemon, release_url, is_packaged, want) in [
            (Some(1), None, Some("url"), false, Some(Archive(path))),
            (Some(2), Some(1), None, false, Some(Archive(path))),
            (Some(1), Some(2), Some("url"), false, Some(Programs)),
            (None, None, Some("url"), false, Some(Repository("url"))),
            (Some(1), Some(2), Some("url"), true, Some(Repository("url"))),
            (Some(1), Some(2), None, true, None),
            (None, None, None, false, None),
        ] {
            let defaults = Defaults {
                archive: archive.map(|seconds| (path.to_owned(), at(seconds))),
                daemon: daemon.map(at),
                release_url,
            };
            assert_eq!(defaults.choose(is_packaged), want, "{defaults:?}");
        }
    }
}
