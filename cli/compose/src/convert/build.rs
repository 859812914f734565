//! The `build` section of a service. Source: compose-spec, `build.md`.

use serde_json::Value as Json;

use super::Context;
use crate::error::Fault;
use crate::paths;
use crate::schema::{BUILD, find};
use crate::stack::Build;
use crate::tree::{VARIABLE_VALUE, entries, items, strings, text, texts};

pub(super) fn convert(context: &Context<'_>, service: &Json) -> Result<Option<Build>, Fault> {
    let Some(section) = service.get("build") else {
        return Ok(None);
    };
    let optional = |key: &str| section[key].as_str().map(str::to_owned);
    let list = |key: &str| texts(&section[key]).map(str::to_owned).collect();
    let absolute = |path: &Json| match text(path) {
        remote if paths::is_remote(remote) => remote.to_owned(),
        path => paths::join(&context.project.directory, path),
    };
    let ssh = |(id, path): (&str, &Json)| {
        if path == "" {
            id.to_owned()
        } else {
            format!("{id}={}", absolute(path))
        }
    };
    let is_unsupported = |key: &&str| !key.starts_with("x-") && find(BUILD, key).is_none();
    let mut build = Build {
        context: absolute(&section["context"]),
        dockerfile: optional("dockerfile"),
        dockerfile_inline: optional("dockerfile_inline"),
        args: strings(&section["args"]),
        labels: strings(&section["labels"]),
        additional_contexts: entries(&section["additional_contexts"])
            .map(|(name, path)| (name.to_owned(), absolute(path)))
            .collect(),
        target: optional("target"),
        network: optional("network"),
        platforms: service["platform"]
            .as_str()
            .map_or_else(|| list("platforms"), |platform| vec![platform.to_owned()]),
        cache_from: list("cache_from"),
        extra_hosts: list("extra_hosts"),
        ssh: entries(&section["ssh"]).map(ssh).collect(),
        tags: list("tags"),
        no_cache: section["no_cache"] == true,
        pull: section["pull"] == true,
        has_image: !service["image"].is_null(),
        is_forced: service["pull_policy"] == "build",
        unsupported: entries(section)
            .map(|(key, _)| key)
            .filter(is_unsupported)
            .map(str::to_owned)
            .collect(),
        ..Build::default()
    };
    for (index, reference) in items(&section["secrets"]).enumerate() {
        let key = text(&reference["source"]);
        let id = reference["target"].as_str().unwrap_or(key);
        let secret = context
            .definition("secrets", key)
            .map_err(|fault| fault.at(index).within("secrets"))?;
        match (secret["file"].as_str(), secret["environment"].as_str()) {
            (Some(path), _) => build.secrets.push(format!("id={id},src={path}")),
            (None, Some(variable)) => {
                let value = text(&secret[VARIABLE_VALUE]);
                context.reader.budget.charge(value.len())?;
                build.secrets.push(format!("id={id},env={variable}"));
                build
                    .secret_variables
                    .insert(variable.to_owned(), value.to_owned());
            }
            (None, None) => build.unsupported.push(format!("secrets.{key}")),
        }
    }
    Ok(Some(build))
}
