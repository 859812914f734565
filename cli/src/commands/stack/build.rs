//! Builds the images of a stack with the user's own builder, and sends them to the cluster without a registry.
//!
//! A built image is tagged with the start of its ID. So new code changes a service's spec as any other edit does, and a
//! rollback finds the earlier image.

use std::collections::{BTreeMap, BTreeSet};

use shoal_compose::{Build, IMAGE_LABEL, Stack};
use shoal_protocol::docker_api::{Node, Service};
use shoal_protocol::image::{Reference, oci_architecture};
use shoal_protocol::spec::{Platform, ServiceSpec};

pub(crate) use self::upload::Images;
pub(crate) use shoal_protocol::image::is_built;

use self::archive::SavedImage;
use self::builder::Builder;
use crate::client::Client;
use crate::error::CliError;

mod archive;
mod builder;
mod upload;

/// The flags of a deployment that bear on builds.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Mode {
    /// True to build also the services that have an image already.
    pub(crate) rebuild: bool,
    /// True to build nothing that `rebuild` does not ask for.
    pub(crate) dry_run: bool,
}

/// Where a service with a `build` section gets its image.
#[derive(Debug, PartialEq, Eq)]
enum Source {
    Build,
    /// The image that an earlier deployment has built.
    Running,
    /// The image that the file names.
    Named,
}

/// Builds the images that are needed and writes their names into the specs. Changes nothing in the cluster.
pub(crate) async fn prepare(
    client: &Client,
    stack: &mut Stack,
    running: &[Service],
    mode: Mode,
) -> Result<Images, CliError> {
    let running: BTreeMap<&str, &ServiceSpec> = running
        .iter()
        .map(|old| (&*old.spec.name, &old.spec))
        .collect();
    let mut images = Images::default();
    // Services with the same section, such as a web server and its workers, share one build.
    let mut builds: Vec<(&Build, Vec<&mut ServiceSpec>)> = Vec::new();
    for service in &mut stack.services {
        let Some(build) = &service.build else {
            continue;
        };
        let spec = &mut service.spec;
        let old = running.get(&*spec.name);
        match (source(build, spec, old.copied(), mode.rebuild), old) {
            (Source::Running, Some(old)) => {
                eprintln!(
                    "{} keeps the image that was built last; add --build to ship changed code",
                    spec.name
                );
                set_image(
                    spec,
                    image_of(old),
                    old.task_template.placement.platforms.clone(),
                );
            }
            (Source::Running | Source::Named, _) => {}
            (Source::Build, _) if mode.dry_run && !mode.rebuild => {
                images.unbuilt.push(spec.name.clone());
                set_image(spec, &built_name(spec, &"0".repeat(64))?, Vec::new());
            }
            (Source::Build, _) => match builds.iter_mut().find(|(other, _)| *other == build) {
                Some((_, specs)) => specs.push(spec),
                None => builds.push((build, vec![spec])),
            },
        }
    }
    if builds.is_empty() {
        return Ok(images);
    }
    let builder = Builder::find().await?;
    let nodes: Vec<Node> = client.get("/nodes").await?;
    let architectures = nodes
        .iter()
        .map(|node| oci_architecture(&node.description.platform.architecture));
    let architectures: BTreeSet<&str> = architectures.filter(|name| !name.is_empty()).collect();
    for (build, specs) in builds {
        let image = build_image(&builder, build, specs[0], &architectures).await?;
        let mut names = BTreeSet::new();
        for spec in specs {
            let name = built_name(spec, &image.id)?;
            set_image(
                spec,
                &name,
                placement_platforms(&nodes, &image.architecture),
            );
            names.insert(name);
        }
        images.add(client, image, names).await?;
    }
    Ok(images)
}

/// Decides as Compose does: an image is built on request, or if the service would have none.
fn source(
    build: &Build,
    spec: &ServiceSpec,
    running: Option<&ServiceSpec>,
    rebuild: bool,
) -> Source {
    // An edit of `image:` asks for that image.
    let was_built = |old: &ServiceSpec| {
        is_built(image_of(old)) && old.labels.get(IMAGE_LABEL) == spec.labels.get(IMAGE_LABEL)
    };
    if rebuild || build.is_forced {
        Source::Build
    } else if running.is_some_and(was_built) {
        Source::Running
    } else if build.has_image {
        Source::Named
    } else {
        Source::Build
    }
}

async fn build_image(
    builder: &Builder,
    build: &Build,
    spec: &ServiceSpec,
    architectures: &BTreeSet<&str>,
) -> Result<SavedImage, CliError> {
    let failed = |cause: String| {
        CliError::Failed(format!(
            "failed to build the image of {}: {cause}",
            spec.name
        ))
    };
    if !build.unsupported.is_empty() {
        let keys = build.unsupported.join(", ");
        return Err(failed(format!(
            "these keys of 'build' are not supported: {keys}; remove them, or build the image yourself and name it in 'image'"
        )));
    }
    let platform = choose_platform(&build.platforms, architectures).map_err(failed)?;
    eprintln!("Building {} with {builder}", spec.name);
    let file = builder
        .build(build, image_of(spec), platform)
        .await
        .map_err(failed)?;
    let image = SavedImage::open(file)
        .map_err(|error| failed(format!("{builder} saved an unreadable archive: {error}")))?;
    choose_platform(&[format!("linux/{}", image.architecture)], architectures).map_err(failed)?;
    Ok(image)
}

/// Returns the first of an image's platforms that some node can run. `None` leaves the choice to the builder.
fn choose_platform<'a>(
    platforms: &'a [String],
    architectures: &BTreeSet<&str>,
) -> Result<Option<&'a str>, String> {
    let runs = |platform: &&String| {
        platform
            .split('/')
            .any(|part| architectures.contains(oci_architecture(part)))
    };
    match (platforms.iter().find(runs), architectures.first()) {
        (None, Some(first)) if !platforms.is_empty() => Err(format!(
            "it is for {}, but the nodes are {}; give the service 'platform: linux/{first}'",
            platforms.join(" and "),
            Vec::from_iter(architectures.iter().copied()).join(" and ")
        )),
        (platform, _) => Ok(platform.map(String::as_str)),
    }
}

/// Returns the platforms of the nodes that can run an image, under the names that those nodes report.
fn placement_platforms(nodes: &[Node], architecture: &str) -> Vec<Platform> {
    let names = nodes
        .iter()
        .map(|node| &node.description.platform.architecture);
    let names: BTreeSet<&String> = names
        .filter(|name| oci_architecture(name) == architecture)
        .collect();
    names
        .into_iter()
        .map(|name| Platform {
            architecture: name.clone(),
            os: "linux".to_owned(),
        })
        .collect()
}

fn built_name(spec: &ServiceSpec, id: &str) -> Result<String, CliError> {
    let image = image_of(spec);
    let invalid = || {
        CliError::Failed(format!(
            "'{image}' is not a valid image name; set 'image' of {}",
            spec.name
        ))
    };
    Ok(Reference::parse(image).ok_or_else(invalid)?.built_as(id))
}

fn image_of(spec: &ServiceSpec) -> &str {
    &spec.task_template.container_spec.image
}

fn set_image(spec: &mut ServiceSpec, image: &str, platforms: Vec<Platform>) {
    image.clone_into(&mut spec.task_template.container_spec.image);
    spec.task_template.placement.platforms = platforms;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_is_built_on_request_or_if_there_is_none() {
        let spec = |(written, image): (&str, &str)| {
            let mut spec = ServiceSpec::default();
            spec.labels
                .insert(IMAGE_LABEL.to_owned(), written.to_owned());
            set_image(&mut spec, image, Vec::new());
            spec
        };
        let built = "app:shoal-0123456789ab";
        for (name, has_image, running, rebuild, want) in [
            ("the first deployment", false, None, false, Source::Build),
            ("the file names an image", true, None, false, Source::Named),
            (
                "it was built before",
                true,
                Some(("app", built)),
                false,
                Source::Running,
            ),
            (
                "on request",
                true,
                Some(("app", built)),
                true,
                Source::Build,
            ),
            (
                "the file names another image now",
                true,
                Some(("app:1", built)),
                false,
                Source::Named,
            ),
            (
                "the file no longer names an image",
                false,
                Some(("nginx", "nginx")),
                false,
                Source::Build,
            ),
        ] {
            let build = Build {
                has_image,
                ..Build::default()
            };
            assert_eq!(
                source(
                    &build,
                    &spec(("app", "app")),
                    running.map(spec).as_ref(),
                    rebuild
                ),
                want,
                "{name}"
            );
        }
    }

    #[test]
    fn the_platform_is_one_that_a_node_runs() {
        let nodes = BTreeSet::from(["amd64"]);
        let platforms = ["linux/arm64/v8", "linux/x86_64"].map(str::to_owned);
        assert_eq!(choose_platform(&[], &nodes), Ok(None));
        assert_eq!(
            choose_platform(&platforms, &nodes),
            Ok(Some("linux/x86_64"))
        );
        assert_eq!(
            choose_platform(&platforms[..1], &nodes).unwrap_err(),
            "it is for linux/arm64/v8, but the nodes are amd64; give the service 'platform: linux/amd64'"
        );
    }
}
