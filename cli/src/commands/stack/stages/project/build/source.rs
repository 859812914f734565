//! Decides where each service of a stack gets its image. Pure.

use std::collections::BTreeMap;

use shoal_compose::{Build, IMAGE_LABEL, StackService};
use shoal_protocol::image::{Reference, is_built};
use shoal_protocol::spec::ServiceSpec;

use super::image_of;

/// Where a service gets its image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    Build,
    /// The image that an earlier deployment has built.
    Running,
    /// The image that the file names.
    Named,
    /// The image of the service with this index, which builds the one that the file names.
    SameAs(usize),
}

/// Decides for one service, which `builds` or not. Returns `None` if it would have no image.
pub(super) fn own(
    service: &StackService,
    running: Option<&ServiceSpec>,
    builds: bool,
) -> Option<Source> {
    let Some(build) = &service.build else {
        return Some(Source::Named);
    };

    // An edit of `image:` asks for that image.
    let runs_build = running.is_some_and(|old| {
        is_built(image_of(old))
            && old.labels.get(IMAGE_LABEL) == service.spec.labels.get(IMAGE_LABEL)
    });
    if builds {
        Some(Source::Build)
    } else if runs_build {
        Some(Source::Running)
    } else {
        build.has_image.then_some(Source::Named)
    }
}

/// Gives a built image to all services that name it, because with Compose they would find it under its tag.
pub(super) fn share(services: &[StackService], sources: &[Source]) -> Vec<Source> {
    let mut builders: BTreeMap<String, usize> = BTreeMap::new();
    // A new build takes precedence over an earlier one.
    for wanted in [Source::Build, Source::Running] {
        for (index, service) in services.iter().enumerate() {
            if let Some(build) = &service.build
                && sources[index] == wanted
            {
                for tag in tags(build, &service.spec) {
                    builders.entry(tag).or_insert(index);
                }
            }
        }
    }

    let mut shared = Vec::new();
    for (service, source) in services.iter().zip(sources) {
        let builder = tag(image_of(&service.spec)).and_then(|tag| builders.get(&tag).copied());
        shared.push(match (*source, builder) {
            (Source::Named, Some(builder)) => Source::SameAs(builder),
            (Source::Running, Some(builder)) if sources[builder] == Source::Build => {
                Source::SameAs(builder)
            }
            (source, _) => source,
        });
    }
    shared
}

fn tags<'a>(build: &'a Build, spec: &'a ServiceSpec) -> impl Iterator<Item = String> {
    let additional = build.tags.iter().map(String::as_str);
    additional.chain([image_of(spec)]).filter_map(tag)
}

/// Returns the canonical form of an image name; `None` if it has a digest, which no build changes.
fn tag(image: &str) -> Option<String> {
    Reference::parse(image)
        .filter(|reference| reference.digest.is_none())?
        .tagged()
}

#[cfg(test)]
mod tests {
    use super::Source::{Build as New, Named, Running, SameAs};
    use super::*;

    fn service(written: &str, image: &str, build: Option<Build>) -> StackService {
        let mut spec = ServiceSpec::default();
        spec.labels
            .insert(IMAGE_LABEL.to_owned(), written.to_owned());
        spec.task_template.container_spec.image = image.to_owned();
        StackService {
            spec,
            build,
            ..StackService::default()
        }
    }

    #[test]
    fn a_service_that_is_not_built_keeps_its_build_or_runs_the_named_image() {
        let built = Some(("app", "app:shoal-0123456789ab"));
        let renamed = Some(("app:1", "app:shoal-0123456789ab"));
        for (name, has_image, running, builds, want) in [
            ("the first build", true, None, true, Some(New)),
            ("a later build", true, built, true, Some(New)),
            ("it was built", true, built, false, Some(Running)),
            ("the file names an image", true, None, false, Some(Named)),
            ("another name", true, renamed, false, Some(Named)),
            ("no image at all", false, None, false, None),
        ] {
            let build = Build {
                has_image,
                ..Build::default()
            };
            let running = running.map(|(written, image)| service(written, image, None).spec);
            let service = service("app", "app", Some(build));
            assert_eq!(own(&service, running.as_ref(), builds), want, "{name}");
        }
    }

    #[test]
    fn every_service_that_names_a_built_image_runs_it() {
        let build = Build {
            tags: vec!["shop:stable".to_owned()],
            ..Build::default()
        };
        let pinned = format!("shop:latest@sha256:{}", "0".repeat(64));
        for (image, builder, source, want) in [
            ("shop", New, Named, SameAs(1)),
            ("docker.io/library/shop:latest", New, Named, SameAs(1)),
            ("shop:stable", New, Named, SameAs(1)),
            ("shop", Running, Named, SameAs(1)),
            ("shop", New, Running, SameAs(1)),
            ("shop", New, New, New),
            ("shop", Running, Running, Running),
            ("shop", Named, Named, Named),
            ("shop:1", New, Named, Named),
            (&pinned, New, Named, Named),
        ] {
            let services = [
                service(image, image, (source != Named).then(Build::default)),
                service("shop", "shop", Some(build.clone())),
            ];
            assert_eq!(
                share(&services, &[source, builder]),
                [want, builder],
                "{image}: {builder:?}, {source:?}"
            );
        }
    }
}
