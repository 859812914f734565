//! Creates an image from existing layers and one new layer, for `docker commit` and `docker import`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::PathBuf;
use std::sync::Arc;

use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::ImageStore;
use crate::archive::unpack::LAYER_BYTES_MAX;
use crate::error::ImageError;
use crate::image_archive::{ArchivedImage, ImageArchive};
use crate::info::NewImage;

impl ImageStore {
    /// Stores an image and returns its identifier. `lower_layers` are directories of layers, lowest first, and `write`
    /// writes the archive of the new layer on top of them.
    pub fn commit(
        &self,
        NewImage { name, mut config }: NewImage,
        lower_layers: &[PathBuf],
        write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> Result<String, ImageError> {
        let layer = self.temp_file()?;
        let top = {
            let mut out = LayerWriter {
                file: BufWriter::new(&layer.file),
                hash: Sha256::new(),
                bytes: 0,
            };
            write(&mut out)
                .and_then(|()| out.flush())
                .map_err(ImageError::archive)?;
            hex::encode(out.hash.finalize())
        };

        let mut layers: Vec<String> = lower_layers
            .iter()
            .filter_map(|layer| Some(layer.file_name()?.to_string_lossy().into_owned()))
            .collect();
        layers.push(top.clone());
        let diff_ids: Vec<String> = layers
            .iter()
            .map(|digits| format!("sha256:{digits}"))
            .collect();
        config.insert(
            "rootfs".to_owned(),
            json!({"type": "layers", "diff_ids": diff_ids}),
        );
        let config = Value::Object(config).to_string().into_bytes();
        let id = format!("sha256:{}", hex::encode(Sha256::digest(&config)));

        // The archive consists only of the new layer, as a separate blob.
        let empty = self.temp_file()?;
        let archive = ImageArchive::open(empty.file.try_clone().map_err(ImageError::archive)?)?;
        let archive = archive.with_blobs(&BTreeMap::from([(top, Arc::new(layer))]));
        let image = ArchivedImage {
            references: name.into_iter().collect(),
            digests: Vec::new(),
            config,
            layers,
        };

        let _guard = self.change_lock.blocking_lock();
        self.store_atomically(&archive, &[image], None)?;
        Ok(id)
    }
}

/// Writes a layer to a file, hashes it and enforces the size limit.
struct LayerWriter<'a> {
    file: BufWriter<&'a File>,
    hash: Sha256,
    bytes: u64,
}

impl Write for LayerWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.bytes += bytes.len() as u64;
        if self.bytes > LAYER_BYTES_MAX {
            return Err(io::Error::other(format!(
                "the layer exceeds the limit of {LAYER_BYTES_MAX} bytes"
            )));
        }

        self.hash.update(bytes);
        self.file.write_all(bytes).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}
