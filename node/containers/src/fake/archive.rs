//! Lists names and sizes of the images in a docker-save archive. Unpacks nothing.

use std::collections::BTreeMap;
use std::io::{self, Read};

use flate2::read::GzDecoder;
use serde::Deserialize;
use shoal_images::archive::{ForwardSeek, read_entries};
use shoal_protocol::WallTime;

use crate::driver::ImageInfo;

/// Maximum size of the archive's manifest in bytes; anything beyond it is not read.
const JSON_BYTES_MAX: u64 = 4 * 1024 * 1024;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ManifestEntry {
    config: String,
    #[serde(default)]
    repo_tags: Vec<String>,
    layers: Vec<String>,
}

/// Lists the images of an archive, compressed or not.
pub(super) fn list_images(bytes: &[u8]) -> io::Result<Vec<ImageInfo>> {
    let reader: Box<dyn Read + '_> = if bytes.starts_with(&[0x1f, 0x8b]) {
        Box::new(GzDecoder::new(bytes))
    } else {
        Box::new(bytes)
    };

    let mut sizes = BTreeMap::new();
    let mut manifest = None;
    read_entries(
        ForwardSeek::new(reader),
        |error| error,
        |entry| {
            let path = String::from_utf8_lossy(entry.path()).into_owned();
            sizes.insert(path.clone(), entry.size());
            if path == "manifest.json" {
                let mut text = String::new();
                entry.take(JSON_BYTES_MAX).read_to_string(&mut text)?;
                manifest = Some(text);
            }
            Ok(())
        },
    )?;

    let manifest = manifest.ok_or_else(|| io::Error::other("the archive has no manifest.json"))?;
    let entries: Vec<ManifestEntry> = serde_json::from_str(&manifest)?;
    let images = entries.into_iter().map(|entry| image_info(entry, &sizes));
    Ok(images.collect())
}

/// Converts an entry of the manifest. `sizes` has the size of each file in the archive.
fn image_info(entry: ManifestEntry, sizes: &BTreeMap<String, u64>) -> ImageInfo {
    let config_name = entry.config.rsplit('/').next().unwrap_or_default();
    let digest = config_name.trim_end_matches(".json");
    let layer_sizes = entry.layers.iter().filter_map(|layer| sizes.get(layer));

    ImageInfo {
        id: format!("sha256:{digest}"),
        tags: entry.repo_tags,
        digests: Vec::new(),
        size: layer_sizes.sum(),
        created: WallTime(0),
    }
}
