//! `env_file` and `label_file` of a service. Source: compose-go, `WithServicesEnvironmentResolved`.

use serde_json::{Value as Json, json};

use crate::error::Fault;
use crate::interpolate::{Lookup, Variables};
use crate::legacy::{LegacyVariable, Rule};
use crate::reader::Reader;
use crate::tree::{EMPTIED, MERGED, entries, items, strings, text, texts};
use crate::{dotenv, paths};

/// Adds the contents of a service's files to its `environment` and `labels`, whose own entries win. Returns the
/// variables that `docker stack` may give another value.
pub(crate) fn apply(
    reader: &Reader<'_>,
    service: &mut Json,
    directory: &str,
    project: Lookup<'_, '_>,
) -> Result<Vec<LegacyVariable>, Fault> {
    let mut variables = Variables::new();
    let mut raw_variables = Variables::new();
    let lookup = |name: &str| project(name).or_else(|| service["environment"][name].as_str());
    for file in items(&service["env_file"]) {
        let raw = read(reader, file, directory, &lookup, &mut variables);
        raw_variables.extend(raw.map_err(|fault| fault.within("env_file"))?);
    }
    if service.get("env_file").is_some() {
        service["env_file"] = items(&service["env_file"])
            .map(|file| file["path"].clone())
            .collect();
    }
    let mut legacy = legacy_variables(reader, service, raw_variables, project)?;
    add_defaults(service, "environment", variables);
    legacy.retain(|variable| service["environment"][&variable.name] != variable.value);

    let mut labels = Variables::new();
    for path in texts(&service["label_file"]) {
        let path = paths::join(directory, path);
        let mut added = Variables::new();
        let earlier = |name: &str| labels.get(name).map(String::as_str);
        dotenv::read(reader, &path, &earlier, &mut added)
            .map_err(|fault| fault.within("label_file"))?;
        labels.extend(added);
    }
    add_defaults(service, "labels", labels);
    Ok(legacy)
}

/// Returns the values that `docker stack` derives from a service's `environment` and its files, which it reads raw.
fn legacy_variables(
    reader: &Reader<'_>,
    service: &Json,
    raw: Variables,
    project: Lookup<'_, '_>,
) -> Result<Vec<LegacyVariable>, Fault> {
    let own = &service["environment"];
    let from_files = raw
        .into_iter()
        .filter_map(|(name, value)| match own.get(&name) {
            None => Some((name, value, Rule::EnvFile)),
            Some(_) => service.get(MERGED).map(|_| (name, value, Rule::Precedence)),
        });
    let empty = strings(own)
        .into_iter()
        .filter(|(_, value)| value.is_empty());
    let empty = empty
        .chain(strings(&service[EMPTIED]))
        .map(|(name, value)| (name, value, Rule::Empty));
    let resolve = |(name, value, rule): (String, String, Rule)| match project(&name)
        .filter(|_| value.is_empty())
    {
        Some(value) => reader.budget.charge(value.len()).map(|()| LegacyVariable {
            name,
            value: value.to_owned(),
            rule: Rule::Empty,
        }),
        None => Ok(LegacyVariable { name, value, rule }),
    };
    from_files.chain(empty).map(resolve).collect()
}

/// Adds the variables of one entry of `env_file`. Returns them as `docker stack` reads them.
fn read(
    reader: &Reader<'_>,
    file: &Json,
    directory: &str,
    lookup: Lookup<'_, '_>,
    variables: &mut Variables,
) -> Result<Variables, Fault> {
    let path = paths::join(directory, text(&file["path"]));
    if file["required"] == false && !reader.exists(&path)? {
        return Ok(Variables::new());
    }
    let content = reader.text(&path)?;
    let raw = parse_raw(reader, &content, lookup).map_err(|fault| fault.in_file(&path));
    if file["format"] != "raw" {
        match dotenv::parse(&content).map_err(|fault| fault.in_file(&path)) {
            Ok(statements) => {
                dotenv::evaluate(reader, &path, statements, lookup, variables)?;
                return Ok(raw.unwrap_or_default());
            }
            Err(fault) if raw.is_err() => return Err(fault),
            // Compose refuses the file, so it was written for `docker stack`.
            Err(fault) => reader.warn(format!(
                "{fault}; so all values of this file are taken literally, quotes too; correct it, or add 'format: raw'"
            )),
        }
    }
    let raw = raw?;
    variables.extend(raw.clone());
    Ok(raw)
}

/// Parses `format: raw`, in which all that follows `=` is the value. Source: docker/cli, `kvfile`.
fn parse_raw(
    reader: &Reader<'_>,
    content: &str,
    lookup: Lookup<'_, '_>,
) -> Result<Variables, Fault> {
    let mut variables = Variables::new();
    for (index, line) in content.lines().map(str::trim_start).enumerate() {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let (name, value) = line
            .split_once('=')
            .map_or_else(|| (line, lookup(line)), |(name, value)| (name, Some(value)));
        if name.is_empty() || name.contains([' ', '\t']) {
            return Err(Fault::on_line(
                index + 1,
                format!("'{name}' is not a variable name, expected NAME=VALUE"),
            ));
        }
        if let Some(value) = value {
            reader.budget.charge(value.len())?;
            variables.insert(name.to_owned(), value.to_owned());
        }
    }
    Ok(variables)
}

fn add_defaults(service: &mut Json, key: &str, defaults: Variables) {
    if !defaults.is_empty() {
        let mut all = json!(defaults);
        for (name, value) in entries(&service[key]) {
            all[name] = value.clone();
        }
        service[key] = all;
    }
}
