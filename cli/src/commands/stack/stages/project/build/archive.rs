//! Reads the archive that a builder has saved, and repacks it without the layers that a node has.
//!
//! The result is in both formats that `docker save` writes. A node reads `manifest.json` and opens only the layers that
//! it lacks, and so does Docker Engine with its classic store. With containerd's store, the engine accepts missing
//! layers only in an OCI layout. Sources: moby, `tarexport.Load`; containerd, `archive.ImportIndex`; OCI image
//! specification 1.1.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Component, Path, PathBuf};

use flate2::Compression;
use flate2::write::GzEncoder;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::json;
use sha2::{Digest, Sha256};
use shoal_protocol::image::Reference;

/// Upper bound on a manifest or a configuration in bytes, as in the daemon.
const DOCUMENT_BYTES_MAX: u64 = 4 << 20;

const MEDIA_TYPE_PREFIX: &str = "application/vnd.oci.image.";

/// One image in the format of `docker save`.
#[derive(Debug)]
pub(super) struct SavedImage {
    /// The digest of the configuration in hexadecimal.
    pub(super) id: String,
    pub(super) architecture: String,
    /// The digests of the uncompressed layers, lowest first.
    pub(super) diff_ids: Vec<String>,
    /// The directories that it declares with `VOLUME`.
    pub(super) volumes: Vec<String>,
    file: File,
    config: Vec<u8>,
    layers: Vec<Layer>,
}

#[derive(Debug)]
struct Layer {
    extent: Extent,
    /// Describes the layer as it is in the archive, compressed or not.
    descriptor: Descriptor,
}

/// The reference to a blob in an OCI layout.
#[derive(Debug, Clone, Serialize)]
#[serde(rename_all = "camelCase")]
struct Descriptor {
    media_type: String,
    digest: String,
    size: u64,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    annotations: BTreeMap<&'static str, String>,
}

/// The position of a member's content in an archive.
#[derive(Debug, Clone, Copy)]
struct Extent {
    offset: u64,
    bytes: u64,
}

/// The files of an archive by normalized path.
struct Members(BTreeMap<PathBuf, Extent>);

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Manifest {
    config: String,
    #[serde(skip_deserializing)]
    repo_tags: BTreeSet<String>,
    layers: Vec<String>,
}

#[derive(Deserialize)]
struct Config {
    architecture: String,
    rootfs: RootFs,
    config: Option<Settings>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Settings {
    volumes: Option<BTreeMap<String, IgnoredAny>>,
}

#[derive(Deserialize)]
struct RootFs {
    diff_ids: Vec<String>,
}

impl SavedImage {
    pub(super) fn open(file: File) -> io::Result<Self> {
        let members = Members::list(&file)?;
        let manifest = members.read_document(&file, "manifest.json")?;
        let [manifest]: [Manifest; 1] = serde_json::from_slice(&manifest)?;

        let config = members.read_document(&file, &manifest.config)?;
        let Config {
            architecture,
            rootfs,
            config: settings,
        } = serde_json::from_slice(&config)?;
        let volumes = settings.and_then(|settings| settings.volumes);

        let layers = manifest
            .layers
            .iter()
            .zip(&rootfs.diff_ids)
            .map(|(name, diff_id)| Layer::new(&file, members.find(name)?, name, diff_id))
            .collect::<io::Result<_>>()?;

        Ok(Self {
            id: hex::encode(Sha256::digest(&config)),
            volumes: volumes.unwrap_or_default().into_keys().collect(),
            architecture,
            diff_ids: rootfs.diff_ids,
            file,
            config,
            layers,
        })
    }

    /// Returns a compressed archive of the image under `names`, without the content of its lowest `skipped` layers.
    pub(super) fn repack(&self, names: &BTreeSet<String>, skipped: usize) -> io::Result<File> {
        let config = Descriptor::of("config.v1+json", &self.config);
        let layers = Vec::from_iter(self.layers.iter().map(|layer| &layer.descriptor));
        let docker_manifest = serde_json::to_vec(&[Manifest {
            config: config.path(),
            repo_tags: names.clone(),
            layers: layers.iter().map(|layer| layer.path()).collect(),
        }])?;

        let oci_manifest = serde_json::to_vec(&json!({
            "schemaVersion": 2,
            "mediaType": format!("{MEDIA_TYPE_PREFIX}manifest.v1+json"),
            "config": config,
            "layers": layers,
        }))?;
        let manifest = Descriptor::of("manifest.v1+json", &oci_manifest);
        let named = Vec::from_iter(names.iter().map(|name| manifest.named(name)));
        let index = serde_json::to_vec(&json!({"schemaVersion": 2, "manifests": named}))?;

        let mut archive =
            tar::Builder::new(GzEncoder::new(tempfile::tempfile()?, Compression::fast()));
        let documents: [(&str, &[u8]); 5] = [
            ("manifest.json", &docker_manifest),
            ("oci-layout", br#"{"imageLayoutVersion":"1.0.0"}"#),
            ("index.json", &index),
            (&manifest.path(), &oci_manifest),
            (&config.path(), &self.config),
        ];
        for (path, bytes) in documents {
            archive.append_data(&mut header(bytes.len() as u64), path, bytes)?;
        }

        let mut written = BTreeSet::new();
        for Layer { extent, descriptor } in self.layers.iter().skip(skipped) {
            // An image may have the same layer twice, but a blob is stored only once.
            if written.insert(&descriptor.digest) {
                let content = extent.open(&self.file)?;
                archive.append_data(&mut header(extent.bytes), descriptor.path(), content)?;
            }
        }

        let mut file = archive.into_inner()?.finish()?;
        file.rewind()?;
        Ok(file)
    }
}

impl Layer {
    fn new(file: &File, extent: Extent, name: &str, diff_id: &str) -> io::Result<Self> {
        let mut magic = Vec::new();
        extent.open(file)?.take(4).read_to_end(&mut magic)?;
        let compression = match magic[..] {
            [0x1f, 0x8b, ..] => "+gzip",
            [0x28, 0xb5, 0x2f, 0xfd] => "+zstd",
            _ => "",
        };

        // Builders save compressed layers only in an OCI layout.
        let digest = match name.strip_prefix("blobs/sha256/") {
            Some(hex) => format!("sha256:{hex}"),
            None => diff_id.to_owned(),
        };

        let descriptor = Descriptor {
            media_type: format!("{MEDIA_TYPE_PREFIX}layer.v1.tar{compression}"),
            digest,
            size: extent.bytes,
            annotations: BTreeMap::new(),
        };
        Ok(Self { extent, descriptor })
    }
}

impl Descriptor {
    fn of(kind: &str, bytes: &[u8]) -> Self {
        Self {
            media_type: format!("{MEDIA_TYPE_PREFIX}{kind}"),
            digest: format!("sha256:{}", hex::encode(Sha256::digest(bytes))),
            size: bytes.len() as u64,
            annotations: BTreeMap::new(),
        }
    }

    /// Returns this descriptor annotated with the name of an image. containerd expects a fully qualified name.
    fn named(&self, name: &str) -> Self {
        let name = match Reference::parse(name) {
            Some(image) => format!(
                "{}/{}:{}",
                image.registry(),
                image.repository(),
                image.version()
            ),
            None => name.to_owned(),
        };
        Self {
            annotations: [("io.containerd.image.name", name)].into(),
            ..self.clone()
        }
    }

    fn path(&self) -> String {
        format!("blobs/{}", self.digest.replace(':', "/"))
    }
}

impl Extent {
    fn open(self, mut file: &File) -> io::Result<impl Read> {
        file.seek(SeekFrom::Start(self.offset))?;
        Ok(file.take(self.bytes))
    }
}

fn header(bytes: u64) -> tar::Header {
    let mut header = tar::Header::new_gnu();
    header.set_size(bytes);
    header.set_mode(0o644);
    header
}

impl Members {
    /// Lists the files of an archive. Docker stores a layer that occurs twice as a symbolic link to the first.
    fn list(file: &File) -> io::Result<Self> {
        let mut members = BTreeMap::new();
        let mut links = Vec::new();
        for entry in tar::Archive::new(file).entries_with_seek()? {
            let entry = entry?;
            let path = normalize(&entry.path()?);
            if let Some(target) = entry.link_name()? {
                links.push((normalize(&path.with_file_name(&*target)), path));
            } else {
                let extent = Extent {
                    offset: entry.raw_file_position(),
                    bytes: entry.size(),
                };
                members.insert(path, extent);
            }
        }

        for (target, path) in links {
            if let Some(&extent) = members.get(&target) {
                members.insert(path, extent);
            }
        }
        Ok(Self(members))
    }

    fn find(&self, name: &str) -> io::Result<Extent> {
        self.0
            .get(&normalize(Path::new(name)))
            .copied()
            .ok_or_else(|| io::Error::other(format!("it lacks {name}")))
    }

    /// Reads a manifest or a configuration, up to [`DOCUMENT_BYTES_MAX`].
    fn read_document(&self, file: &File, name: &str) -> io::Result<Vec<u8>> {
        let content = self.find(name)?.open(file)?;
        let mut bytes = Vec::new();
        content.take(DOCUMENT_BYTES_MAX).read_to_end(&mut bytes)?;
        Ok(bytes)
    }
}

fn normalize(path: &Path) -> PathBuf {
    let mut normal = PathBuf::new();
    for component in path.components() {
        match component {
            Component::Normal(name) => normal.push(name),
            Component::ParentDir => _ = normal.pop(),
            Component::CurDir | Component::RootDir | Component::Prefix(_) => {}
        }
    }
    normal
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repacked_image_lists_all_layers_and_holds_the_upper_ones() {
        let config = r#"{"architecture":"arm64","rootfs":{"diff_ids":["a","b","a"]}}"#;
        let manifest = r#"[{"Config":"c","RepoTags":null,"Layers":["a/layer.tar","b/layer.tar","z/layer.tar"]}]"#;
        let mut saved = tar::Builder::new(tempfile::tempfile().unwrap());
        let mut link = header(0);
        link.set_entry_type(tar::EntryType::Symlink);
        saved
            .append_link(&mut link, "z/layer.tar", "../a/layer.tar")
            .unwrap();
        for (name, text) in [
            ("a/layer.tar", "A"),
            ("b/layer.tar", "B"),
            ("c", config),
            ("manifest.json", manifest),
        ] {
            saved
                .append_data(&mut header(text.len() as u64), name, text.as_bytes())
                .unwrap();
        }
        let mut saved = saved.into_inner().unwrap();
        saved.rewind().unwrap();

        let image = SavedImage::open(saved).unwrap();
        let repacked = image.repack(&["app:1".to_owned()].into(), 1).unwrap();
        let mut repacked = tar::Archive::new(flate2::read::GzDecoder::new(repacked));
        let texts: Vec<_> = repacked
            .entries()
            .unwrap()
            .map(|entry| io::read_to_string(entry.unwrap()).unwrap())
            .collect();
        let layers = r#""RepoTags":["app:1"],"Layers":["blobs/a","blobs/b","blobs/a"]}]"#;
        assert!(texts[0].ends_with(layers), "{}", texts[0]);
        let name = r#"{"io.containerd.image.name":"docker.io/library/app:1"}"#;
        assert!(texts[2].contains(name), "{}", texts[2]);
        assert_eq!(texts[3].matches("layer.v1.tar").count(), 3);
        assert_eq!(texts[4..], [config, "B", "A"]);
        assert_eq!(image.architecture, "arm64");
    }
}
