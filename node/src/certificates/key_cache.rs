//! A worker's copies of the site keys on its disk, so that it serves HTTPS after a boot without a manager. There is one
//! file for each host name, which only root can read. All functions block.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;

use zeroize::Zeroizing;

use super::bundle::Bundle;

const DIRECTORY: &str = "site-keys";
/// The file that is being written. No host name begins with a dot.
const PARTIAL: &str = ".partial";

/// Certificates with their keys, by host name.
pub type Bundles = BTreeMap<String, Arc<Bundle>>;

/// Reads the copies. Damaged ones are left out, and so are fetched again.
pub fn load(data_dir: &Path) -> Bundles {
    let read = |entry: fs::DirEntry| {
        let bundle = Bundle::parse(&Zeroizing::new(fs::read(entry.path()).ok()?)).ok()?;
        Some((entry.file_name().into_string().ok()?, Arc::new(bundle)))
    };
    fs::read_dir(data_dir.join(DIRECTORY))
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(read)
        .collect()
}

/// Replaces the copies by these. After a crash each file has its old or its new content.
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
        if !entry
            .file_name()
            .to_str()
            .is_some_and(|host| bundles.contains_key(host))
        {
            fs::remove_file(entry.path())?;
        }
    }
    for (host, bundle) in bundles {
        let pem = bundle.to_pem();
        if fs::read_to_string(directory.join(host))
            .is_ok_and(|stored| Zeroizing::new(stored) == pem)
        {
            continue;
        }
        let mut file = File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(directory.join(PARTIAL))?;
        file.write_all(pem.as_bytes())?;
        file.sync_all()?;
        fs::rename(directory.join(PARTIAL), directory.join(host))?;
    }
    File::open(directory)?.sync_all()
}

/// Removes all copies.
pub fn clear(data_dir: &Path) -> io::Result<()> {
    shoal_fs::remove_tree(&data_dir.join(DIRECTORY))
}
