//! Finds the images in an archive, which is the output of `docker save` or an OCI image layout.
//!
//! Only the table of contents is held in memory; members are read from the file. The digest of a layer is checked by
//! the caller that reads the layer to its end. Sources: OCI image specification 1.1; Docker image specification 1.2.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use serde::Deserialize;
use sha2::{Digest, Sha256};
use shoal_fs::TempFile;
use tar::EntryType;

use crate::archive::compression::decompress;
use crate::archive::reader::{Entry, read_entries};
use crate::error::ImageError;
use crate::manifest::{Descriptor, Manifest};

/// Upper bound on the members of an archive; archives with more are refused.
const MEMBERS_MAX: usize = 100_000;
/// Upper bound on the names of all members in bytes; archives with more are refused.
const NAMES_BYTES_MAX: usize = 16 << 20;
/// Upper bound on a manifest, an index or a configuration in bytes; larger ones are refused.
const DOCUMENT_BYTES_MAX: u64 = 4 * 1024 * 1024;
/// Upper bound on the total size of the documents that are read, in bytes. A document counts once for each reference to
/// it. Archives that need more are refused.
const DOCUMENTS_BYTES_MAX: u64 = 32 * 1024 * 1024;
/// Upper bound on the links that are followed from one member to the next.
const LINKS_MAX: usize = 4;
/// Upper bound on the depth of nested indexes; archives with deeper ones are refused.
const INDEX_DEPTH_MAX: usize = 3;
/// Upper bound on the images of an archive; archives with more are refused.
const IMAGES_MAX: usize = 256;

/// An uncompressed archive on disk. Its members may be compressed.
pub struct ImageArchive {
    file: File,
    members: BTreeMap<String, Member>,
    /// Blobs that are in separate files, by their path in the archive.
    blobs: BTreeMap<String, Arc<TempFile>>,
    /// Total size of the documents that were read, in bytes.
    read: Cell<u64>,
}

enum Member {
    File { offset: u64, bytes: u64 },
    Link(String),
}

impl Member {
    /// Returns the member for the entry `name`, or `None` if it is neither a file nor a link.
    fn of<R>(name: &str, entry: &Entry<'_, R>) -> Result<Option<Self>, ImageError> {
        let member = match entry.kind() {
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => {
                let Some(offset) = entry.position() else {
                    let remedy = "make the archive without tar's option --sparse";
                    return Err(ImageError::Invalid(format!(
                        "{name} of the archive is a sparse file: {remedy}"
                    )));
                };
                Self::File {
                    offset,
                    bytes: entry.size(),
                }
            }
            // Older engines store a layer that several images share once, and link to it.
            EntryType::Symlink => {
                Self::Link(resolve_path(name, &String::from_utf8_lossy(entry.link())))
            }
            EntryType::Link => Self::Link(resolve_path("", &String::from_utf8_lossy(entry.link()))),
            _ => return Ok(None),
        };
        Ok(Some(member))
    }
}

/// An image as an archive describes it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ArchivedImage {
    /// References, such as `shoal/whoami:latest`, not normalized yet.
    pub references: Vec<String>,
    /// Digests of its manifest and of the indexes that contain it, if the archive has any.
    pub digests: Vec<String>,
    /// Its configuration, unparsed. Its digest was verified if the archive states one.
    pub config: Vec<u8>,
    /// Names of the members that hold its layers, lowest first.
    pub layers: Vec<String>,
}

impl ImageArchive {
    /// Reads the table of contents of an archive.
    pub fn open(file: File) -> Result<Self, ImageError> {
        let mut members = BTreeMap::new();
        let mut name_bytes = 0;

        read_entries(&file, ImageError::archive, |entry| {
            name_bytes += entry.path().len() + entry.link().len();
            if members.len() >= MEMBERS_MAX || name_bytes > NAMES_BYTES_MAX {
                let limits = format!("{MEMBERS_MAX} members, or {NAMES_BYTES_MAX} bytes of names");
                return Err(ImageError::Invalid(format!(
                    "archive has more than {limits}"
                )));
            }

            let name = resolve_path("", &String::from_utf8_lossy(entry.path()));
            if let Some(member) = Member::of(&name, entry)? {
                members.insert(name, member);
            }
            Ok(())
        })?;

        Ok(Self {
            file,
            members,
            blobs: BTreeMap::new(),
            read: Cell::new(0),
        })
    }

    /// Adds blobs that are in separate files.
    pub fn with_blobs(mut self, members: &BTreeMap<String, Arc<TempFile>>) -> Self {
        self.blobs.clone_from(members);
        self
    }

    /// Lists the images. Those that an index lists for other platforms are omitted.
    pub fn images(&self) -> Result<Vec<ArchivedImage>, ImageError> {
        let images = if self.members.contains_key("manifest.json") {
            self.docker_images()?
        } else if self.members.contains_key("index.json") {
            let index: AnnotatedIndex = self.document("index.json", None)?;
            let mut images = Vec::new();
            self.index_images(&index, &[], &[], INDEX_DEPTH_MAX, &mut images)?;
            images
        } else {
            return Err(ImageError::Invalid(
                "not an image: the archive has neither manifest.json nor index.json ('docker save' writes them, \
                 'docker export' does not)"
                    .to_owned(),
            ));
        };

        if images.is_empty() {
            return Err(ImageError::Invalid(
                "the archive holds no image for this node's platform".to_owned(),
            ));
        }
        Ok(images)
    }

    /// Opens a layer and decompresses it.
    pub fn layer(&self, name: &str) -> Result<Box<dyn Read + '_>, ImageError> {
        decompress(self.member(name)?)
            .map(|(_, layer)| layer)
            .map_err(ImageError::archive)
    }

    fn docker_images(&self) -> Result<Vec<ArchivedImage>, ImageError> {
        #[derive(Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct Entry {
            config: String,
            repo_tags: Option<Vec<String>>,
            layers: Option<Vec<String>>,
        }

        let entries: Vec<Entry> = self.document("manifest.json", None)?;
        if entries.len() > IMAGES_MAX {
            return Err(too_many_images());
        }

        let mut images = Vec::new();
        for entry in entries {
            // A file in `blobs/` must match the digest in its name. Other files are not verified, even if their names
            // are digests: users edit configurations of saved images, and Docker loads them.
            let digest = entry.config.strip_prefix("blobs/sha256/");
            images.push(ArchivedImage {
                references: entry.repo_tags.unwrap_or_default(),
                digests: Vec::new(),
                config: self.bytes(&entry.config, digest)?,
                layers: entry.layers.unwrap_or_default(),
            });
        }
        Ok(images)
    }

    /// Adds the images of an index, following up to `depth` nested ones. Unnamed images get the `inherited` references.
    fn index_images(
        &self,
        index: &AnnotatedIndex,
        inherited: &[String],
        parent_digests: &[String],
        depth: usize,
        images: &mut Vec<ArchivedImage>,
    ) -> Result<(), ImageError> {
        for annotated in &index.manifests {
            if images.len() >= IMAGES_MAX {
                return Err(too_many_images());
            }

            let entry = &annotated.descriptor;
            let is_for_this_platform = entry.platform.is_none() || entry.matches_this_platform();
            let name = blob_path(entry)?;
            // An archive may list platforms whose images it does not have.
            if !is_for_this_platform || !self.members.contains_key(&name) {
                continue;
            }

            let references = match annotated.reference() {
                Some(reference) => vec![reference],
                None => inherited.to_vec(),
            };
            let digest = digest_hex(entry)?;
            let digests = [parent_digests, std::slice::from_ref(&entry.digest)].concat();

            if entry.media_type.contains("index") || entry.media_type.contains("manifest.list") {
                if depth == 0 {
                    return Err(ImageError::Invalid(format!(
                        "image index is nested deeper than {INDEX_DEPTH_MAX} levels"
                    )));
                }
                let inner: AnnotatedIndex = self.document(&name, Some(digest))?;
                self.index_images(&inner, &references, &digests, depth - 1, images)?;
                continue;
            }

            let manifest: Manifest = self.document(&name, Some(digest))?;
            let config = self.bytes(
                &blob_path(&manifest.config)?,
                Some(digest_hex(&manifest.config)?),
            )?;
            let layers = manifest
                .layers
                .iter()
                .map(blob_path)
                .collect::<Result<_, _>>()?;
            images.push(ArchivedImage {
                references,
                digests,
                config,
                layers,
            });
        }
        Ok(())
    }

    fn document<T: for<'a> Deserialize<'a>>(
        &self,
        name: &str,
        digest: Option<&str>,
    ) -> Result<T, ImageError> {
        serde_json::from_slice(&self.bytes(name, digest)?).map_err(|error| {
            ImageError::Invalid(format!("failed to parse {name} of the archive: {error}"))
        })
    }

    /// Reads a small member, and verifies its digest if one is given.
    fn bytes(&self, name: &str, digest: Option<&str>) -> Result<Vec<u8>, ImageError> {
        let mut bytes = Vec::new();
        self.member(name)?
            .take(DOCUMENT_BYTES_MAX + 1)
            .read_to_end(&mut bytes)
            .map_err(ImageError::archive)?;
        if bytes.len() as u64 > DOCUMENT_BYTES_MAX {
            return Err(ImageError::Invalid(format!(
                "{name} of the archive exceeds {DOCUMENT_BYTES_MAX} bytes"
            )));
        }

        self.read.set(self.read.get() + bytes.len() as u64);
        if self.read.get() > DOCUMENTS_BYTES_MAX {
            let limit = format!(
                "the archive references more than {DOCUMENTS_BYTES_MAX} bytes of configurations and manifests"
            );
            return Err(ImageError::Invalid(limit));
        }

        match digest {
            Some(digest) if !digest.eq_ignore_ascii_case(&hex::encode(Sha256::digest(&bytes))) => {
                Err(ImageError::Invalid(format!(
                    "{name} of the archive does not match its digest"
                )))
            }
            _ => Ok(bytes),
        }
    }

    fn member(&self, name: &str) -> Result<Section<'_>, ImageError> {
        let path = resolve_path("", name);
        let mut name = &*path;
        if let Some(TempFile { file, .. }) = self.blobs.get(name).map(|member| &**member) {
            return Ok(Section {
                file,
                offset: 0,
                end: file.metadata().map_err(ImageError::archive)?.len(),
            });
        }

        for _ in 0..=LINKS_MAX {
            match self.members.get(name) {
                Some(Member::File { offset, bytes }) => {
                    return Ok(Section {
                        file: &self.file,
                        offset: *offset,
                        end: offset.saturating_add(*bytes),
                    });
                }
                Some(Member::Link(target)) => name = target,
                None => return Err(ImageError::Invalid(format!("the archive lacks {name}"))),
            }
        }
        Err(ImageError::Invalid(
            "the archive has too many levels of links".to_owned(),
        ))
    }
}

fn too_many_images() -> ImageError {
    ImageError::Invalid(format!("archive has more than {IMAGES_MAX} images"))
}

/// Resolves `target` lexically, relative to the directory of the member `name`. The result never leaves the archive.
fn resolve_path(name: &str, target: &str) -> String {
    let folder = match name.rsplit_once('/') {
        Some((folder, _)) if !target.starts_with('/') => folder,
        _ => "",
    };

    let mut parts: Vec<&str> = folder.split('/').filter(|part| !part.is_empty()).collect();
    for part in target.split('/') {
        match part {
            "" | "." => {}
            ".." => {
                parts.pop();
            }
            part => parts.push(part),
        }
    }
    parts.join("/")
}

/// A range of a file, read without moving the file's cursor.
struct Section<'a> {
    file: &'a File,
    offset: u64,
    end: u64,
}

impl Read for Section<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = usize::try_from(self.end - self.offset)
            .unwrap_or(usize::MAX)
            .min(buffer.len());
        let count = self.file.read_at(&mut buffer[..length], self.offset)?;
        self.offset += count as u64;
        Ok(count)
    }
}

/// An index whose images may have names.
#[derive(Deserialize)]
struct AnnotatedIndex {
    manifests: Vec<AnnotatedDescriptor>,
}

#[derive(Deserialize)]
struct AnnotatedDescriptor {
    #[serde(flatten)]
    descriptor: Descriptor,
    #[serde(default)]
    annotations: BTreeMap<String, String>,
}

fn digest_hex(Descriptor { digest, .. }: &Descriptor) -> Result<&str, ImageError> {
    digest
        .strip_prefix("sha256:")
        .filter(|digits| digits.len() == 64 && digits.bytes().all(|byte| byte.is_ascii_hexdigit()))
        .ok_or_else(|| {
            ImageError::Invalid(format!(
                "the archive has a digest that is not SHA-256: {digest}"
            ))
        })
}

/// Returns the name of the member that holds a blob.
fn blob_path(descriptor: &Descriptor) -> Result<String, ImageError> {
    Ok(format!("blobs/sha256/{}", digest_hex(descriptor)?))
}

impl AnnotatedDescriptor {
    /// Returns the reference of an image. Containerd's annotation is a full reference; the standard one may be a bare
    /// tag, which does not name an image.
    fn reference(&self) -> Option<String> {
        let containerd = self.annotations.get("io.containerd.image.name");
        let standard = self
            .annotations
            .get("org.opencontainers.image.ref.name")
            .filter(|name| name.contains(['/', ':']));
        containerd.or(standard).cloned()
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Seek, Write};

    use super::*;

    /// Guards against CVE-2023-25153, CVE-2026-32288: documents and sizes fill the memory.
    #[test]
    fn a_large_document_that_is_named_often_does_not_fill_the_memory() {
        let config = vec![b' '; 4 << 20];
        let entry = r#"{"Config": "config", "RepoTags": null, "Layers": []}"#;
        for (count, fits) in [(2, true), (200, false)] {
            let manifest = format!("[{}]", vec![entry; count].join(","));
            let mut builder = tar::Builder::new(tempfile::tempfile().unwrap());
            for (name, bytes) in [
                ("config", &config[..]),
                ("manifest.json", manifest.as_bytes()),
            ] {
                let mut header = tar::Header::new_ustar();
                header.set_size(bytes.len() as u64);
                builder.append_data(&mut header, name, bytes).unwrap();
            }
            let mut file = builder.into_inner().unwrap();
            file.flush().unwrap();
            file.rewind().unwrap();
            assert_eq!(
                ImageArchive::open(file).unwrap().images().is_ok(),
                fits,
                "{count}"
            );
        }
    }

    #[test]
    fn links_are_resolved_inside_the_archive() {
        for (name, target, want) in [
            ("aa/layer.tar", "../bb/layer.tar", "bb/layer.tar"),
            ("layer.tar", "../../../etc/passwd", "etc/passwd"),
            ("a/b/c", "./d", "a/b/d"),
            ("a/b/c", "/d", "d"),
            ("", "./a//b", "a/b"),
        ] {
            assert_eq!(resolve_path(name, target), want);
        }
    }
}
