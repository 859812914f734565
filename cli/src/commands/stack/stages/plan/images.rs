//! Pins the images of a stack by digest, and finds the services whose tag resolves to a new image.

use clap::ValueEnum;
use serde_json::Value;
use shoal_compose::IMAGE_LABEL;
use shoal_compose::Stack;
use shoal_plan::{Cluster, Selection};
use shoal_protocol::docker_api::Service;
use shoal_protocol::image::{is_built, is_digest};
use shoal_protocol::spec::{ServiceSpec, TaskTemplate};

use crate::client::Client;
use crate::error::CliError;
use crate::registry::{self, RegistryArgs, Resolver, Unpinned, is_loaded_on_a_node, is_on_a_node};

/// When an image's digest is looked up in its registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum ResolveImage {
    Always,
    Changed,
    Never,
}

/// The result of pinning the image of a service.
#[derive(Debug, Default)]
struct Pinned {
    /// True if the reference stays the same, but the nodes have a new image under it.
    has_new_image: bool,
    /// True if only the service's stored login works, so that it must not be replaced.
    keeps_login: bool,
    /// Says that the registry has refused the image, or does not have it.
    denial: Option<String>,
}

/// Pins the images of the selected services, and records in `cluster` whose tags resolve to a new image.
pub(super) async fn pin_selected(
    client: &Client,
    when: ResolveImage,
    with_registry_auth: bool,
    stack: &mut Stack,
    selection: &Selection,
    cluster: &mut Cluster,
) -> Result<(), CliError> {
    let mut resolver = Resolver::default();
    for spec in stack.services.iter_mut().map(|service| &mut service.spec) {
        if !selection.contains(&spec.name) {
            continue;
        }

        let running = cluster.services.get(&spec.name);
        let pinned = pin(
            client,
            &mut resolver,
            spec,
            running,
            when,
            with_registry_auth,
        )
        .await?;

        if let Some(denial) = pinned.denial {
            return Err(CliError::Failed(denial));
        }
        if pinned.keeps_login {
            cluster.kept_logins.insert(spec.name.clone());
        }
        if pinned.has_new_image {
            cluster.new_images.insert(spec.name.clone());
        }
    }
    Ok(())
}

/// Pins the image of a spec, or keeps the old digest if the file names the same image as before. Fails if its
/// registry cannot be reached, as the tag may have a new image there.
async fn pin(
    client: &Client,
    resolver: &mut Resolver,
    spec: &mut ServiceSpec,
    running: Option<&Service>,
    when: ResolveImage,
    with_registry_auth: bool,
) -> Result<Pinned, CliError> {
    let mut result = Pinned::default();
    let named = spec.task_template.container_spec.image.clone();
    // The tag of a built image already contains its ID, and no registry has it.
    if is_built(&named) {
        return Ok(result);
    }

    let flags = RegistryArgs {
        with_registry_auth,
        no_resolve_image: when == ResolveImage::Never,
    };
    let auth = registry::header(&named, flags).await?;

    let same = running.filter(|running| running.spec.labels.get(IMAGE_LABEL) == Some(&named));
    // If the service ran a build of this name so far, it has no digest to keep.
    let mut kept = same
        .map(|running| &running.spec.task_template)
        .filter(|old| !is_built(&old.container_spec.image));

    if kept.is_none() || when == ResolveImage::Always {
        let mut unpinned = resolver
            .pin(client, &mut spec.task_template, flags, auth.as_deref())
            .await?;
        if unpinned
            .as_ref()
            .is_some_and(|unpinned| unpinned.is_denied || unpinned.is_missing)
            && let Some(running) = running
            && Resolver::pin_as_service(client, &mut spec.task_template, &running.id).await
        {
            result.keeps_login = true;
            unpinned = None;
        }

        // Without a response from the registry, the service keeps its digest and its platforms.
        kept = kept.filter(|_| unpinned.is_some());
        if let Some(unpinned) = unpinned
            && needs_registry(client, &named, &unpinned, kept).await?
        {
            if !unpinned.is_denied && !unpinned.is_missing {
                return Err(CliError::Failed(describe_outage(spec, &unpinned.cause)));
            }
            result.denial = Some(describe_denial(spec, &unpinned.cause, with_registry_auth).await);
        }
    }

    let template = &mut spec.task_template;
    if let Some(kept) = kept {
        template
            .container_spec
            .image
            .clone_from(&kept.container_spec.image);
        template
            .placement
            .platforms
            .clone_from(&kept.placement.platforms);
    }

    let Some(running) = running else {
        return Ok(result);
    };
    if running.spec.task_template.container_spec.image != template.container_spec.image {
        return Ok(result);
    }
    keep_platforms(template, &running.spec.task_template);

    if when != ResolveImage::Always {
        return Ok(result);
    }
    result.has_new_image = registry::has_new_image(client, &running.id).await?;
    Ok(result)
}

/// Returns true unless the image that the file has `named` is certain although its lookup has failed. `running` is the
/// template that the service has for the same name.
async fn needs_registry(
    client: &Client,
    named: &str,
    unpinned: &Unpinned,
    running: Option<&TaskTemplate>,
) -> Result<bool, CliError> {
    if named.contains('@') || is_digest(named) {
        let is_refused = unpinned.is_denied || unpinned.is_missing;
        return Ok(is_refused && !is_on_a_node(client, named).await?);
    }

    let is_from_registry =
        running.is_some_and(|template| template.container_spec.image_to_pull().contains('@'));
    Ok(is_from_registry || !is_loaded_on_a_node(client, named).await?)
}

/// Fails if the image of an earlier spec is on no node, and came from no registry. Returns a warning if its registry
/// does not offer it now, which may be for lack of a login.
pub(super) async fn check_exists(
    client: &Client,
    spec: &ServiceSpec,
    running: Option<&Service>,
) -> Result<Option<String>, CliError> {
    let container = &spec.task_template.container_spec;
    let (name, image) = (&spec.name, container.image_to_pull());
    let ids = container.image_ids();

    // The tag of a loaded image may name a newer one by now.
    let by_name = (ids.is_empty() || is_built(image)).then_some(image);
    for pin in by_name.iter().chain(&ids) {
        if is_on_a_node(client, pin).await? {
            return Ok(None);
        }
    }
    if is_built(image) || !ids.is_empty() {
        return Err(CliError::Failed(format!(
            "no ready node has the image {image} that {name} had then; choose a later revision, or deploy that version again"
        )));
    }

    let mut template = spec.task_template.clone();
    image.clone_into(&mut template.container_spec.image);
    if let Some(running) = running
        && Resolver::pin_as_service(client, &mut template, &running.id).await
    {
        return Ok(None);
    }
    let offered: Result<Value, _> = client.get(&format!("/distribution/{image}/json")).await;
    Ok(offered.err().map(|error| format!("{name} may not start, as neither a node nor the registry offers its image {image}: {error}")))
}

/// Keeps the platforms that a service has for the same image. Docker Engine lists attestations as a platform and the
/// embedded driver does not, which must not replace tasks.
fn keep_platforms(new: &mut TaskTemplate, running: &TaskTemplate) {
    let platforms = &running.placement.platforms;
    if !platforms.is_empty() && !new.placement.platforms.is_empty() {
        new.placement.platforms.clone_from(platforms);
    }
}

fn describe_outage(spec: &ServiceSpec, cause: &str) -> String {
    let (name, image) = (&spec.name, &spec.task_template.container_spec.image);
    format!(
        "service {name}: failed to look up {image} in its registry: {cause}; try again, or deploy with \
         '--resolve-image changed' to keep the image that a service has, or with '--resolve-image never' to leave a new \
         tag to the nodes"
    )
}

/// Explains that a registry denies an image. The user's login stays on the client by default, since the cluster would
/// store it.
async fn describe_denial(spec: &ServiceSpec, cause: &str, with_registry_auth: bool) -> String {
    let (name, image) = (&spec.name, &spec.task_template.container_spec.image);
    if !with_registry_auth && registry::has_login(image).await {
        return format!(
            "service {name}: the registry refuses {image} without a login; to give the nodes yours, deploy with \
             --with-registry-auth"
        );
    }
    format!(
        "service {name}: the registry refuses {image}: {cause}; check the name, or run 'shoal login' and deploy with \
         --with-registry-auth; '--resolve-image changed' keeps the image that a service has"
    )
}

#[cfg(test)]
mod tests {
    use shoal_protocol::spec::Platform;

    use super::*;

    fn template(architectures: &[&str]) -> TaskTemplate {
        let mut template = TaskTemplate::default();
        for architecture in architectures {
            template.placement.platforms.push(Platform {
                architecture: (*architecture).to_owned(),
                ..Platform::default()
            });
        }
        template
    }

    #[test]
    fn another_list_of_platforms_for_the_same_image_is_no_change() {
        let (embedded, engine) = (&["amd64"][..], &["amd64", "unknown"][..]);
        for (new, running, want) in [
            (embedded, engine, engine),
            (engine, embedded, embedded),
            (engine, &[], engine),
            (&[], engine, &[]),
        ] {
            let mut new = template(new);
            keep_platforms(&mut new, &template(running));
            assert_eq!(new, template(want));
        }
    }
}
