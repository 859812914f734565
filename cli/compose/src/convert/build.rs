//! The `build` section of a service. Source: compose-spec, `build.md`.

use super::{Context, undefined};
use crate::error::Fault;
use crate::model::{self, Service};
use crate::paths;
use crate::stack::Build;

pub(super) fn convert(context: &Context<'_>, service: &Service) -> Result<Option<Build>, Fault> {
    let Some(section) = &service.build else {
        return Ok(None);
    };

    let directory = &context.project.directory;
    let mut build = Build {
        context: absolute(directory, &section.context),
        dockerfile: section.dockerfile.clone(),
        dockerfile_inline: section.dockerfile_inline.clone(),
        args: section
            .args
            .iter()
            .filter_map(|(name, value)| Some((name.clone(), value.clone()?)))
            .collect(),
        labels: section.labels.clone(),
        additional_contexts: section
            .additional_contexts
            .iter()
            .map(|(name, path)| (name.clone(), absolute(directory, path)))
            .collect(),
        target: section.target.clone(),
        network: section.network.clone(),
        platforms: match &service.platform {
            Some(platform) => vec![platform.clone()],
            None => section.platforms.clone(),
        },
        cache_from: section.cache_from.clone(),
        extra_hosts: section.extra_hosts.clone(),
        ssh: section
            .ssh
            .iter()
            .map(|(id, path)| ssh_option(directory, id, path))
            .collect(),
        tags: section.tags.clone(),
        no_cache: section.no_cache,
        pull: section.pull,
        has_image: service.image.is_some(),
        is_forced: service.pull_policy == "build",
        unsupported: section.unknown_keys.clone(),
        ..Build::default()
    };

    add_secrets(context, section, &mut build)?;
    Ok(Some(build))
}

/// Adds the secrets of a `build` section. One that comes from neither a file nor a variable is listed as unsupported.
fn add_secrets(
    context: &Context<'_>,
    section: &model::Build,
    build: &mut Build,
) -> Result<(), Fault> {
    for (index, reference) in section.secrets.iter().enumerate() {
        let key = &reference.source;
        let id = reference.target.as_ref().unwrap_or(key);
        let Some(secret) = context.project.secrets.get(key) else {
            return Err(undefined("secret", key).at(index).within("secrets"));
        };

        match (&secret.file, &secret.environment) {
            (Some(path), _) => {
                context.reader.budget.charge(path.len())?;
                build.secrets.push(format!("id={id},src={path}"));
            }
            (None, Some(variable)) => {
                let value = secret.variable_value.clone().unwrap_or_default();
                context.reader.budget.charge(variable.len() + value.len())?;
                build.secrets.push(format!("id={id},env={variable}"));
                build.secret_variables.insert(variable.clone(), value);
            }
            (None, None) => build.unsupported.push(format!("secrets.{key}")),
        }
    }
    Ok(())
}

/// Resolves a local path against `directory`. A remote context is returned unchanged.
fn absolute(directory: &str, path: &str) -> String {
    if paths::is_remote(path) {
        path.to_owned()
    } else {
        paths::join(directory, path)
    }
}

/// Returns a value for the builder's `--ssh`: `ID` or `ID=PATH`.
fn ssh_option(directory: &str, id: &str, path: &str) -> String {
    if path.is_empty() {
        id.to_owned()
    } else {
        format!("{id}={}", absolute(directory, path))
    }
}
