//! Image references, parsed by Docker's rules. Source: Docker, distribution reference.

use std::fmt;

/// Length limit of a reference; longer ones are refused.
const REFERENCE_CHARS_MAX: usize = 512;

/// Length limit of a tag.
const TAG_CHARS_MAX: usize = 128;

/// Name of Docker Hub in references.
pub const HUB: &str = "docker.io";

/// The start of the line with which Docker Engine reports, as ordinary output, that a loaded image cannot be unpacked.
/// Source: moby, `daemon/containerd/image_exporter.go`.
pub const UNPACK_ERROR: &str = "Error unpacking image";

/// Returns true if an image's digests do not show whether it came from a registry. With containerd's image store,
/// Docker Engine gives every image its own ID as a digest. Other stores give digests only to pulled and pushed images.
pub fn is_origin_unknown(id: &str, digests: &[String]) -> bool {
    !digests.is_empty() && digests.iter().all(|digest| digest.ends_with(id))
}

/// The tag of an image that `shoal stack deploy` has built is this prefix and the first digits of the image's ID.
const BUILT_TAG_PREFIX: &str = "shoal-";
const BUILT_TAG_DIGITS: usize = 12;

/// A reference to an image: `name`, `name:tag`, `name@digest` or `name:tag@digest`, in Docker's familiar form.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reference {
    name: String,
    tag: Option<String>,
    /// `sha256:` and 64 hexadecimal digits; `None` if the reference has no digest.
    pub digest: Option<String>,
}

impl Reference {
    /// Parses a reference; `None` if it is malformed. `docker.io/library/busybox` and `busybox` give the same result.
    pub fn parse(text: &str) -> Option<Self> {
        if text.len() > REFERENCE_CHARS_MAX {
            return None;
        }

        let (rest, digest) = match text.split_once('@') {
            Some((rest, digest)) => (rest, Some(digest)),
            None => (text, None),
        };
        let (name, tag) = split_tag(rest);
        let name = familiar_name(name);

        if !is_name(name) || !tag.is_none_or(is_tag) || !digest.is_none_or(is_digest) {
            return None;
        }
        Some(Self {
            name: name.to_owned(),
            tag: tag.map(str::to_owned),
            digest: digest.map(str::to_owned),
        })
    }

    /// Returns `name:tag`, with `latest` if there is no tag; `None` if the reference has a digest and no tag.
    pub fn tagged(&self) -> Option<String> {
        if self.tag.is_none() && self.digest.is_some() {
            return None;
        }
        let tag = self.tag.as_deref().unwrap_or("latest");
        Some(format!("{}:{tag}", self.name))
    }

    /// Returns the same reference with the tag `latest` if it has neither tag nor digest.
    #[must_use]
    pub fn with_default_tag(mut self) -> Self {
        if self.tag.is_none() && self.digest.is_none() {
            self.tag = Some("latest".to_owned());
        }
        self
    }

    /// Returns the name with a digest and without a tag: `name@digest`.
    pub fn pinned_by(&self, digest: &str) -> String {
        format!("{}@{digest}", self.name)
    }

    /// Returns the reference for a build of this repository whose image has the hexadecimal `id`.
    pub fn built_as(&self, id: &str) -> String {
        format!("{}:{BUILT_TAG_PREFIX}{id:.BUILT_TAG_DIGITS$}", self.name)
    }

    /// Returns the registry as `HOST` or `HOST:PORT`; [`HUB`] if the reference has none.
    pub fn registry(&self) -> &str {
        split_host(&self.name).0.unwrap_or(HUB)
    }

    /// Returns the repository within the registry, such as `library/busybox`.
    pub fn repository(&self) -> String {
        match split_host(&self.name) {
            (Some(_), path) => path.to_owned(),
            (None, path) if path.contains('/') => path.to_owned(),
            (None, path) => format!("library/{path}"),
        }
    }

    /// Returns the digest, else the tag, else `latest`: the name under which a registry finds the manifest.
    pub fn version(&self) -> &str {
        self.digest
            .as_deref()
            .or(self.tag.as_deref())
            .unwrap_or("latest")
    }
}

impl fmt::Display for Reference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)?;
        if let Some(tag) = &self.tag {
            write!(f, ":{tag}")?;
        }
        match &self.digest {
            Some(digest) => write!(f, "@{digest}"),
            None => Ok(()),
        }
    }
}

/// Returns true for a reference from [`Reference::built_as`]. Nodes get such an image from a manager, never from a
/// registry.
pub fn is_built(image: &str) -> bool {
    let digits = image
        .rsplit_once(':')
        .and_then(|(_, tag)| tag.strip_prefix(BUILT_TAG_PREFIX));
    digits.is_some_and(|digits| {
        digits.len() == BUILT_TAG_DIGITS && digits.bytes().all(|byte| byte.is_ascii_hexdigit())
    })
}

/// Maps the kernel's name of an architecture, or another spelling, to the name in images. Source: containerd,
/// `platforms.Normalize`.
pub fn oci_architecture(architecture: &str) -> &str {
    match architecture.to_ascii_lowercase().as_str() {
        "amd64" | "x86_64" | "x86-64" => "amd64",
        "arm64" | "aarch64" => "arm64",
        "arm" | "armel" | "armhf" | "armv6l" | "armv7l" => "arm",
        "i386" | "i686" => "386",
        _ => architecture,
    }
}

/// Returns true for `sha256:` with 64 hexadecimal digits.
pub fn is_digest(text: &str) -> bool {
    let digits = text.strip_prefix("sha256:").unwrap_or_default();
    digits.len() == 64 && digits.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Splits `NAME[:TAG]`. A colon before the last slash belongs to a registry's port.
fn split_tag(text: &str) -> (&str, Option<&str>) {
    let last_start = text.rfind('/').map_or(0, |slash| slash + 1);
    match text[last_start..].split_once(':') {
        Some((last, tag)) => (&text[..last_start + last.len()], Some(tag)),
        None => (text, None),
    }
}

/// Strips Docker Hub's host from a name, and `library/` from that of an official image.
fn familiar_name(name: &str) -> &str {
    let name = name
        .strip_prefix("docker.io/")
        .or(name.strip_prefix("index.docker.io/"))
        .unwrap_or(name);
    match name.strip_prefix("library/") {
        Some(short) if !short.contains('/') => short,
        Some(_) | None => name,
    }
}

fn is_name(name: &str) -> bool {
    let (host, path) = split_host(name);
    // Docker treats a name of 64 hexadecimal digits as an image ID.
    let is_id = name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit());
    host.is_none_or(is_host) && path.split('/').all(is_path_part) && !is_id
}

/// Returns true for lower-case letters and digits, in groups separated by a dot, one or two underscores, or dashes.
fn is_path_part(part: &str) -> bool {
    part.starts_with(is_lower_alphanumeric)
        && part.ends_with(is_lower_alphanumeric)
        && part.split(is_lower_alphanumeric).all(is_path_separator)
}

fn is_lower_alphanumeric(char: char) -> bool {
    char.is_ascii_lowercase() || char.is_ascii_digit()
}

fn is_path_separator(text: &str) -> bool {
    matches!(text, "" | "." | "_" | "__") || text.bytes().all(|byte| byte == b'-')
}

fn is_tag(tag: &str) -> bool {
    tag.len() <= TAG_CHARS_MAX
        && tag.starts_with(|char: char| char.is_ascii_alphanumeric() || char == '_')
        && tag
            .chars()
            .all(|char| char.is_ascii_alphanumeric() || "_.-".contains(char))
}

/// Splits a name into the registry's host, if it has one, and the rest. A first part without a dot or a colon is a user
/// of Docker Hub.
fn split_host(name: &str) -> (Option<&str>, &str) {
    match name.split_once('/') {
        Some((first, rest)) if first.contains(['.', ':']) || first == "localhost" => {
            (Some(first), rest)
        }
        _ => (None, name),
    }
}

/// Returns true for `NAME`, `NAME:PORT`, `[IPV6]` or `[IPV6]:PORT`.
fn is_host(host: &str) -> bool {
    if let Some((address, rest)) = host.strip_prefix('[').and_then(|rest| rest.split_once(']'))
        && address.parse::<std::net::Ipv6Addr>().is_ok()
    {
        return rest.is_empty() || rest.strip_prefix(':').is_some_and(is_port);
    }

    match host.split_once(':') {
        Some((name, port)) => name.split('.').all(is_dns_label) && is_port(port),
        None => host.split('.').all(is_dns_label),
    }
}

fn is_dns_label(label: &str) -> bool {
    !label.is_empty()
        && label
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
        && !label.starts_with('-')
        && !label.ends_with('-')
}

fn is_port(text: &str) -> bool {
    text.parse::<u16>().is_ok_and(|port| port > 0)
}

/// Returns a reference without its digest if it has a tag, as listings show it.
pub fn without_digest(image: &str) -> &str {
    match image.split_once('@') {
        Some((tagged, _)) if tagged.contains(':') => tagged,
        Some(_) | None => image,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_have_one_normal_form() {
        for (text, want) in [
            ("busybox", Some("busybox:latest")),
            ("docker.io/library/busybox:1", Some("busybox:1")),
            ("docker.io/shoal/whoami", Some("shoal/whoami:latest")),
            ("registry:5000/a/b", Some("registry:5000/a/b:latest")),
            ("registry:5000/a/b:2", Some("registry:5000/a/b:2")),
            ("[::1]:5000/a:2", Some("[::1]:5000/a:2")),
            ("../etc/passwd", None),
            ("", None),
            ("a b", None),
            ("a:", None),
            ("a//b", None),
            ("a@sha256:12", None),
            ("host:port/a", None),
            ("host:0/a", None),
            ("[::1/a", None),
            ("[x]:5000/a", None),
            ("-a.b/c", None),
            ("a:b:c", None),
            ("a__b/c--d.e:V1_.-", Some("a__b/c--d.e:V1_.-")),
            ("Nginx", None),
            ("a/B", None),
            ("a..b", None),
            ("a___b", None),
            ("a-", None),
            ("a:-1", None),
            (&"0123456789abcdef".repeat(4), None),
            (&format!("a:{}", "1".repeat(129)), None),
        ] {
            assert_eq!(
                Reference::parse(text)
                    .and_then(|reference| reference.tagged())
                    .as_deref(),
                want,
                "{text:?}"
            );
        }
        let digest = format!("sha256:{}", "ab".repeat(32));
        let reference = Reference::parse(&format!("busybox@{digest}")).unwrap();
        assert_eq!((reference.tagged(), reference.digest), (None, Some(digest)));
    }

    #[test]
    fn references_resolve_to_registries_as_in_docker() {
        let digest = format!("sha256:{}", "ab".repeat(32));
        let pinned = format!("a.example/b/c:1@{digest}");
        for (text, registry, repository, version, shown) in [
            ("nginx", HUB, "library/nginx", "latest", "nginx:latest"),
            (
                "docker.io/library/nginx:1",
                HUB,
                "library/nginx",
                "1",
                "nginx:1",
            ),
            (
                "index.docker.io/nginx",
                HUB,
                "library/nginx",
                "latest",
                "nginx:latest",
            ),
            (
                "grafana/grafana:10",
                HUB,
                "grafana/grafana",
                "10",
                "grafana/grafana:10",
            ),
            (
                "library/a/b",
                HUB,
                "library/a/b",
                "latest",
                "library/a/b:latest",
            ),
            (
                "localhost/a",
                "localhost",
                "a",
                "latest",
                "localhost/a:latest",
            ),
            (
                "127.0.0.1:5000/a/b:2",
                "127.0.0.1:5000",
                "a/b",
                "2",
                "127.0.0.1:5000/a/b:2",
            ),
            (&pinned, "a.example", "b/c", &digest, &pinned),
        ] {
            let reference = Reference::parse(text).unwrap().with_default_tag();
            let got = (
                reference.registry(),
                &*reference.repository(),
                reference.version(),
                &*reference.to_string(),
            );
            assert_eq!(got, (registry, repository, version, shown), "{text}");
        }
    }

    #[test]
    fn a_built_image_is_recognised_by_its_tag() {
        let built = Reference::parse("localhost:5000/app:1")
            .unwrap()
            .built_as(&"ab".repeat(32));
        assert_eq!(built, "localhost:5000/app:shoal-abababababab");
        assert!(is_built(&built));
        assert!(
            !["app:shoal-1", "app:abababababab", "shoal-abababababab"]
                .into_iter()
                .any(is_built)
        );
    }
}
