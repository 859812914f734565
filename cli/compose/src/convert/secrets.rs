//! Secrets and configs: their data, and the references of services to them.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value as Json, json};
use shoal_protocol::Kind;
use shoal_protocol::docker_api::FileBody;
use shoal_protocol::object::{Templating, check_data};
use shoal_protocol::spec::file::MODE_DEFAULT;

use super::Context;
use crate::error::Fault;
use crate::tree::{VARIABLE_VALUE, entries, items, text};

/// Stands for an identifier until the cluster has assigned one.
const PLACEHOLDER_ID: &str = "0";

/// Returns the secrets or the configs to create.
///
/// Those that only builds or inactive services use stay on the client. One that nothing uses is created if it is valid,
/// as by `docker stack`, since another stack may use it. Otherwise it is skipped, as by Compose.
pub(super) fn convert(context: &Context<'_>, kind: Kind) -> Result<Vec<FileBody>, Fault> {
    let section = &format!("{}s", kind.name());
    let services = &context.tree["services"];
    let used = used_by(services, section);
    let mut local = used_by(&context.project.inactive, section);
    let all_services = entries(services).chain(entries(&context.project.inactive));
    local.extend(all_services.flat_map(|(_, service)| sources(&service["build"][section])));
    let mut bodies = Vec::new();
    for (key, object) in entries(&context.tree[section]) {
        if object["external"] == true || local.contains(key) && !used.contains(key) {
            continue;
        }
        let data =
            match data(context, object, kind).map_err(|fault| fault.within(key).within(section)) {
                Ok(data) => data,
                Err(fault) if used.contains(key) => return Err(fault),
                Err(fault) => {
                    context.reader.warn(format!(
                        "{fault}; no service uses it, so it is skipped; correct or remove it"
                    ));
                    continue;
                }
            };
        let is_one_line = data.iter().filter(|byte| **byte == b'\n').count() <= 1;
        if kind == Kind::Secret
            && is_one_line
            && (data.starts_with("\u{feff}".as_bytes()) || data.ends_with(b"\r\n"))
        {
            context.warn(
                key,
                "the secret has a byte order mark or CRLF, which become part of a password; save it without",
            );
        }
        bodies.push(FileBody {
            name: context.name(section, key),
            labels: context.labels(&object["labels"]),
            templating: object["template_driver"].as_str().map(|name| Templating {
                name: name.to_owned(),
                ..Templating::default()
            }),
            data: Some(STANDARD.encode(data)),
            ..FileBody::default()
        });
    }
    Ok(bodies)
}

/// Returns the keys of the secrets or configs that these services mount.
pub(super) fn used_by<'a>(services: &'a Json, section: &str) -> BTreeSet<&'a str> {
    entries(services)
        .flat_map(|(_, service)| sources(&service[section]))
        .collect()
}

/// Returns the references of a service to secrets or configs, sorted by their names in the cluster.
pub(super) fn references(
    context: &Context<'_>,
    service: &Json,
    section: &str,
) -> Result<Vec<Json>, Fault> {
    let (id, name) = if section == "secrets" {
        ("SecretID", "SecretName")
    } else {
        ("ConfigID", "ConfigName")
    };
    let mut references = Vec::new();
    for (index, reference) in items(&service[section]).enumerate() {
        let source = text(&reference["source"]);
        context
            .definition(section, source)
            .map_err(|fault| fault.at(index).within(section))?;
        let or = |key: &str, default| reference[key].as_str().unwrap_or(default);
        let file = json!({"Name": or("target", source), "UID": or("uid", "0"), "GID": or("gid", "0"),
            "Mode": reference["mode"].as_u64().unwrap_or(MODE_DEFAULT.into())});
        references
            .push(json!({"File": file, id: PLACEHOLDER_ID, name: context.name(section, source)}));
    }
    references.sort_by(|one, other| text(&one[name]).cmp(text(&other[name])));
    Ok(references)
}

fn sources(references: &Json) -> impl Iterator<Item = &str> {
    items(references).map(|reference| text(&reference["source"]))
}

/// Returns the data of a secret or config: from a file, from the Compose file itself, or from a variable.
fn data(context: &Context<'_>, object: &Json, kind: Kind) -> Result<Vec<u8>, Fault> {
    let data = match ["file", "content", "environment", "driver"].map(|key| object[key].as_str()) {
        [Some(path), None, None, None] => context.reader.bytes(path)?.to_vec(),
        [None, Some(content), None, None] => content.into(),
        [None, None, Some(name), None] => object[VARIABLE_VALUE]
            .as_str()
            .ok_or_else(|| Fault::new(format!("the variable {name} is not set")))?
            .into(),
        [.., Some(_)] => {
            return Err(Fault::new(
                "drivers of secrets are not supported yet; use file or environment",
            ));
        }
        _ => {
            return Err(Fault::new(
                "expected one of file, content, environment or external",
            ));
        }
    };
    check_data(kind, data.len()).map_err(|error| Fault::new(error.to_string()))?;
    Ok(data)
}
