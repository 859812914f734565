//! Makes images from a few lines each, down to single tar entries, because builders write names and attributes that tar
//! libraries refuse.

use anyhow::Context;
use serde_json::{Map, Value, json};
use sha2::{Digest, Sha256};
use shoal_protocol::spec::ContainerSpec;

/// Paths of the binary of Debian's `busybox-static`.
const BUSYBOX_PATHS: [&str; 2] = ["/bin/busybox", "/usr/bin/busybox"];

/// Time of all entries, in seconds since 1970. It is long past, so that a change by a driver shows.
const TIME: u64 = 1_000_000_000;

/// Length of a name in a tar header; longer ones need a record of their own.
const NAME_BYTES: usize = 100;

/// An entry of a layer.
#[derive(Clone)]
pub struct Entry {
    name: Vec<u8>,
    kind: u8,
    mode: u32,
    owner: (u64, u64),
    link: Vec<u8>,
    device: (u32, u32),
    content: Vec<u8>,
    records: Vec<(String, Vec<u8>)>,
}

fn entry(kind: u8, name: impl AsRef<[u8]>, mode: u32) -> Entry {
    let name = name.as_ref().to_vec();
    let link = Vec::new();
    let content = Vec::new();
    let records = Vec::new();
    Entry {
        name,
        kind,
        mode,
        owner: (0, 0),
        link,
        device: (0, 0),
        content,
        records,
    }
}

pub fn dir(name: impl AsRef<[u8]>) -> Entry {
    entry(b'5', name, 0o755)
}

pub fn file(name: impl AsRef<[u8]>, content: impl AsRef<[u8]>) -> Entry {
    Entry {
        content: content.as_ref().to_vec(),
        ..entry(b'0', name, 0o644)
    }
}

pub fn link(name: impl AsRef<[u8]>, target: impl AsRef<[u8]>) -> Entry {
    Entry {
        link: target.as_ref().to_vec(),
        ..entry(b'2', name, 0o777)
    }
}

pub fn hard_link(name: impl AsRef<[u8]>, target: impl AsRef<[u8]>) -> Entry {
    Entry {
        link: target.as_ref().to_vec(),
        ..entry(b'1', name, 0o644)
    }
}

/// A character device.
pub fn device(name: impl AsRef<[u8]>, major: u32, minor: u32) -> Entry {
    Entry {
        device: (major, minor),
        ..entry(b'3', name, 0o666)
    }
}

/// An entry of a type that has no function of its own.
pub fn other(kind: u8, name: impl AsRef<[u8]>, content: impl AsRef<[u8]>) -> Entry {
    Entry {
        content: content.as_ref().to_vec(),
        ..entry(kind, name, 0o644)
    }
}

impl Entry {
    /// Adds a record of the PAX format before the entry.
    pub fn record(mut self, name: &str, value: impl AsRef<[u8]>) -> Self {
        self.records
            .push((name.to_owned(), value.as_ref().to_vec()));
        self
    }

    pub fn mode(self, mode: u32) -> Self {
        Self { mode, ..self }
    }

    pub fn owner(self, uid: u64, gid: u64) -> Self {
        Self {
            owner: (uid, gid),
            ..self
        }
    }

    fn write(&self, layer: &mut tar::Builder<Vec<u8>>) -> std::io::Result<()> {
        let mut records = self.records.clone();
        let mut header = tar::Header::new_ustar();
        let fields = header.as_old_mut();
        for (record, value, field) in [
            ("path", &self.name, &mut fields.name),
            ("linkpath", &self.link, &mut fields.linkname),
        ] {
            let length = value.len().min(NAME_BYTES);
            field[..length].copy_from_slice(&value[..length]);
            if value.len() > NAME_BYTES {
                records.push((record.to_owned(), value.clone()));
            }
        }
        header.set_entry_type(tar::EntryType::new(self.kind));
        header.set_mode(self.mode);
        header.set_uid(self.owner.0);
        header.set_gid(self.owner.1);
        header.set_mtime(TIME);
        header.set_size(self.content.len() as u64);
        header.set_device_major(self.device.0)?;
        header.set_device_minor(self.device.1)?;
        header.set_cksum();
        if !records.is_empty() {
            layer.append_pax_extensions(
                records
                    .iter()
                    .map(|(name, value)| (name.as_str(), value.as_slice())),
            )?;
        }
        layer.append(&header, self.content.as_slice())
    }
}

/// An image that a row of the table makes, and the settings of the container that runs it.
pub struct Image {
    layers: Vec<Vec<u8>>,
    /// Its defaults for containers. The entrypoint is the program that prints what it sees.
    pub defaults: Map<String, Value>,
    /// What its configuration has besides defaults and layers.
    pub configuration: Map<String, Value>,
    pub spec: ContainerSpec,
}

impl Image {
    /// Returns an image of one layer, which has nothing but the program in a directory that no row touches.
    pub fn new() -> anyhow::Result<Self> {
        let path = BUSYBOX_PATHS
            .iter()
            .find(|path| std::path::Path::new(path).exists());
        let path = path.context("no busybox on this machine: install Debian's busybox-static")?;
        let architecture = match std::env::consts::ARCH {
            "x86_64" => "amd64",
            "aarch64" => "arm64",
            other => other,
        };
        let object = |value: Value| value.as_object().cloned().unwrap_or_default();
        let mut image = Self {
            layers: Vec::new(),
            defaults: object(json!({"Entrypoint": ["/probe/look"]})),
            configuration: object(json!({"architecture": architecture, "os": "linux"})),
            spec: ContainerSpec {
                hostname: "odd".to_owned(),
                ..ContainerSpec::default()
            },
        };
        image.layer(&[
            dir("probe/"),
            file("probe/busybox", std::fs::read(path)?).mode(0o755),
            file("probe/look", include_bytes!("look.sh")).mode(0o755),
        ]);
        Ok(image)
    }

    /// Adds a layer on top of the others.
    pub fn layer(&mut self, entries: &[Entry]) {
        let mut layer = tar::Builder::new(Vec::new());
        for entry in entries {
            entry.write(&mut layer).expect("memory takes every entry");
        }
        self.layers
            .push(layer.into_inner().expect("memory takes the end, too"));
    }

    /// Sets a default for containers.
    pub fn set(&mut self, name: &str, value: impl Into<Value>) {
        self.defaults.insert(name.to_owned(), value.into());
    }

    /// Returns the image as `docker save` writes it.
    pub fn archive(&self, reference: &str) -> anyhow::Result<Vec<u8>> {
        let mut configuration = self.configuration.clone();
        let digests: Vec<String> = self
            .layers
            .iter()
            .map(|layer| format!("sha256:{}", sha256(layer)))
            .collect();
        configuration.insert(
            "rootfs".to_owned(),
            json!({"type": "layers", "diff_ids": digests}),
        );
        configuration
            .entry("config")
            .or_insert_with(|| self.defaults.clone().into());
        let configuration = serde_json::to_vec(&configuration)?;
        let name = format!("{}.json", sha256(&configuration));
        let layers: Vec<String> = (0..self.layers.len())
            .map(|number| format!("{number}/layer.tar"))
            .collect();
        let manifest = json!([{"Config": name, "RepoTags": [reference], "Layers": layers}]);
        let mut archive = tar::Builder::new(Vec::new());
        file(name, configuration).write(&mut archive)?;
        for (name, layer) in layers.iter().zip(&self.layers) {
            file(name, layer).write(&mut archive)?;
        }
        file("manifest.json", serde_json::to_vec(&manifest)?).write(&mut archive)?;
        Ok(archive.into_inner()?)
    }
}

fn sha256(bytes: &[u8]) -> String {
    hex::encode(Sha256::digest(bytes))
}
