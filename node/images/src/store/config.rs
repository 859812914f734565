//! The configuration of an image.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer};

/// The part of an image's configuration that containers use. Source: OCI image specification 1.1, "Image
/// Configuration".
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub struct Config {
    /// Architecture as the OCI names it, such as `amd64`; empty if the builder did not set it.
    #[serde(default)]
    pub architecture: String,
    /// Operating system, such as `linux`; empty if the builder did not set it.
    #[serde(default)]
    pub os: String,
    /// Defaults for containers.
    #[serde(default)]
    pub config: Option<ContainerConfig>,
    /// Creation time in RFC 3339 format.
    pub created: Option<String>,
    rootfs: RootFs,
}

impl Config {
    /// Returns the digests of the layers' uncompressed content, lowest first.
    pub fn diff_ids(&self) -> &[String] {
        &self.rootfs.diff_ids
    }
}

/// The defaults of an image for its containers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerConfig {
    /// `user`, `uid`, `user:group` or `uid:gid`.
    pub user: Option<String>,
    /// Variables as `NAME=VALUE`.
    pub env: Option<Vec<String>>,
    /// The executable and its first arguments.
    #[serde(deserialize_with = "words")]
    pub entrypoint: Option<Vec<String>>,
    /// Further arguments, or the executable with its arguments if there is no entrypoint.
    #[serde(deserialize_with = "words")]
    pub cmd: Option<Vec<String>>,
    /// Working directory of the process.
    pub working_dir: Option<String>,
    /// Ports that the image declares, such as `80/tcp`, as the keys of an object. They are only informational.
    pub exposed_ports: Option<serde_json::Value>,
    /// Directories that get a volume, as the keys of an object.
    pub volumes: Option<BTreeMap<String, serde_json::Value>>,
    /// Signal that stops a container.
    pub stop_signal: Option<String>,
    /// Health check. It is parsed when a container is created, so an image with an invalid one can still be stored.
    pub healthcheck: Option<serde_json::Value>,
}

/// Deserializes a command. In old images, one without arguments may be a string, not a list. Source: moby, `strslice`.
fn words<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Vec<String>>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Words {
        One(String),
        Many(Vec<String>),
    }

    let words = Option::<Words>::deserialize(deserializer)?;
    Ok(words.map(|words| match words {
        Words::One(word) => vec![word],
        Words::Many(words) => words,
    }))
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
struct RootFs {
    #[serde(default)]
    diff_ids: Vec<String>,
}
