//! The database's tables and how they are read and written.

use std::collections::BTreeMap;

use redb::backends::InMemoryBackend;
use redb::{
    Database, ReadOnlyTable, ReadTransaction, ReadableDatabase, ReadableTable, Table,
    TableDefinition, TableHandle, WriteTransaction,
};
use shoal_protocol::codec::{self, CodecError};
use shoal_protocol::{Level, Record};

use super::{Batch, KnownPeer, Loaded};

/// The highest layout version that this release reads. A store with a higher version is refused.
///
/// The layout version is the [`Level`] of the stored data, so the previous release can open the store until the upgrade
/// is finished.
pub(super) const VERSION: u32 = version_of(Level::CURRENT);

/// The lowest layout version that this release writes. A store with a lower one is migrated.
pub(super) const VERSION_MIN: u32 = version_of(Level::OLDEST);

const fn version_of(level: Level) -> u32 {
    level.0 as u32
}

/// Encoded records by [`Key::canonical`](shoal_protocol::record::Key::canonical).
pub(super) const RECORDS: TableDefinition<'static, &[u8], &[u8]> = TableDefinition::new("records");
/// Single values, keyed by the names below.
pub(super) const VALUES: TableDefinition<'static, &str, &[u8]> = TableDefinition::new("things");
const SETTINGS: TableDefinition<'static, &str, &str> = TableDefinition::new("settings");

pub(super) const LAYOUT: &str = "layout";
const INCARNATION: &str = "incarnation";
const IDENTITY: &str = "identity";
const CLUSTER: &str = "cluster";
const LEASES: &str = "leases";
const CATALOG: &str = "catalog";
const LEFT_BEHIND: &str = "left-behind";
const PEERS: &str = "peers";
const FAILURE: &str = "failure";

/// An error while reading or writing the database.
#[derive(Debug, thiserror::Error)]
pub(super) enum LayoutError {
    #[error(transparent)]
    Database(#[from] redb::Error),
    #[error("{what}: {source}")]
    Decode {
        what: &'static str,
        source: CodecError,
    },
    #[error("{what}: {source}")]
    Encode {
        what: &'static str,
        source: CodecError,
    },
    #[error("{0} is missing or malformed")]
    Malformed(&'static str),
    #[error("failed to copy the store")]
    Backup(#[source] std::io::Error),
    #[error("layout {0} is newer than this version's")]
    Newer(u32),
}

macro_rules! from_redb {
    ($($error:ident),+) => {$(
        impl From<redb::$error> for LayoutError {
            fn from(error: redb::$error) -> Self {
                Self::Database(error.into())
            }
        }
    )+};
}

from_redb!(
    CommitError,
    DatabaseError,
    StorageError,
    TableError,
    TransactionError
);

/// Creates the tables of a new store.
pub(super) fn initialise(database: &Database) -> Result<(), LayoutError> {
    let transaction = database.begin_write()?;
    transaction.open_table(RECORDS)?;
    transaction.open_table(SETTINGS)?;
    {
        let mut values = transaction.open_table(VALUES)?;
        values.insert(LAYOUT, VERSION_MIN.to_le_bytes().as_slice())?;
        values.insert(INCARNATION, 0u64.to_le_bytes().as_slice())?;
    }
    Ok(transaction.commit()?)
}

/// Decodes a record of a store with the given layout version.
pub(super) type RecordDecoder = fn(u32, &[u8]) -> Result<Record, LayoutError>;

/// Reads everything, and returns it with the version of its layout.
pub(super) fn load(
    database: &Database,
    decode_record: RecordDecoder,
) -> Result<(Loaded, u32), LayoutError> {
    let transaction = database.begin_read()?;
    let values = transaction.open_table(VALUES)?;

    let version = u32::from_le_bytes(read_array(&values, LAYOUT, "layout version")?);
    if version > VERSION {
        return Err(LayoutError::Newer(version));
    }

    let incarnation = u64::from_le_bytes(read_array(&values, INCARNATION, "incarnation")?);
    let records = read_records(&transaction, version, decode_record)?;
    let settings = read_settings(&transaction)?;
    let peers = match read_value(&values, PEERS)? {
        Some(bytes) => decode::<Vec<KnownPeer>>("peers", &bytes)?,
        None => Vec::new(),
    };

    let loaded = Loaded {
        records,
        identity: read_value(&values, IDENTITY)?,
        cluster: read_value(&values, CLUSTER)?,
        leases: read_value(&values, LEASES)?,
        catalog: read_value(&values, CATALOG)?,
        left_behind: read_value(&values, LEFT_BEHIND)?,
        peers,
        settings,
        incarnation,
        failure: read_value(&values, FAILURE)?
            .map(|bytes| decode("failure", &bytes))
            .transpose()?,
    };
    Ok((loaded, version))
}

fn read_value(
    values: &ReadOnlyTable<&str, &[u8]>,
    name: &str,
) -> Result<Option<Vec<u8>>, LayoutError> {
    Ok(values.get(name)?.map(|bytes| bytes.value().to_vec()))
}

/// Reads a required value of exactly `N` bytes. `what` describes it in the error.
fn read_array<const N: usize>(
    values: &ReadOnlyTable<&str, &[u8]>,
    name: &str,
    what: &'static str,
) -> Result<[u8; N], LayoutError> {
    let bytes = read_value(values, name)?.unwrap_or_default();
    bytes.try_into().map_err(|_| LayoutError::Malformed(what))
}

fn read_records(
    transaction: &ReadTransaction,
    version: u32,
    decode_record: RecordDecoder,
) -> Result<Vec<Record>, LayoutError> {
    let mut records = Vec::new();
    for row in transaction.open_table(RECORDS)?.iter()? {
        let (_, bytes) = row?;
        records.push(decode_record(version, bytes.value())?);
    }
    Ok(records)
}

fn read_settings(transaction: &ReadTransaction) -> Result<BTreeMap<String, String>, LayoutError> {
    let mut settings = BTreeMap::new();
    for row in transaction.open_table(SETTINGS)?.iter()? {
        let (name, value) = row?;
        settings.insert(name.value().to_owned(), value.value().to_owned());
    }
    Ok(settings)
}

/// Stores the incarnation durably.
pub(super) fn record_start(database: &Database, incarnation: u64) -> Result<(), LayoutError> {
    let transaction = database.begin_write()?;
    transaction
        .open_table(VALUES)?
        .insert(INCARNATION, incarnation.to_le_bytes().as_slice())?;
    Ok(transaction.commit()?)
}

/// Fills a new store with the content of another one, with `batches` applied. It is on disk when this returns.
///
/// Pages retain fragments of replaced data, so the batches are applied in memory, and each row of the new store is
/// written only once.
pub(super) fn copy_with_changes(
    from: &Database,
    to: &Database,
    batches: &[&Batch],
) -> Result<(), LayoutError> {
    let changed = super::builder().create_with_backend(InMemoryBackend::new())?;
    copy(from, &changed)?;
    commit(&changed, batches.iter().copied())?;
    copy(&changed, to)
}

/// Copies all tables into a new store.
fn copy(from: &Database, to: &Database) -> Result<(), LayoutError> {
    let source = from.begin_read()?;

    // Data that is not copied here would be lost with the old store.
    let known = [RECORDS.name(), VALUES.name(), SETTINGS.name()];
    if source
        .list_tables()?
        .any(|table| !known.contains(&table.name()))
    {
        return Err(LayoutError::Malformed(
            "the list of tables, which has one that this version does not know,",
        ));
    }

    let transaction = to.begin_write()?;
    {
        let mut rows = transaction.open_table(RECORDS)?;
        for row in source.open_table(RECORDS)?.iter()? {
            let (key, value) = row?;
            rows.insert(key.value(), value.value())?;
        }

        let mut values = transaction.open_table(VALUES)?;
        for row in source.open_table(VALUES)?.iter()? {
            let (name, value) = row?;
            values.insert(name.value(), value.value())?;
        }

        let mut settings = transaction.open_table(SETTINGS)?;
        for row in source.open_table(SETTINGS)?.iter()? {
            let (name, value) = row?;
            settings.insert(name.value(), value.value())?;
        }
    }
    Ok(transaction.commit()?)
}

/// Writes batches in order in one transaction, which is on disk when this returns.
pub(super) fn commit<'a>(
    database: &Database,
    batches: impl Iterator<Item = &'a Batch>,
) -> Result<(), LayoutError> {
    let transaction = database.begin_write()?;
    for batch in batches {
        apply(&transaction, batch)?;
    }
    Ok(transaction.commit()?)
}

fn apply(transaction: &WriteTransaction, batch: &Batch) -> Result<(), LayoutError> {
    let mut rows = transaction.open_table(RECORDS)?;
    let mut values = transaction.open_table(VALUES)?;

    if batch.forget_cluster {
        rows.retain(|_, _| false)?;
        for name in [CLUSTER, LEASES, CATALOG, LEFT_BEHIND, PEERS] {
            values.remove(name)?;
        }
        values.insert(LAYOUT, VERSION_MIN.to_le_bytes().as_slice())?;
    }

    let version = version_of(batch.required_level());
    let stored_version = values
        .get(LAYOUT)?
        .and_then(|bytes| bytes.value().try_into().ok())
        .map_or(0, u32::from_le_bytes);
    if version > stored_version {
        values.insert(LAYOUT, version.to_le_bytes().as_slice())?;
    }

    for key in &batch.removed {
        rows.remove(key.canonical().as_slice())?;
    }
    for record in &batch.records {
        insert(&mut rows, record)?;
    }

    let peers = match &batch.peers {
        Some(peers) => Some(encode("peers", peers)?),
        None => None,
    };
    let failure = batch
        .failure
        .as_ref()
        .map(|failure| encode("failure", failure))
        .transpose()?;
    let replacements = [
        (FAILURE, &failure),
        (IDENTITY, &batch.identity),
        (CLUSTER, &batch.cluster),
        (LEASES, &batch.leases),
        (CATALOG, &batch.catalog),
        (LEFT_BEHIND, &batch.left_behind),
        (PEERS, &peers),
    ];
    for (name, bytes) in replacements {
        if let Some(bytes) = bytes {
            values.insert(name, bytes.as_slice())?;
        }
    }

    if let Some(incarnation) = batch.incarnation {
        values.insert(INCARNATION, incarnation.to_le_bytes().as_slice())?;
    }

    let mut settings = transaction.open_table(SETTINGS)?;
    for (name, value) in &batch.settings {
        settings.insert(name.as_str(), value.as_str())?;
    }
    Ok(())
}

/// Stores a record unless a newer one exists: batches may be queued in another order than their records were merged.
pub(super) fn insert(
    rows: &mut Table<'_, &[u8], &[u8]>,
    record: &Record,
) -> Result<(), LayoutError> {
    let row = record.key.canonical();
    let stored = match rows.get(row.as_slice())? {
        Some(bytes) => Some(decode::<Record>("record", bytes.value())?),
        None => None,
    };
    if stored.is_none_or(|stored| precedence(&stored) < precedence(record)) {
        rows.insert(row.as_slice(), encode("record", record)?.as_slice())?;
    }
    Ok(())
}

/// Returns the key that orders the versions of a record. The greatest one wins.
fn precedence(record: &Record) -> impl Ord + use<> {
    (record.stamp, record.author, record.hash())
}

fn encode<T: serde::Serialize>(what: &'static str, value: &T) -> Result<Vec<u8>, LayoutError> {
    codec::encode(value).map_err(|source| LayoutError::Encode { what, source })
}

pub(super) fn decode<T: serde::de::DeserializeOwned>(
    what: &'static str,
    bytes: &[u8],
) -> Result<T, LayoutError> {
    codec::decode(bytes).map_err(|source| LayoutError::Decode { what, source })
}

#[cfg(test)]
pub(super) fn set_version(database: &Database, version: u32) {
    let transaction = database.begin_write().unwrap();
    transaction
        .open_table(VALUES)
        .unwrap()
        .insert(LAYOUT, version.to_le_bytes().as_slice())
        .unwrap();
    transaction.commit().unwrap();
}

#[cfg(test)]
pub(super) fn set_row(database: &Database, key: &shoal_protocol::Key, bytes: &[u8]) {
    let transaction = database.begin_write().unwrap();
    transaction
        .open_table(RECORDS)
        .unwrap()
        .insert(key.canonical().as_slice(), bytes)
        .unwrap();
    transaction.commit().unwrap();
}
