//! A worker's on-disk cache of site keys, which lets it serve HTTPS after a boot without a manager. There is one file
//! per host name, readable only by root. All functions block.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;

use zeroize::Zeroizing;

use super::bundle::Bundle;

const DIRECTORY: &str = "site-keys";
/// Name of the file that is being written. It cannot collide with a host name, as none begins with a dot.
const PARTIAL: &str = ".partial";

/// Certificates with their keys, by host name.
pub type Bundles = BTreeMap<String, Arc<Bundle>>;

/// Reads the cache. Damaged files are skipped, so their keys are fetched again.
pub fn load(data_dir: &Path) -> Bundles {
    let Ok(entries) = fs::read_dir(data_dir.join(DIRECTORY)) else {
        return Bundles::new();
    };
    entries.flatten().filter_map(read_entry).collect()
}

/// Returns the host name and the bundle of a file in the cache.
fn read_entry(entry: fs::DirEntry) -> Option<(String, Arc<Bundle>)> {
    let pem = Zeroizing::new(fs::read(entry.path()).ok()?);
    let bundle = Bundle::parse(&pem).ok()?;
    let host = entry.file_name().into_string().ok()?;
    Some((host, Arc::new(bundle)))
}

/// Replaces the content of the cache. After a crash, each file has either its old or its new content.
pub fn store(data_dir: &Path, bundles: &Bundles) -> io::Result<()> {
    if bundles.is_empty() {
        return clear(data_dir);
    }

    let directory = data_dir.join(DIRECTORY);
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&directory)?;

    for entry in fs::read_dir(&directory)? {
        let entry = entry?;
        let is_wanted = entry
            .file_name()
            .to_str()
            .is_some_and(|host| bundles.contains_key(host));
        if !is_wanted {
            fs::remove_file(entry.path())?;
        }
    }

    for (host, bundle) in bundles {
        let pem = bundle.to_pem();
        let is_unchanged = fs::read_to_string(directory.join(host))
            .is_ok_and(|stored| Zeroizing::new(stored) == pem);
        if !is_unchanged {
            write_entry(&directory, host, &pem)?;
        }
    }

    File::open(directory)?.sync_all()
}

/// Replaces a host's file atomically.
fn write_entry(directory: &Path, host: &str, pem: &str) -> io::Result<()> {
    let partial = directory.join(PARTIAL);
    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&partial)?;
    file.write_all(pem.as_bytes())?;
    file.sync_all()?;

    fs::rename(partial, directory.join(host))
}

/// Removes the cache.
pub fn clear(data_dir: &Path) -> io::Result<()> {
    shoal_fs::remove_tree(&data_dir.join(DIRECTORY))
}
