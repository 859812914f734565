//! Image manifests and indexes, as found in registries and archives. Sources: OCI image specification 1.1; Docker,
//! "Image Manifest Version 2, Schema 2". Pure.

use serde::{Deserialize, Deserializer, Serialize};
use shoal_protocol::image::{is_digest, oci_architecture};

/// Media types of the manifests and indexes that this client reads.
pub(crate) const ACCEPT_HEADER: &str = "application/vnd.oci.image.index.v1+json, \
     application/vnd.docker.distribution.manifest.list.v2+json, application/vnd.oci.image.manifest.v1+json, \
     application/vnd.docker.distribution.manifest.v2+json";

pub(crate) const INDEX_TYPE: &str = "application/vnd.oci.image.index.v1+json";
pub(crate) const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";

/// Types of configurations that old versions of Docker and of registries wrote. Source: Moby, `defaultImageTypes`.
const LEGACY_CONFIG_TYPES: [&str; 4] = [
    "",
    "application/octet-stream",
    "application/json",
    "text/html",
];

/// Upper bound on the layers or images in a manifest or index; those with more are refused.
const ENTRIES_MAX: usize = 1000;

/// The reason why a manifest or index is invalid or unsupported.
#[derive(Debug, thiserror::Error)]
pub enum ManifestError {
    #[error(
        "it responded with a web page instead of a manifest; a proxy or a login page may be in between"
    )]
    WebPage,
    #[error("failed to parse the manifest: {0}")]
    Json(serde_json::Error),
    #[error(
        "the image has a Docker schema 1 manifest, which is no longer supported; pull it with Docker 27 or older, \
         and push it again"
    )]
    Schema1,
    #[error("it is neither an image nor an index of images")]
    UnknownKind,
    #[error("the manifest has more than {ENTRIES_MAX} entries")]
    TooManyEntries,
    #[error("the manifest has a digest that is not SHA-256: '{0}'")]
    Digest(String),
    #[error("it is not an image: its configuration is of the type {0}")]
    ConfigType(String),
    #[error("layers of the type {0} are not supported")]
    LayerType(String),
}

/// A reference to a blob or a manifest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Descriptor {
    /// Media type; empty if it is not stated.
    #[serde(default)]
    pub media_type: String,
    /// `sha256:` and 64 hexadecimal digits.
    pub digest: String,
    /// Size in bytes. Archives may omit it.
    #[serde(default)]
    pub size: u64,
    /// Platform of an image, in an index.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub platform: Option<PlatformName>,
}

/// An operating system and CPU architecture. Their names are normalised on deserialization. Source: containerd,
/// `platforms.Normalize`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlatformName {
    /// Architecture as Docker names it, such as `amd64`.
    #[serde(default, deserialize_with = "architecture")]
    pub architecture: String,
    /// Operating system, such as `linux`.
    #[serde(default, deserialize_with = "lower_case")]
    pub os: String,
    /// Variant of the architecture, such as `v7`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub variant: Option<String>,
}

impl PlatformName {
    /// Returns the level of the variant, which is 0 for the baseline that every machine of the architecture supports.
    fn level(&self) -> u32 {
        let variant = self.variant.as_deref().unwrap_or_default();
        let version = variant.trim_start_matches(['v', 'V']);
        match (self.architecture.as_str(), version) {
            (_, "") | ("amd64", "1") | ("arm64", "8" | "8.0") => 0,
            _ => version
                .parse::<f32>()
                .map_or(u32::MAX, |version| (version * 10.0).round() as u32),
        }
    }
}

fn lower_case<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    String::deserialize(deserializer).map(|name| name.to_ascii_lowercase())
}

fn architecture<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    lower_case(deserializer).map(|name| oci_architecture(&name).to_owned())
}

/// A document that a tag or digest can name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Document {
    /// Images for several platforms.
    Index(Index),
    /// The manifest of one image.
    Manifest(Manifest),
}

/// An index of images for several platforms.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Index {
    /// Manifests of the images.
    pub manifests: Vec<Descriptor>,
}

/// The manifest of one image.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Manifest {
    pub config: Descriptor,
    /// Its layers, lowest first.
    pub layers: Vec<Descriptor>,
}

/// Returns this machine's architecture as the OCI names it, such as `amd64`.
pub fn platform_architecture() -> &'static str {
    oci_architecture(std::env::consts::ARCH)
}

impl Descriptor {
    /// Reports whether the image is for this machine's platform.
    pub(crate) fn matches_this_platform(&self) -> bool {
        let Some(platform) = &self.platform else {
            return false;
        };
        ["", "linux"].contains(&platform.os.as_str())
            && platform.architecture == platform_architecture()
    }
}

impl Index {
    /// Returns the image for this machine's platform, or else one without a platform. Of several variants it chooses
    /// the lowest, which runs on every machine of the platform.
    pub fn for_this_platform(&self) -> Option<&Descriptor> {
        self.manifests
            .iter()
            .filter(|entry| entry.matches_this_platform())
            .min_by_key(|entry| entry.platform.as_ref().map(PlatformName::level))
            .or_else(|| self.manifests.iter().find(|entry| entry.platform.is_none()))
    }
}

/// Parses the document that a tag or digest refers to. Also returns its media type.
pub(crate) fn parse(bytes: &[u8], content_type: &str) -> Result<(Document, String), ManifestError> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct RawDocument {
        schema_version: Option<u64>,
        media_type: Option<String>,
        manifests: Option<Vec<Descriptor>>,
        config: Option<Descriptor>,
        layers: Option<Vec<Descriptor>>,
    }

    if bytes.trim_ascii_start().starts_with(b"<") {
        return Err(ManifestError::WebPage);
    }
    let raw: RawDocument = serde_json::from_slice(bytes).map_err(ManifestError::Json)?;
    if raw.schema_version == Some(1) {
        return Err(ManifestError::Schema1);
    }

    let document = match (raw.manifests, raw.config, raw.layers) {
        (Some(manifests), None, None) => Document::Index(Index { manifests }),
        (None, Some(config), Some(layers)) => Document::Manifest(Manifest { config, layers }),
        _ => return Err(ManifestError::UnknownKind),
    };
    document.check_entries()?;

    let (content_type, _parameters) = content_type.split_once(';').unwrap_or((content_type, ""));
    let declared_type = raw.media_type.as_deref().unwrap_or(content_type.trim());
    let media_type = document.media_type(declared_type).to_owned();
    Ok((document, media_type))
}

impl Document {
    /// Returns the `declared` media type if it matches the kind of document, and otherwise the OCI's. Plain web servers
    /// send arbitrary content types, so the content decides.
    fn media_type<'a>(&self, declared: &'a str) -> &'a str {
        let (keywords, default) = match self {
            Self::Index(_) => (["image.index", "manifest.list"], INDEX_TYPE),
            Self::Manifest(_) => (["image.manifest", "manifest.v2"], MANIFEST_TYPE),
        };

        if keywords.iter().any(|keyword| declared.contains(keyword)) {
            declared
        } else {
            default
        }
    }

    /// Checks the number of descriptors, and the form of their digests.
    fn check_entries(&self) -> Result<(), ManifestError> {
        let entries: Vec<&Descriptor> = match self {
            Self::Index(index) => index.manifests.iter().collect(),
            Self::Manifest(manifest) => manifest.layers.iter().chain([&manifest.config]).collect(),
        };
        if entries.len() > ENTRIES_MAX {
            return Err(ManifestError::TooManyEntries);
        }

        match entries.iter().find(|entry| !is_digest(&entry.digest)) {
            Some(entry) => Err(ManifestError::Digest(entry.digest.clone())),
            None => Ok(()),
        }
    }
}

impl Manifest {
    /// Checks that this node can unpack the image.
    pub fn check(&self) -> Result<(), ManifestError> {
        let config = &self.config.media_type;
        let is_image = config.contains("image.config") || config.contains("container.image");
        if !is_image && !LEGACY_CONFIG_TYPES.contains(&config.as_str()) {
            return Err(ManifestError::ConfigType(config.clone()));
        }

        match self.layers.iter().find(|layer| !is_tar(&layer.media_type)) {
            Some(layer) => Err(ManifestError::LayerType(layer.media_type.clone())),
            None => Ok(()),
        }
    }
}

/// Reports whether a layer of this media type may be a tar archive that this node can unpack.
fn is_tar(media_type: &str) -> bool {
    let endings = ["tar", "gzip", "tar.gz", "zstd", "tar.zst", "octet-stream"];
    media_type.is_empty() || endings.iter().any(|ending| media_type.ends_with(ending))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn descriptor(digit: char, more: &str) -> String {
        format!(
            r#"{{"mediaType":"m","size":1,"digest":"sha256:{}"{more}}}"#,
            digit.to_string().repeat(64)
        )
    }

    /// Guards against CVE-2021-21285, CVE-2021-41190, CVE-2026-95839: manifests that are malformed, or are two things.
    #[test]
    fn manifests_and_indexes_are_recognised_and_nonsense_is_refused() {
        let one = descriptor('1', "");
        let two = descriptor('2', "");
        let many = vec![one.as_str(); ENTRIES_MAX + 1].join(",");
        for (text, want) in [
            (
                format!(r#"{{"schemaVersion":2,"config":{one},"layers":[{two}]}}"#),
                Ok(false),
            ),
            (
                format!(r#"{{"schemaVersion":2,"mediaType":"x","manifests":[{one}]}}"#),
                Ok(true),
            ),
            (
                format!(r#"{{"schemaVersion":2,"manifests":[{one}],"config":{one},"layers":[]}}"#),
                Err("neither"),
            ),
            (
                format!(r#"{{"schemaVersion":2,"manifests":[{many}]}}"#),
                Err("more than 1000"),
            ),
            (format!(r#"{{"config":{one},"layers":[{two}]}}"#), Ok(false)),
            (
                r#"{"schemaVersion":1,"fsLayers":[]}"#.to_owned(),
                Err("schema 1"),
            ),
            (" <!DOCTYPE html>".to_owned(), Err("a web page")),
            (r#"{"schemaVersion":2}"#.to_owned(), Err("neither")),
            (
                r#"{"schemaVersion":2,"manifests":[{"digest":"sha256:../../x","size":1}]}"#
                    .to_owned(),
                Err("not SHA-256"),
            ),
            (
                r#"{"schemaVersion":2,"manifests":[{"digest":"x","size":-1}]}"#.to_owned(),
                Err("failed to parse"),
            ),
            ("[".to_owned(), Err("failed to parse")),
        ] {
            match (parse(text.as_bytes(), "type; charset=x"), want) {
                (Ok((document, media_type)), Ok(index)) => {
                    assert_eq!(matches!(document, Document::Index(_)), index, "{text}");
                    assert_eq!(
                        media_type,
                        if index { INDEX_TYPE } else { MANIFEST_TYPE },
                        "{text}"
                    );
                }
                (Err(error), Err(want)) => assert!(error.to_string().contains(want), "{error}"),
                (got, want) => panic!("{got:?} {want:?}"),
            }
        }
    }

    #[test]
    fn the_image_for_this_machine_is_chosen() {
        let platform = |os: &str, architecture: &str| {
            format!(r#","platform":{{"os":"{os}","architecture":"{architecture}"}}"#)
        };
        let native = descriptor('3', &platform("linux", platform_architecture()));
        let others = [
            descriptor('1', &platform("unknown", "unknown")),
            descriptor('2', &platform("linux", "s390x")),
        ];
        let index = |entries: &[&str]| {
            let text = format!(
                r#"{{"schemaVersion":2,"manifests":[{}]}}"#,
                entries.join(",")
            );
            let Ok((Document::Index(index), _)) = parse(text.as_bytes(), "") else {
                panic!("{text}")
            };
            index.for_this_platform().map(|entry| entry.digest.clone())
        };
        assert_eq!(
            index(&[&others[0], &others[1], &native]),
            Some(format!("sha256:{}", "3".repeat(64)))
        );
        let variant = |digit, variant: &str| {
            let platform = platform("linux", platform_architecture())
                .replace('}', &format!(r#","variant":"{variant}"}}"#));
            descriptor(digit, &platform)
        };
        assert_eq!(
            index(&[&variant('5', "v3"), &variant('6', "v2")]),
            Some(format!("sha256:{}", "6".repeat(64)))
        );
        assert_eq!(
            index(&[&variant('5', "v3"), &native]),
            Some(format!("sha256:{}", "3".repeat(64)))
        );
        let misspelt = descriptor('7', &platform("Linux", std::env::consts::ARCH));
        assert_eq!(
            index(&[&others[1], &variant('5', "9"), &misspelt]),
            Some(format!("sha256:{}", "7".repeat(64)))
        );
        assert_eq!(index(&[&others[0], &others[1]]), None);
        assert_eq!(
            index(&[&others[0], &descriptor('4', "")]),
            Some(format!("sha256:{}", "4".repeat(64)))
        );
    }

    #[test]
    fn unknown_kinds_of_layers_are_refused_by_name() {
        let manifest = |config: &str, layer: &str| {
            let one = |media_type: &str| Descriptor {
                media_type: media_type.to_owned(),
                digest: String::new(),
                size: 1,
                platform: None,
            };
            Manifest {
                config: one(config),
                layers: vec![one(layer)],
            }
            .check()
            .map_err(|error| error.to_string())
        };
        let oci = "application/vnd.oci.image.config.v1+json";
        assert_eq!(
            manifest(oci, "application/vnd.oci.image.layer.v1.tar+gzip"),
            Ok(())
        );
        let docker = "application/vnd.docker.container.image.v1+json";
        assert_eq!(
            manifest(docker, "application/vnd.docker.image.rootfs.diff.tar.gzip"),
            Ok(())
        );
        assert_eq!(
            manifest("text/html", "application/vnd.oci.image.layer.v1.tar+zstd"),
            Ok(())
        );
        assert_eq!(
            manifest(
                "application/octet-stream",
                "application/vnd.docker.image.rootfs.foreign.diff.tar.gzip"
            ),
            Ok(())
        );
        assert!(
            manifest(oci, "application/vnd.oci.image.layer.v1.tar+gzip+encrypted")
                .unwrap_err()
                .contains("encrypted")
        );
        assert!(
            manifest("application/vnd.cncf.helm.config.v1+json", "")
                .unwrap_err()
                .contains("not an image")
        );
    }
}
