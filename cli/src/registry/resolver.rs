//! Pins the image of a service by the digest that its registry returns, as Docker's client does.

use std::collections::BTreeMap;

use serde::Deserialize;
use shoal_protocol::image::{Reference, is_origin_unknown};
use shoal_protocol::spec::{Platform, TaskTemplate};

use super::RegistryArgs;
use crate::client::{Client, escape};
use crate::error::CliError;

/// The texts of denials that Docker Engine reports with status 500, because they are wrapped in the error of an HTTP
/// request or come from the token service. Source of that status: moby, `httpstatus.FromError`.
const DENIAL_TEXTS: [&str; 9] = [
    "no basic auth credentials",
    "unauthorized",
    "authentication required",
    "authorization failed",
    "access denied",
    "denied: ",
    "insufficient_scope",
    "403 forbidden",
    "http 403",
];

/// Resolves each reference once, so that the services of a deployment that share a tag get the same image.
#[derive(Debug, Default)]
pub(crate) struct Resolver(BTreeMap<String, Resolution>);

#[derive(Debug, Clone)]
enum Resolution {
    /// The image was loaded from a file, so the daemon pins it.
    Loaded,
    Found(Distribution),
    Failed(Unpinned),
}

/// A registry's data about an image. Source: Docker Engine API v1.50, `DistributionInspect`.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Distribution {
    descriptor: Descriptor,
    platforms: Vec<Platform>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct Descriptor {
    digest: String,
}

/// The daemon's data about an image on its own node.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct StoredImage {
    id: String,
    repo_digests: Vec<String>,
}

/// An image whose digest could not be resolved.
#[derive(Debug, Clone)]
pub(crate) struct Unpinned {
    image: String,
    pub(crate) cause: String,
    /// True if the registry requires a login, or rejected the one that was sent.
    pub(crate) is_denied: bool,
    /// True if the registry has responded that it has no such image, as some do for one that needs a login.
    pub(crate) is_missing: bool,
    /// True if the daemon's node has an image under the tag that may have been loaded.
    may_be_loaded: bool,
}

impl Unpinned {
    /// Returns the warning of Docker's client, with the cause; `None` if the daemon pins the image instead.
    pub(crate) fn warning(&self) -> Option<String> {
        let Self { image, cause, .. } = self;
        if self.may_be_loaded {
            return None;
        }

        Some(format!(
            "image {image} could not be accessed on a registry to record\nits digest. Each node will access {image} \
             independently,\npossibly leading to different nodes running different\nversions of the image.\nThe cause: \
             {cause}\n"
        ))
    }
}

impl Resolver {
    /// Adds the tag `latest` to a spec's image if it has none, and pins it by digest and platforms unless flags disable
    /// that. Returns the reason if the image could not be pinned.
    pub(crate) async fn pin(
        &mut self,
        client: &Client,
        template: &mut TaskTemplate,
        args: RegistryArgs,
        auth: Option<&str>,
    ) -> Result<Option<Unpinned>, CliError> {
        // The daemon refuses an invalid reference.
        let Some(reference) = Reference::parse(&template.container_spec.image) else {
            return Ok(None);
        };

        let reference = reference.with_default_tag();
        let name = reference.to_string();
        template.container_spec.image.clone_from(&name);
        if args.no_resolve_image {
            return Ok(None);
        }

        let resolution = match self.0.get(&name) {
            Some(known) => known.clone(),
            None => resolve(client, &reference, auth).await?,
        };
        self.0.insert(name, resolution.clone());

        match resolution {
            Resolution::Loaded => Ok(None),
            Resolution::Found(distribution) => {
                write(template, reference, distribution);
                Ok(None)
            }
            Resolution::Failed(unpinned) => Ok(Some(unpinned)),
        }
    }

    /// Pins an image that the registry has denied, with the login that the cluster has stored for a service. Returns
    /// false if that fails too.
    pub(crate) async fn pin_as_service(
        client: &Client,
        template: &mut TaskTemplate,
        service: &str,
    ) -> bool {
        let image = &template.container_spec.image;
        let path = format!(
            "/shoal/services/{}/distribution?image={}",
            escape(service),
            escape(image)
        );
        let (Some(reference), Ok(distribution)) =
            (Reference::parse(image), client.get(&path).await)
        else {
            return false;
        };
        write(template, reference, distribution);
        true
    }
}

async fn resolve(
    client: &Client,
    reference: &Reference,
    auth: Option<&str>,
) -> Result<Resolution, CliError> {
    let stored = match auth {
        Some(_) => None,
        None => stored_image(client, reference).await,
    };

    // No registry knows a loaded image, and a query could take as long as the timeout of an unreachable name server.
    if stored
        .as_ref()
        .is_some_and(|image| image.repo_digests.is_empty())
    {
        return Ok(Resolution::Loaded);
    }
    let maybe_loaded = stored.filter(|image| is_origin_unknown(&image.id, &image.repo_digests));

    let found: Distribution = match client.distribution(&reference.to_string(), auth).await {
        Ok(found) => found,
        // If the daemon cannot be reached, the next request would fail as well.
        Err(error @ CliError::Unreachable { .. }) => return Err(error),
        Err(error) => {
            return Ok(Resolution::Failed(Unpinned {
                image: reference.to_string(),
                cause: error.to_string(),
                is_denied: is_denial(&error),
                is_missing: error.is_not_found(),
                may_be_loaded: maybe_loaded.is_some(),
            }));
        }
    };

    // The node's image differs from the registry's: it is either an older one from there, or one that was loaded.
    if let Some(image) = maybe_loaded
        && image.id != found.descriptor.digest
    {
        let by_digest = format!("{reference}@{}", image.id);
        let response = client.distribution::<Distribution>(&by_digest, auth).await;
        if matches!(response, Err(CliError::Daemon { status: 404, .. })) {
            return Ok(Resolution::Loaded);
        }
    }
    Ok(Resolution::Found(found))
}

/// Returns true if a lookup has failed because the registry wants a login, or another one.
fn is_denial(error: &CliError) -> bool {
    let CliError::Daemon { status, message } = error else {
        return false;
    };

    let message = message.to_ascii_lowercase();
    // A rate limit ends by itself, and a local "permission denied" is not the registry's.
    let is_told = DENIAL_TEXTS.iter().any(|text| message.contains(text))
        && !message.contains("toomanyrequests");
    matches!(status, 401 | 403) || *status >= 500 && is_told
}

/// Returns the image that the daemon's node has under a tag.
async fn stored_image(client: &Client, reference: &Reference) -> Option<StoredImage> {
    if reference.digest.is_some() {
        return None;
    }

    // The daemon expects slashes and colons unescaped in this path.
    client.get(&format!("/images/{reference}/json")).await.ok()
}

/// Writes the digest and the platforms that the registry returned into a task template.
fn write(template: &mut TaskTemplate, mut reference: Reference, distribution: Distribution) {
    let digest = distribution.descriptor.digest;
    if reference.digest.is_none() && shoal_protocol::image::is_digest(&digest) {
        reference.digest = Some(digest);
        template.container_spec.image = reference.to_string();
    }

    if !distribution.platforms.is_empty() {
        template.placement.platforms = distribution.platforms;
        for platform in &mut template.placement.platforms {
            // Docker's client clears the architecture as well, because ARM machines report more specific names.
            if platform.architecture.eq_ignore_ascii_case("arm") {
                platform.architecture.clear();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use shoal_protocol::json::read_value;

    use super::*;

    #[test]
    fn a_denial_is_told_from_an_outage_whatever_its_status() {
        for (status, message, want) in [
            (401, "", true),
            (
                500,
                "Head \"https://r/v2/a/manifests/1\": no basic auth credentials",
                true,
            ),
            (
                500,
                "Get \"https://r/v2/\": unauthorized: incorrect username or password",
                true,
            ),
            (
                500,
                "Head \"https://r/v2/a/manifests/1\": denied: Your authorization token has expired",
                true,
            ),
            (500, "error parsing HTTP 403 response body", true),
            (
                500,
                "dial tcp 127.0.0.1:443: connect: connection refused",
                false,
            ),
            (
                500,
                "dial tcp 127.0.0.1:443: connect: permission denied",
                false,
            ),
            (
                500,
                "received unexpected HTTP status: 503 Service Unavailable",
                false,
            ),
            (429, "toomanyrequests: too many unauthorized pulls", false),
        ] {
            let error = CliError::Daemon {
                status,
                message: message.to_owned(),
            };
            assert_eq!(is_denial(&error), want, "{message}");
        }
    }

    #[test]
    fn a_spec_is_pinned_as_docker_pins_it() {
        let digest = format!("sha256:{}", "ab".repeat(32));
        let other = format!("sha256:{}", "cd".repeat(32));
        let answer = json!({"Descriptor": {"digest": digest},
            "Platforms": [{"architecture": "amd64", "os": "linux"}, {"architecture": "arm", "os": "linux", "variant": "v7"}]});
        let platforms = [("amd64", "linux"), ("", "linux")].map(|(architecture, os)| Platform {
            architecture: architecture.to_owned(),
            os: os.to_owned(),
        });
        for (image, want) in [
            ("nginx".to_owned(), format!("nginx:latest@{digest}")),
            (
                "docker.io/library/nginx:1".to_owned(),
                format!("nginx:1@{digest}"),
            ),
            (format!("reg:5000/a@{other}"), String::new()),
        ] {
            let mut template = TaskTemplate::default();
            let reference = Reference::parse(&image).unwrap().with_default_tag();
            write(
                &mut template,
                reference,
                read_value(answer.clone()).unwrap(),
            );
            assert_eq!(template.container_spec.image, want, "{image}");
            assert_eq!(template.placement.platforms, platforms);
        }
        let mut template = TaskTemplate::default();
        let nonsense = read_value(json!({"Descriptor": {"digest": "sha256:1"}})).unwrap();
        write(&mut template, Reference::parse("a").unwrap(), nonsense);
        assert_eq!(
            template,
            TaskTemplate::default(),
            "nonsense changes nothing"
        );
    }
}
