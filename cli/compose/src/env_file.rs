//! `env_file` and `label_file` of a service. Source: compose-go, `WithServicesEnvironmentResolved`.

use serde_json::{Value as Json, json};

use crate::error::Fault;
use crate::interpolate::{Lookup, Variables};
use crate::legacy::{LegacyVariable, Rule};
use crate::reader::Reader;
use crate::tree::{EMPTIED, MERGED, entries, items, strings, text, texts};
use crate::{dotenv, paths};

/// Adds the contents of a service's files to its `environment` and `labels`, whose own entries take precedence.
/// Returns the variables to which `docker stack` may give a different value.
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

    let labels = read_labels(reader, service, directory)?;
    add_defaults(service, "labels", labels);
    Ok(legacy)
}

/// Returns the labels in a service's `label_file`. The values in a file may refer to the labels of earlier files.
fn read_labels(reader: &Reader<'_>, service: &Json, directory: &str) -> Result<Variables, Fault> {
    let mut labels = Variables::new();
    for path in texts(&service["label_file"]) {
        let path = paths::join(directory, path);
        let mut added = Variables::new();
        dotenv::read(
            reader,
            &path,
            &|name| labels.get(name).map(String::as_str),
            &mut added,
        )
        .map_err(|fault| fault.within("label_file"))?;
        labels.extend(added);
    }
    Ok(labels)
}

/// Returns the values that `docker stack` derives from a service's `environment` and its files, which it reads raw.
fn legacy_variables(
    reader: &Reader<'_>,
    service: &Json,
    raw: Variables,
    project: Lookup<'_, '_>,
) -> Result<Vec<LegacyVariable>, Fault> {
    let environment = &service["environment"];
    let mut variables = Vec::new();
    for (name, value) in raw {
        let rule = if environment.get(&name).is_none() {
            Rule::EnvFile
        } else if service.get(MERGED).is_some() {
            Rule::Precedence
        } else {
            continue;
        };
        variables.push(LegacyVariable { name, value, rule });
    }

    let empty = strings(environment)
        .into_iter()
        .filter(|(_, value)| value.is_empty());
    for (name, value) in empty.chain(strings(&service[EMPTIED])) {
        variables.push(LegacyVariable {
            name,
            value,
            rule: Rule::Empty,
        });
    }

    // `docker stack` replaces an empty value with that of the project's variable.
    for variable in &mut variables {
        if variable.value.is_empty()
            && let Some(value) = project(&variable.name)
        {
            reader.budget.charge(value.len())?;
            variable.value = value.to_owned();
            variable.rule = Rule::Empty;
        }
    }
    Ok(variables)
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
    if file["format"] == "raw" {
        let raw = raw?;
        variables.extend(raw.clone());
        return Ok(raw);
    }

    let statements = dotenv::parse(&content).map_err(|mut fault| {
        // The file may have been written for `docker stack`.
        if raw.is_ok() {
            fault.reason += "; to take all values of this file literally, quotes too, list it as {path: FILE, format: raw}";
        }
        fault.in_file(&path)
    })?;
    dotenv::evaluate(reader, &path, statements, lookup, variables)?;
    Ok(raw.unwrap_or_default())
}

/// Parses `format: raw`, in which everything after `=` is the value. Source: docker/cli, `kvfile`.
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

        let (name, value) = match line.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (line, lookup(line)),
        };

        if name.is_empty() || name.contains([' ', '\t']) {
            return Err(Fault::on_line(
                index + 1,
                format!("'{name}' is not a variable name, expected NAME=VALUE"),
            ));
        }
        if let Some(value) = value {
            reader.budget.charge(value.len())?;
            variables.insert(name.to_owned(), value.to_owned());
        } else {
            reader.missing.note_definition(name, name);
        }
    }
    Ok(variables)
}

/// Adds entries to the mapping under `key`, without replacing any that it has.
fn add_defaults(service: &mut Json, key: &str, defaults: Variables) {
    if defaults.is_empty() {
        return;
    }

    let mut all = json!(defaults);
    for (name, value) in entries(&service[key]) {
        all[name] = value.clone();
    }
    service[key] = all;
}
