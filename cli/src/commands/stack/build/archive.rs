//! Reads the archive that a builder has saved, and repacks it without the layers that a node has.
//!
//! A node opens a layer of an archive only if it lacks that layer, and so does Docker Engine with its classic store.
//! Source: moby, `tarexport.Load`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Component, Path, PathBuf};

use flate2::Compression;
use flate2::write::GzEncoder;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// Upper bound on a manifest or a configuration in bytes, as in the daemon.
const DOCUMENT_BYTES_MAX: u64 = 4 << 20;

/// One image in the format of `docker save`.
#[derive(Debug)]
pub(super) struct SavedImage {
    /// The digest of the configuration in hexadecimal.
    pub(super) id: String,
    pub(super) architecture: String,
    /// The digests of the uncompressed layers, lowest first.
    pub(super) diff_ids: Vec<String>,
    file: File,
    config: Vec<u8>,
    layers: Vec<Extent>,
}

/// The position of a member's content in an archive.
#[derive(Debug, Clone, Copy)]
struct Extent {
    offset: u64,
    bytes: u64,
}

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
}

#[derive(Deserialize)]
struct RootFs {
    diff_ids: Vec<String>,
}

impl SavedImage {
    pub(super) fn open(file: File) -> io::Result<Self> {
        let members = members(&file)?;
        let find = |name: &str| {
            members
                .get(&normalize(Path::new(name)))
                .copied()
                .ok_or_else(|| io::Error::other(format!("it lacks {name}")))
        };
        let read = |name: &str| {
            let mut bytes = Vec::new();
            find(name)?
                .open(&file)?
                .take(DOCUMENT_BYTES_MAX)
                .read_to_end(&mut bytes)
                .map(|_| bytes)
        };
        let [manifest]: [Manifest; 1] = serde_json::from_slice(&read("manifest.json")?)?;
        let config = read(&manifest.config)?;
        let Config {
            architecture,
            rootfs,
        } = serde_json::from_slice(&config)?;
        let layers = manifest
            .layers
            .iter()
            .map(|name| find(name))
            .collect::<io::Result<_>>()?;
        Ok(Self {
            id: hex::encode(Sha256::digest(&config)),
            architecture,
            diff_ids: rootfs.diff_ids,
            file,
            config,
            layers,
        })
    }

    /// Returns a compressed archive of the image under `names`, without the content of its lowest `skipped` layers.
    pub(super) fn repack(&self, names: &BTreeSet<String>, skipped: usize) -> io::Result<File> {
        let manifest = Manifest {
            config: format!("{}.json", self.id),
            repo_tags: names.clone(),
            layers: (0..self.layers.len())
                .map(|index| format!("{index}.tar"))
                .collect(),
        };
        let mut archive =
            tar::Builder::new(GzEncoder::new(tempfile::tempfile()?, Compression::fast()));
        let json = serde_json::to_vec(&[&manifest])?;
        archive.append_data(&mut header(json.len() as u64), "manifest.json", &*json)?;
        archive.append_data(
            &mut header(self.config.len() as u64),
            &manifest.config,
            &*self.config,
        )?;
        for (name, layer) in manifest.layers.iter().zip(&self.layers).skip(skipped) {
            archive.append_data(&mut header(layer.bytes), name, layer.open(&self.file)?)?;
        }
        let mut file = archive.into_inner()?.finish()?;
        file.rewind()?;
        Ok(file)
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

/// Lists the files of an archive. Docker stores a layer that occurs twice as a symbolic link to the first.
fn members(file: &File) -> io::Result<BTreeMap<PathBuf, Extent>> {
    let mut members = BTreeMap::new();
    let mut links = Vec::new();
    for entry in tar::Archive::new(file).entries_with_seek()? {
        let entry = entry?;
        let path = normalize(&entry.path()?);
        if let Some(target) = entry.link_name()? {
            links.push((normalize(&path.with_file_name(&*target)), path));
        } else {
            members.insert(
                path,
                Extent {
                    offset: entry.raw_file_position(),
                    bytes: entry.size(),
                },
            );
        }
    }
    for (target, path) in links {
        members.extend(members.get(&target).map(|extent| (path, *extent)));
    }
    Ok(members)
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
        assert!(
            texts[0].ends_with(r#""RepoTags":["app:1"],"Layers":["0.tar","1.tar","2.tar"]}]"#),
            "{}",
            texts[0]
        );
        assert_eq!(texts[1..], [config, "B", "A"]);
        assert_eq!(image.architecture, "arm64");
    }
}
