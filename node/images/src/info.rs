//! Descriptions of images, as the store reports and accepts them.

use std::collections::BTreeMap;

use serde_json::Value;
use shoal_protocol::WallTime;

/// An image on this node. Source: Docker Engine API v1.50, `ImageSummary`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageInfo {
    /// `sha256:` and the 64 hexadecimal digits of its configuration's digest.
    pub id: String,
    /// References, such as `shoal/whoami:latest`.
    pub tags: Vec<String>,
    /// References by digest, such as `shoal/whoami@sha256:…`, which identify it in registries. Empty if it came from an
    /// archive.
    pub digests: Vec<String>,
    /// Size of its layers in bytes.
    pub size: u64,
    /// Creation time as its configuration states it.
    pub created: WallTime,
}

/// The result of removing an image. Source: Docker Engine API v1.50, `ImageDeleteResponseItem`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RemovedImage {
    /// The references that were removed.
    pub untagged: Vec<String>,
    /// Its identifier, or `None` if the image still has other references.
    pub deleted: Option<String>,
}

/// An image with its configuration and layers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageDetails {
    /// The summary that image listings show.
    pub info: ImageInfo,
    /// Its configuration, JSON as it was stored. Source: OCI image specification 1.1, "Image Configuration".
    pub config: String,
    /// Digest of the unpacked content and size in bytes of each layer, lowest first.
    pub layers: Vec<(String, u64)>,
}

impl ImageDetails {
    pub fn labels(&self) -> BTreeMap<String, String> {
        let config: serde_json::Value = serde_json::from_str(&self.config).unwrap_or_default();
        serde_json::from_value(config["config"]["Labels"].clone()).unwrap_or_default()
    }
}

/// An image to create by `commit` or `import`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewImage {
    /// `NAME[:TAG]`; `None` for an untagged image.
    pub name: Option<String>,
    /// Its configuration without `rootfs`. Source: OCI image specification 1.1, "Image Configuration".
    pub config: serde_json::Map<String, Value>,
}
