//! Finds out whether a volume holds any file. Many images declare a volume to which they never write.

use std::fs;
use std::io;
use std::path::Path;

/// Upper bound on the entries that are read. A volume with more is assumed to hold data.
const ENTRIES_MAX: usize = 256;

/// Returns true unless a directory tree is known to have no regular file.
pub(crate) fn has_files(root: &Path) -> bool {
    find_file(root).unwrap_or_else(|error| {
        tracing::debug!(path = %root.display(), %error, "failed to list a volume, so it is assumed to hold data");
        true
    })
}

fn find_file(root: &Path) -> io::Result<bool> {
    let mut entries = 0;
    let mut directories = vec![root.to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            let kind = entry.file_type()?;
            entries += 1;

            if kind.is_file() || entries > ENTRIES_MAX {
                return Ok(true);
            }
            if kind.is_dir() {
                directories.push(entry.path());
            }
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directories_and_links_are_no_data_but_a_file_at_any_depth_is() {
        let volume = tempfile::tempdir().unwrap();
        let cache = volume.path().join("var/cache");
        fs::create_dir_all(&cache).unwrap();
        std::os::unix::fs::symlink("/etc", cache.join("link")).unwrap();
        assert!(!has_files(volume.path()));

        fs::write(cache.join("rows"), "1").unwrap();
        assert!(has_files(volume.path()));
    }

    #[test]
    fn a_volume_that_cannot_be_read_may_hold_data() {
        let parent = tempfile::tempdir().unwrap();
        assert!(has_files(&parent.path().join("missing")));
    }
}
