//! The `build` section of a service. Source: compose-spec, `build.md`.

use super::{Context, undefined};
use crate::error::Fault;
use crate::model::Service;
use crate::paths;
use crate::stack::Build;

pub(super) fn convert(context: &Context<'_>, service: &Service) -> Result<Option<Build>, Fault> {
    let Some(section) = &service.build else {
        return Ok(None);
    };
    let absolute = |path: &str| {
        if paths::is_remote(path) {
            path.to_owned()
        } else {
            paths::join(&context.project.directory, path)
        }
    };
    let ssh = |(id, path): (&String, &String)| {
        if path.is_empty() {
            id.clone()
        } else {
            format!("{id}={}", absolute(path))
        }
    };
    let mut build = Build {
        context: absolute(&section.context),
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
            .map(|(name, path)| (name.clone(), absolute(path)))
            .collect(),
        target: section.target.clone(),
        network: section.network.clone(),
        platforms: match &service.platform {
            Some(platform) => vec![platform.clone()],
            None => section.platforms.clone(),
        },
        cache_from: section.cache_from.clone(),
        extra_hosts: section.extra_hosts.clone(),
        ssh: section.ssh.iter().map(ssh).collect(),
        tags: section.tags.clone(),
        no_cache: section.no_cache,
        pull: section.pull,
        has_image: service.image.is_some(),
        is_forced: service.pull_policy == "build",
        unsupported: section.unknown_keys.clone(),
        ..Build::default()
    };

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
    Ok(Some(build))
}
