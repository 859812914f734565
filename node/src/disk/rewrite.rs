//! Rewrites the store into a new file, to erase deleted data or to recover from a failed sync.
//!
//! A database leaves replaced data in its free pages, which would expose plaintext keys after they are sealed. After a
//! failed sync, the old file's state on disk is unknown, but the page cache should still hold all of it, and checksums
//! verify that.
//!
//! The new store is written under a temporary name, read back from the disk, and then renamed over the old one, so a
//! crash leaves one of the two. Then the old file is overwritten. Copies that the file system or the medium keeps
//! elsewhere cannot be erased.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::path::Path;

use redb::Database;

use super::file_io::FileWrapper;
use super::layout;
use super::{
    Batch, DiskError, create_store, drop_page_cache, io_error, open_buffered, remove_new,
    rename_into_place,
};

/// Number of bytes that are overwritten in one write.
const ERASE_BLOCK_BYTES: usize = 64 << 10;

/// Replaces the store at `path`, which is open as `database`, with a new copy to which `batches` are applied.
///
/// After an error the store on disk is the old one, or the new one if only syncing the directory failed.
pub(super) fn rewrite(
    wrap: &FileWrapper,
    path: &Path,
    database: Database,
    batches: &[&Batch],
) -> Result<(), DiskError> {
    let data_dir = path.parent().unwrap_or(Path::new("."));
    let new = remove_new(data_dir)?;

    let replaced = write_copy(wrap, &new, &database, batches)
        .and_then(|()| replace_file(data_dir, &new, path));
    let old = match replaced {
        Ok(old) => old,
        Err(error) => {
            let _ = std::fs::remove_file(&new);
            return Err(error);
        }
    };

    // The database may still write to the old file when it is closed.
    drop(database);
    if let Err(error) = erase(&old) {
        tracing::warn!(%error, store = %path.display(), "failed to overwrite the old store, which held keys");
    }
    Ok(())
}

/// Writes a copy of `database` with `batches` applied to the file `new`, and verifies it.
fn write_copy(
    wrap: &FileWrapper,
    new: &Path,
    database: &Database,
    batches: &[&Batch],
) -> Result<(), DiskError> {
    create_store(wrap, new, |to| {
        super::catch_panic(|| layout::copy_with_changes(database, to, batches))
    })?;
    read_back(wrap, new)
}

/// Renames `new` to `path`. Returns the replaced file, open for writing so that it can be erased.
fn replace_file(data_dir: &Path, new: &Path, path: &Path) -> Result<File, DiskError> {
    let old = OpenOptions::new()
        .write(true)
        .open(path)
        .map_err(|source| io_error("open", path, source))?;
    rename_into_place(data_dir, new, path)?;
    Ok(old)
}

/// Verifies a new store by reading it from the disk. Some devices, such as loop devices, silently lose writes when they
/// are full.
fn read_back(wrap: &FileWrapper, new: &Path) -> Result<(), DiskError> {
    drop_page_cache(wrap, new)?;
    match open_buffered(wrap, new, true, |_| Ok(())) {
        Err(DiskError::Corrupt { .. }) => Err(io_error(
            "write",
            new,
            io::Error::other("the disk silently lost the written data"),
        )),
        read => read.map(drop),
    }
}

/// Overwrites a file with zeros.
pub(super) fn erase(mut file: &File) -> io::Result<()> {
    let mut remaining = file.metadata()?.len();
    let zeros = vec![0; ERASE_BLOCK_BYTES];
    while remaining > 0 {
        let count = usize::try_from(remaining)
            .unwrap_or(ERASE_BLOCK_BYTES)
            .min(ERASE_BLOCK_BYTES);
        file.write_all(&zeros[..count])?;
        remaining -= count as u64;
    }
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::fs;
    use std::os::unix::fs::PermissionsExt;
    use std::path::PathBuf;

    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::disk::{Disk, Loaded, NEW_FILE, STORE_FILE, open};

    const KEY: &[u8] = b"the key that was in the clear";
    const SEALED: &[u8] = b"what nobody can read";

    fn key(bytes: &[u8]) -> Batch {
        Batch {
            identity: Some(bytes.to_vec()),
            ..Batch::default()
        }
    }

    fn shows(dir: &Path) -> bool {
        let files = fs::read_dir(dir)
            .unwrap()
            .map(|entry| fs::read(entry.unwrap().path()).unwrap());
        files
            .into_iter()
            .any(|bytes| bytes.windows(KEY.len()).any(|window| window == KEY))
    }

    fn reopened(dir: &Path) -> (Disk, Loaded) {
        open(dir).unwrap()
    }

    /// Returns a store that has a key, and earlier had it in several other places of the file.
    async fn store() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        let (disk, _) = open(dir.path()).unwrap();
        for _ in 0..3 {
            disk.write(key(KEY)).await.unwrap();
            disk.write(Batch {
                settings: [("a".to_owned(), "b".to_owned())].into(),
                ..key(b"")
            })
            .await
            .unwrap();
        }
        disk.write(key(KEY)).await.unwrap();
        disk.close().await;
        dir
    }

    #[tokio::test]
    async fn a_replaced_key_is_gone_from_the_file() {
        let dir = store().await;
        let (disk, before) = reopened(dir.path());
        disk.write(key(SEALED)).await.unwrap();
        disk.close().await;
        assert!(shows(dir.path()), "a write like any other leaves it there");
        let (disk, _) = reopened(dir.path());
        // Another process has the old file open.
        let old = fs::File::open(dir.path().join(STORE_FILE)).unwrap();
        disk.write(Batch {
            scrub: true,
            ..key(SEALED)
        })
        .await
        .unwrap();
        disk.write(Batch {
            cluster: Some(b"more".to_vec()),
            ..Batch::default()
        })
        .await
        .unwrap();
        disk.close().await;
        assert!(!shows(dir.path()));
        let mut remaining = Vec::new();
        let mut reader = old;
        io::Read::read_to_end(&mut reader, &mut remaining).unwrap();
        assert!(
            !remaining.is_empty() && remaining.iter().all(|byte| *byte == 0),
            "the old file is overwritten"
        );
        let (disk, after) = reopened(dir.path());
        disk.close().await;
        let want = Loaded {
            identity: Some(SEALED.to_vec()),
            cluster: Some(b"more".to_vec()),
            incarnation: before.incarnation + 2,
            ..before
        };
        assert_eq!(after, want, "all else is there");
        let mode = fs::metadata(dir.path().join(STORE_FILE))
            .unwrap()
            .permissions()
            .mode();
        assert_eq!(mode & 0o777, 0o600);
    }

    /// Data of another length leaves remains of the replaced data in the pages.
    #[tokio::test]
    async fn a_replaced_key_is_gone_whatever_its_length() {
        let mut random = StdRng::seed_from_u64(1);
        for round in 0..40 {
            let dir = tempfile::tempdir().unwrap();
            let (disk, _) = open(dir.path()).unwrap();
            let mut some = |most| Some(vec![b'x'; random.random_range(0..most)]);
            let clear = [&some(900).unwrap(), KEY].concat();
            let before = Batch {
                cluster: Some(clear),
                leases: some(400),
                catalog: some(900),
                ..key(KEY)
            };
            let sealed = Batch {
                cluster: some(1000),
                catalog: some(9),
                scrub: true,
                ..key(SEALED)
            };
            disk.write(before).await.unwrap();
            disk.write(sealed).await.unwrap();
            disk.close().await;
            assert!(!shows(dir.path()), "round {round}");
        }
    }

    /// Checks that a crash at any moment leaves the old or the new store, and no other file.
    #[tokio::test]
    async fn a_crash_at_any_step_leaves_one_of_the_two() {
        let dir = store().await;
        let path = dir.path().join(STORE_FILE);
        let old = fs::read(&path).unwrap();
        let (disk, _) = reopened(dir.path());
        disk.write(Batch {
            scrub: true,
            ..key(SEALED)
        })
        .await
        .unwrap();
        disk.close().await;
        let new = fs::read(&path).unwrap();

        // A crash before the rename, with any part of the new store written.
        let steps = 16;
        for step in 0..=steps {
            fs::write(&path, &old).unwrap();
            fs::write(dir.path().join(NEW_FILE), &new[..new.len() * step / steps]).unwrap();
            let (disk, loaded) = reopened(dir.path());
            assert_eq!(loaded.identity.as_deref(), Some(KEY), "step {step}");
            assert!(!dir.path().join(NEW_FILE).exists(), "step {step}");
            disk.write(Batch {
                scrub: true,
                ..key(SEALED)
            })
            .await
            .unwrap();
            disk.close().await;
            assert!(
                !shows(dir.path()),
                "it is done with the next try, step {step}"
            );
        }
        // A crash after the rename; how much of the old file was overwritten does not matter.
        fs::write(&path, &new).unwrap();
        let (disk, loaded) = reopened(dir.path());
        assert_eq!(loaded.identity.as_deref(), Some(SEALED));
        disk.close().await;
        // Autolock was switched off: an unfinished new store with keys in the clear must not stay beside the sealed
        // one.
        fs::write(&path, &new).unwrap();
        fs::write(dir.path().join(NEW_FILE), &old).unwrap();
        let (disk, loaded) = reopened(dir.path());
        assert_eq!(loaded.identity.as_deref(), Some(SEALED));
        disk.close().await;
        assert!(!shows(dir.path()));
    }

    #[tokio::test]
    async fn a_store_that_cannot_be_rewritten_stays_as_it_is() {
        let dir = store().await;
        let (disk, _) = reopened(dir.path());
        let in_the_way: PathBuf = dir.path().join(NEW_FILE);
        fs::create_dir(&in_the_way).unwrap();
        let refused = disk
            .write(Batch {
                scrub: true,
                ..key(SEALED)
            })
            .await;
        assert_matches!(refused, Err(DiskError::Io { .. }), "{refused:?}");
        fs::remove_dir(&in_the_way).unwrap();
        disk.write(Batch {
            cluster: Some(b"more".to_vec()),
            ..Batch::default()
        })
        .await
        .unwrap();
        disk.close().await;
        let (disk, loaded) = reopened(dir.path());
        assert_eq!(
            (loaded.identity.as_deref(), loaded.cluster.as_deref()),
            (Some(KEY), Some(&b"more"[..]))
        );
        disk.write(Batch {
            scrub: true,
            ..key(SEALED)
        })
        .await
        .unwrap();
        disk.close().await;
        assert_eq!(reopened(dir.path()).1.identity.as_deref(), Some(SEALED));
    }
}
