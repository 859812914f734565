//! Opens the stores of older layouts.
//!
//! Since layout 2, records have only gained kinds and trailing fields, which decode as zero. So they stay byte for byte,
//! and only the layout version rises: to that of the previous release, which can still open the store. The record of the
//! cluster's level belongs to the catalog, so the holder of its lease raises it.
//!
//! The records of layout 1 are rewritten, after a backup that allows a downgrade. The backup contains the node's keys, so
//! none is taken if autolock is on. It is deleted when the keys change, the node leaves its cluster, or the level rises.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};

use redb::Database;
use serde::{Deserialize, Serialize};
use shoal_protocol::value::Value;
use shoal_protocol::{Key, NodeId, Record, Stamp};

use super::layout::{self, LAYOUT, LayoutError, RECORDS, VALUES, VERSION_MIN};
use super::{Loaded, rewrite};

/// The only layout whose records have another shape than today's.
const FIRST_LAYOUT: u32 = 1;

/// A record in layout 1. Its `layer` was never anything but `Base`.
#[derive(Serialize, Deserialize)]
struct RecordV1 {
    key: Key,
    stamp: Stamp,
    author: NodeId,
    schema: u16,
    layer: LayerV1,
    body: Option<serde_bytes::ByteBuf>,
}

#[derive(Serialize, Deserialize)]
enum LayerV1 {
    Base,
}

impl From<RecordV1> for Record {
    fn from(
        RecordV1 {
            key,
            stamp,
            author,
            schema,
            layer: LayerV1::Base,
            body,
        }: RecordV1,
    ) -> Self {
        Self {
            key,
            stamp,
            author,
            schema,
            body: body.map(serde_bytes::ByteBuf::into_vec),
        }
    }
}

/// Reads a store of any layout, and returns its content with its layout version.
pub(super) fn load(database: &Database) -> Result<(Loaded, u32), LayoutError> {
    layout::load(database, decode_record)
}

fn decode_record(version: u32, bytes: &[u8]) -> Result<Record, LayoutError> {
    if version == FIRST_LAYOUT {
        layout::decode::<RecordV1>("record", bytes).map(Record::from)
    } else {
        layout::decode("record", bytes)
    }
}

/// Brings a store from an older layout `version` to [`VERSION_MIN`]. `records` is its content.
pub(super) fn raise_layout(
    database: &Database,
    version: u32,
    records: &[Record],
) -> Result<(), LayoutError> {
    if version >= VERSION_MIN {
        return Ok(());
    }

    let transaction = database.begin_write()?;
    if version == FIRST_LAYOUT {
        let mut rows = transaction.open_table(RECORDS)?;
        rows.retain(|_, _| false)?;
        for record in records {
            layout::insert(&mut rows, record)?;
        }
    }
    transaction
        .open_table(VALUES)?
        .insert(LAYOUT, VERSION_MIN.to_le_bytes().as_slice())?;
    Ok(transaction.commit()?)
}

fn backup_path(store: &Path) -> PathBuf {
    store.with_extension("redb.layout-1")
}

/// Backs up the unmodified store if its records are about to be rewritten. `records` is its content.
pub(super) fn back_up(
    data_dir: &Path,
    store: &Path,
    version: u32,
    records: &[Record],
) -> io::Result<()> {
    if version != FIRST_LAYOUT {
        return Ok(());
    }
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
pub(super) fn remove_backup(store: &Path) {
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

/// Replaces the records in a store with the given ones, in layout 1.
#[cfg(test)]
pub(super) fn set_first_layout(database: &Database, records: &[Record]) {
    let transaction = database.begin_write().unwrap();
    let mut rows = transaction.open_table(RECORDS).unwrap();
    rows.retain(|_, _| false).unwrap();

    for Record {
        key,
        stamp,
        author,
        schema,
        body,
    } in records.iter().cloned()
    {
        let layer = LayerV1::Base;
        let body = body.map(serde_bytes::ByteBuf::from);
        let first = RecordV1 {
            key,
            stamp,
            author,
            schema,
            layer,
            body,
        };
        let row = [key.canonical(), vec![0]].concat();
        rows.insert(
            row.as_slice(),
            shoal_protocol::codec::encode(&first).unwrap().as_slice(),
        )
        .unwrap();
    }

    drop(rows);
    transaction.commit().unwrap();
    layout::set_version(database, FIRST_LAYOUT);
}
