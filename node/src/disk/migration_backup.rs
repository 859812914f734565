//! The copy of a store from before it was converted from layout 1, with which the program from before the upgrade can
//! start again.
//!
//! It has the node's keys as they were then. So there is none if the cluster wants them encrypted, and it is removed
//! once the keys change, the node leaves its cluster, or the next upgrade is finished.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};

use shoal_protocol::value::Value;
use shoal_protocol::{Key, Record};

use super::rewrite;

fn path_of(store: &Path) -> PathBuf {
    store.with_extension("redb.layout-1")
}

/// Copies the store, which has these records and was not altered yet.
pub(super) fn keep(data_dir: &Path, store: &Path, records: &[Record]) -> io::Result<()> {
    let cluster = records.iter().find(|record| record.key == Key::Cluster).map(Value::open);
    if matches!(cluster, Some(Ok(Some(Value::Cluster(cluster)))) if cluster.wanted_lock().is_some()) {
        return Ok(());
    }
    let copy = path_of(store);
    // The permissions are copied too.
    fs::copy(store, &copy)?;
    File::open(&copy)?.sync_all()?;
    File::open(data_dir)?.sync_all()
}

/// Removes the copy if there is one.
pub(super) fn remove(store: &Path) {
    let copy = path_of(store);
    let removed = match OpenOptions::new().write(true).open(&copy) {
        Ok(file) => rewrite::erase(&file).and_then(|()| fs::remove_file(&copy)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    };
    if let Err(error) = removed {
        tracing::warn!(%error, copy = %copy.display(), "failed to remove the copy of a former store, which has keys of this node");
    }
}
