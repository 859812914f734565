//! The backup that is taken before a store is migrated from layout 1. It allows a downgrade.
//!
//! The backup contains the node's keys, so none is taken if autolock is on. It is deleted when the keys change, the
//! node leaves its cluster, or the next upgrade is finished.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};

use shoal_protocol::value::Value;
use shoal_protocol::{Key, Record};

use super::rewrite;

fn backup_path(store: &Path) -> PathBuf {
    store.with_extension("redb.layout-1")
}

/// Backs up the unmodified store. `records` is its content.
pub(super) fn create(data_dir: &Path, store: &Path, records: &[Record]) -> io::Result<()> {
    if has_autolock(records) {
        tracing::debug!("not backing up the store before its migration, because autolock is on");
        return Ok(());
    }

    let copy = backup_path(store);
    // The permissions are copied too.
    fs::copy(store, &copy)?;
    File::open(&copy)?.sync_all()?;
    File::open(data_dir)?.sync_all()
}

fn has_autolock(records: &[Record]) -> bool {
    let Some(record) = records.iter().find(|record| record.key == Key::Cluster) else {
        return false;
    };
    let Ok(Some(Value::Cluster(cluster))) = Value::from_record(record) else {
        return false;
    };
    cluster.wanted_lock().is_some()
}

/// Erases and removes the backup if there is one.
pub(super) fn remove(store: &Path) {
    let copy = backup_path(store);
    let removed = match OpenOptions::new().write(true).open(&copy) {
        Ok(file) => rewrite::erase(&file).and_then(|()| fs::remove_file(&copy)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    };

    if let Err(error) = removed {
        tracing::warn!(
            %error,
            copy = %copy.display(),
            "failed to remove the store's migration backup, which contains this node's keys; delete it"
        );
    }
}
