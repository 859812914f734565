//! Builds the images of a stack with the user's own builder, and sends them to the cluster without a registry.
//!
//! A built image is tagged with a prefix of its ID. New code therefore changes a service's spec like any other edit,
//! and a rollback finds the earlier image.

use std::collections::{BTreeMap, BTreeSet};
use std::env::consts::ARCH;
use std::fmt::Display;
use std::path::Path;

use shoal_compose::{Build, Stack, StackService};
use shoal_protocol::docker_api::{Node, Service};
use shoal_protocol::image::{Reference, oci_architecture};
use shoal_protocol::spec::image_volumes::{IMAGE_VOLUMES, KEEP};
use shoal_protocol::spec::{Platform, ServiceSpec};

pub(crate) use self::upload::Images;

use self::archive::SavedImage;
use self::builder::Builder;
use self::source::Source;
use crate::client::Client;
use crate::error::CliError;
use crate::output::warn;

mod archive;
mod builder;
mod source;
mod upload;

/// Which services with a `build` section are built.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    /// Those whose sources are on this machine.
    IfPresent,
    /// All, so that missing sources fail the deployment.
    Always,
    Never,
}

/// The specs of the deployed services by name.
type Running<'a> = BTreeMap<&'a str, &'a ServiceSpec>;

/// How the services have got their images.
pub(crate) struct Built {
    /// Where the image of each service comes from.
    sources: Vec<Source>,
}

impl Built {
    /// Gives each service that is not built the image which it runs now. Another deployment may have changed that.
    pub(crate) fn keep_running_images<'a>(
        &self,
        stack: &mut Stack,
        running: impl Fn(&str) -> Option<&'a ServiceSpec>,
    ) {
        for (service, source) in stack.services.iter_mut().zip(&self.sources) {
            if let (Source::Running, Some(running)) = (source, running(&service.spec.name)) {
                copy_image(&mut service.spec, running);
            }
        }
        copy_shared_images(&mut stack.services, &self.sources);
    }
}

/// Builds the images and writes their names into the specs. Changes nothing in the cluster, so a dry run builds too:
/// only the builder can tell whether an image has changed.
pub(crate) async fn prepare(
    client: &Client,
    stack: &mut Stack,
    running: &[Service],
    mode: Mode,
) -> Result<(Built, Images), CliError> {
    let running: Running<'_> = running
        .iter()
        .map(|old| (&*old.spec.name, &old.spec))
        .collect();
    let sources = choose_sources(stack, &running, mode)?;

    let mut images = Images::default();
    // Services with the same `build` section, such as a web server and its workers, share one build.
    let mut builds: Vec<(&Build, Vec<&mut ServiceSpec>)> = Vec::new();
    for (service, source) in stack.services.iter_mut().zip(&sources) {
        let Some(build) = &service.build else {
            continue;
        };

        let spec = &mut service.spec;
        match source {
            Source::Running => {
                eprintln!("{} is not built, and keeps its image", spec.name);
                copy_image(spec, running[&*spec.name]);
            }
            Source::Named => eprintln!("{} is not built, and runs {}", spec.name, image_of(spec)),
            Source::SameAs(_) => {}
            Source::Build => match builds.iter_mut().find(|(other, _)| *other == build) {
                Some((_, specs)) => specs.push(spec),
                None => builds.push((build, vec![spec])),
            },
        }
    }

    let volumes = build_all(client, builds, &mut images).await?;
    copy_shared_images(&mut stack.services, &sources);

    for spec in stack.services.iter().map(|service| &service.spec) {
        check_volumes(spec, volumes.get(image_of(spec)).map_or(&[], Vec::as_slice))?;
    }
    Ok((Built { sources }, images))
}

/// Fails if a service would keep one of the `volumes` of its built image unasked. The volume may be over the project's
/// code, and would then hide that of each later build.
fn check_volumes(spec: &ServiceSpec, volumes: &[String]) -> Result<(), CliError> {
    let is_single = !spec.mode.is_job() && spec.tasks_at_once().is_some_and(|tasks| tasks <= 1);
    if !is_single || spec.labels.contains_key(IMAGE_VOLUMES) {
        return Ok(());
    }

    let mounts = &spec.task_template.container_spec.mounts;
    let is_mounted = |path: &str| {
        mounts
            .iter()
            .any(|mount| Path::new(path).starts_with(&mount.target))
    };
    match volumes.iter().find(|path| !is_mounted(path)) {
        None => Ok(()),
        Some(path) => Err(CliError::Failed(format!(
            "{}: its image declares a volume at {path}, which would hide the files of each later build if it were \
             kept; add 'deploy: {{labels: {{{IMAGE_VOLUMES}: {KEEP}}}}}' if it holds data, or 'discard' if each task \
             should start with the image's files there",
            spec.name
        ))),
    }
}

/// Gives each service with [`Source::SameAs`] the image of the service that builds it.
fn copy_shared_images(services: &mut [StackService], sources: &[Source]) {
    for follower in 0..sources.len() {
        // A service may use the image of one that has itself just switched from its earlier build to a new one.
        let mut index = follower;
        while let Source::SameAs(builder) = sources[index] {
            index = builder;
        }

        if index != follower {
            let builder = services[index].spec.clone();
            copy_image(&mut services[follower].spec, &builder);
        }
    }
}

/// Returns the source of each service. Fails if a service would have no image.
fn choose_sources(
    stack: &Stack,
    running: &Running<'_>,
    mode: Mode,
) -> Result<Vec<Source>, CliError> {
    let services = &stack.services;
    let mut sources = Vec::new();
    for service in services {
        let builds = service.build.as_ref().is_some_and(|build| match mode {
            Mode::IfPresent => build.is_forced || has_sources(build, &stack.directory),
            Mode::Always => true,
            Mode::Never => false,
        });

        let name = &service.spec.name;
        let Some(source) = source::own(service, running.get(&**name).copied(), builds) else {
            let remedy = match mode {
                Mode::Never => "deploy without --no-build",
                Mode::IfPresent | Mode::Always => "deploy where its Dockerfile is",
            };
            return Err(CliError::Failed(format!(
                "{name} has no built image yet; {remedy}, or name one in 'image'"
            )));
        };
        sources.push(source);
    }
    Ok(source::share(services, &sources))
}

/// Returns false on a machine that has the Compose file, but not the project's code. A context beside the file counts
/// without a Dockerfile, and a default Dockerfile if the file names another one, so that a wrong name fails the build.
fn has_sources(build: &Build, project: &str) -> bool {
    let context = Path::new(&build.context);
    // A context that is not an absolute path is a URL, which needs no local files.
    if !context.is_absolute() {
        return true;
    }
    if build.dockerfile_inline.is_some() || !Path::new(project).starts_with(context) {
        return context.exists();
    }

    let named = build.dockerfile.as_deref().into_iter();
    named
        .chain(["Dockerfile", "Containerfile"])
        .any(|name| context.join(name).exists())
}

/// Returns the directories that each built image declares with `VOLUME`, by its name.
async fn build_all(
    client: &Client,
    builds: Vec<(&Build, Vec<&mut ServiceSpec>)>,
    images: &mut Images,
) -> Result<BTreeMap<String, Vec<String>>, CliError> {
    let mut volumes = BTreeMap::new();
    if builds.is_empty() {
        return Ok(volumes);
    }

    let builder = Builder::find().await?;
    let nodes: Vec<Node> = client.get("/nodes").await?;
    let architectures: BTreeSet<&str> = nodes
        .iter()
        .map(|node| oci_architecture(&node.description.platform.architecture))
        .filter(|name| !name.is_empty())
        .collect();

    for (build, specs) in builds {
        let image = build_image(&builder, build, specs[0], &architectures).await?;
        let mut names = BTreeSet::new();
        for spec in specs {
            let name = built_name(spec, &image.id)?;
            let platforms = placement_platforms(&nodes, &image.architecture);
            set_image(spec, &name, platforms);
            volumes.insert(name.clone(), image.volumes.clone());
            names.insert(name);
        }
        images.add(client, image, names).await?;
    }
    Ok(volumes)
}

async fn build_image(
    builder: &Builder,
    build: &Build,
    spec: &ServiceSpec,
    architectures: &BTreeSet<&str>,
) -> Result<SavedImage, CliError> {
    if !build.unsupported.is_empty() {
        let keys = build.unsupported.join(", ");
        let cause = format!(
            "these keys of 'build' are not supported: {keys}; remove them, or build the image yourself, name it in \
             'image', and deploy with --no-build"
        );
        return Err(build_error(spec, cause));
    }

    let platform = choose_platform(&build.platforms, architectures)
        .map_err(|cause| build_error(spec, cause))?;
    let default = default_platform(*builder, oci_architecture(ARCH), architectures);
    let platform = platform.or(default.as_deref());

    eprintln!("Building {} with {builder}", spec.name);
    let file = builder
        .build(build, image_of(spec), platform)
        .await
        .map_err(|error| build_error(spec, error))?;
    let image = SavedImage::open(file).map_err(|error| {
        build_error(
            spec,
            format!("{builder} saved an unreadable archive: {error}"),
        )
    })?;

    // The builder may have chosen the platform, so the result is checked against the nodes too.
    let built_for = [format!("linux/{}", image.architecture)];
    choose_platform(&built_for, architectures).map_err(|cause| build_error(spec, cause))?;
    if architectures.len() > 1 {
        warn(&[format!(
            "{} is built for {} and runs only on such nodes; for all nodes, push an image of several platforms to a \
             registry",
            spec.name, image.architecture
        )]);
    }
    Ok(image)
}

fn build_error(spec: &ServiceSpec, cause: impl Display) -> CliError {
    CliError::Failed(format!(
        "failed to build the image of {}: {cause}",
        spec.name
    ))
}

/// Returns the platform for a service that names none, on a client with the architecture `own`.
fn default_platform(builder: Builder, own: &str, architectures: &BTreeSet<&str>) -> Option<String> {
    // Docker's engine may be on another machine. The other builders build on this one.
    let is_native_build_usable =
        architectures.contains(own) && (!builder.is_docker() || architectures.len() > 1);
    if is_native_build_usable {
        return None;
    }
    Some(format!("linux/{}", architectures.first()?))
}

/// Returns the first of an image's platforms that some node can run. `None` leaves the choice to the builder.
fn choose_platform<'a>(
    platforms: &'a [String],
    architectures: &BTreeSet<&str>,
) -> Result<Option<&'a str>, String> {
    let runnable = platforms.iter().find(|platform| {
        platform
            .split('/')
            .any(|part| architectures.contains(oci_architecture(part)))
    });

    match (runnable, architectures.first()) {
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
    let names: BTreeSet<&String> = nodes
        .iter()
        .map(|node| &node.description.platform.architecture)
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
    let Some(reference) = Reference::parse(image) else {
        return Err(CliError::Failed(format!(
            "'{image}' is not a valid image name; set 'image' of {}",
            spec.name
        )));
    };
    Ok(reference.built_as(id))
}

fn image_of(spec: &ServiceSpec) -> &str {
    &spec.task_template.container_spec.image
}

fn copy_image(spec: &mut ServiceSpec, from: &ServiceSpec) {
    set_image(
        spec,
        image_of(from),
        from.task_template.placement.platforms.clone(),
    );
}

fn set_image(spec: &mut ServiceSpec, image: &str, platforms: Vec<Platform>) {
    image.clone_into(&mut spec.task_template.container_spec.image);
    spec.task_template.placement.platforms = platforms;
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn load(file: &str) -> Stack {
        let surroundings = crate::compose::Surroundings::read().unwrap();
        let request = shoal_compose::Request {
            files: &["/project/compose.yml".to_owned()],
            name: Some("s"),
            read_file: &|path| {
                path.ends_with(".yml")
                    .then(|| file.into())
                    .ok_or(std::io::ErrorKind::NotFound.into())
            },
            ..surroundings.request()
        };
        shoal_compose::stack(&request).unwrap().0
    }

    #[test]
    fn the_sources_are_present_if_a_dockerfile_is() {
        for (file, named, want) in [
            ("Dockerfile", None, true),
            ("Containerfile", None, true),
            ("web.docker", Some("web.docker"), true),
            ("Dockerfile", Some("mistyped"), true),
            ("compose.yml", None, false),
        ] {
            let context = tempfile::tempdir().unwrap();
            std::fs::write(context.path().join(file), "").unwrap();
            let build = Build {
                context: context.path().display().to_string(),
                dockerfile: named.map(str::to_owned),
                ..Build::default()
            };
            assert_eq!(
                has_sources(&build, &build.context),
                want,
                "{file}, {named:?}"
            );
            assert!(has_sources(&build, "/another/project"), "{file}, {named:?}");
        }
    }

    #[test]
    fn a_volume_of_a_built_image_is_kept_only_on_request() {
        for (keys, is_refused) in [
            ("", true),
            ("volumes: ['/srv/x:/app/data']", true),
            ("volumes: ['/srv/x:/app']", false),
            ("labels: [shoal.image-volumes=keep]", false),
            ("scale: 2", false),
        ] {
            let file = format!("services: {{a: {{build: ., {keys}}}}}");
            let stack = load(&file);
            let result = check_volumes(&stack.services[0].spec, &["/app".to_owned()]);
            assert_eq!(result.is_err(), is_refused, "{keys}");
        }
    }

    #[test]
    fn an_image_is_built_for_the_nodes() {
        for (builder, own, nodes, want) in [
            (Builder::Docker, "arm64", "amd64", Some("linux/amd64")),
            (Builder::Podman, "amd64", "arm64", Some("linux/arm64")),
            (Builder::Docker, "amd64", "amd64", Some("linux/amd64")),
            (Builder::Buildah, "amd64", "amd64", None),
            (Builder::Docker, "arm64", "amd64 arm64", None),
        ] {
            let platform = default_platform(builder, own, &nodes.split(' ').collect());
            assert_eq!(platform.as_deref(), want, "{builder} on {own} for {nodes}");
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
