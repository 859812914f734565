//! Reads the files of a stack one by one, with the files that they refer to, and merges them.

use std::collections::BTreeMap;

use serde_json::{Map, Value as Json, json};

use crate::error::{ComposeError, Fault, Stop};
use crate::interpolate::Variables;
use crate::merge::{Part, merge_files};
use crate::normalize::Notes;
use crate::paths;
use crate::schema::{DEPRECATED, FILE, Kind, UNSUPPORTED};
use crate::yaml::{Node, Value};
use crate::{Request, Source, env_file, load, order, reader, yaml};

/// The merged files in their one form.
#[derive(Debug)]
pub(crate) struct Loaded {
    pub(crate) tree: Json,
    pub(crate) notes: Notes,
    /// The user's variables with those of `.env`.
    pub(crate) environment: BTreeMap<String, String>,
}

/// Reads all files of a request.
pub(crate) fn load(request: &Request<'_>) -> Result<Loaded, Stop> {
    let mut notes = Notes::default();
    let mut tree: Option<Json> = None;
    // As `docker compose` does; `docker stack` only knows the user's own variables.
    let directory = request.sources.first().map_or("/", |source| source.directory.as_str());
    let environment = load::environment(request, directory, Vec::new())?;
    let request = Request { environment: &environment, ..*request };
    for source in request.sources {
        let next = load::load(&request, source, &mut notes, 0)?;
        match &mut tree {
            None => tree = Some(next.tree),
            Some(tree) => merge_files(tree, next),
        }
    }
    let tree = tree.ok_or_else(|| Fault::new(0, "specify a Compose file (with --compose-file)").in_file(""))?;
    let tree = in_profiles(tree, &environment);
    notes.warnings.extend(order::unknown(&tree));
    notes.warnings.extend(restarted(&tree));
    Ok(Loaded { tree, notes, environment })
}

/// Returns a warning for each service that restarts although it should not.
fn restarted(tree: &Json) -> Vec<String> {
    let services = tree["services"].as_object().into_iter().flatten();
    let refused = services.filter(|(name, service)| {
        let has_policy = service["deploy"].get("restart_policy").is_some();
        service["restart"] == "no" && !has_policy && !order::has_to_complete(tree, name)
    });
    let warning = "ignoring restart: no, so it restarts; use deploy: {restart_policy: {condition: none}}";
    refused.map(|(name, _)| format!("{name}: {warning}")).collect()
}

/// Leaves out the services whose profiles are not in the variable `COMPOSE_PROFILES`. Source: compose-spec, "Profiles".
fn in_profiles(mut tree: Json, environment: &BTreeMap<String, String>) -> Json {
    let active: Vec<&str> = environment.get("COMPOSE_PROFILES").map_or(Vec::new(), |names| names.split(',').collect());
    let is_active = |name: &str| active.iter().any(|active| [name, "*"].contains(&active.trim()));
    if let Some(services) = tree.get_mut("services").and_then(Json::as_object_mut) {
        services.retain(|_, service| {
            let mut profiles = service["profiles"].as_array().into_iter().flatten().filter_map(Json::as_str).peekable();
            profiles.peek().is_none() || profiles.any(is_active)
        });
    }
    tree
}

/// Reads a file by itself.
pub(crate) fn load_file(request: &Request<'_>, source: &Source, notes: &mut Notes) -> Result<Part, Stop> {
    let at = |fault: Fault| fault.in_file(&source.name);
    let text = reader::decode(&source.content).map_err(at)?;
    let yaml::Document { mut root, cleared } = yaml::read(&text).map_err(at)?;
    if !matches!(root.value, Value::Map(_)) {
        return Err(Fault::new(0, "top-level object must be a mapping").in_file(&source.name).into());
    }
    if request.fills_variables {
        let mut variables = Variables { known: request.environment, missing: std::collections::BTreeSet::new() };
        variables.fill(&mut root).map_err(at)?;
        for name in variables.missing {
            notes.warnings.insert(format!("the variable {name} is not set, so it is replaced by an empty text"));
        }
    }
    note_services(&root, notes);
    let mut tree = notes.shape(&root, &Kind::Object(FILE)).map_err(at)?;
    for (name, service) in entries(&mut tree, "services") {
        let within = |fault: Fault| fault.within(name).within("services").in_file(&source.name);
        environment(request, source, service, &within)?;
        mounts(request, source, service).map_err(within)?;
    }
    for section in ["networks", "volumes", "secrets", "configs"] {
        for (name, object) in entries(&mut tree, section) {
            let within = |fault: Fault| fault.within(name).within(section).in_file(&source.name);
            external(section, name, object).map_err(within)?;
            let is_file = ["secrets", "configs"].contains(&section) && object.get("external").is_none();
            if is_file && let Some(file) = object.get("file").and_then(Json::as_str) {
                object.insert("file".to_owned(), paths::join(&source.directory, file).into());
            }
        }
    }
    Ok(Part { tree, cleared })
}

/// Returns the objects of a section. An empty object replaces a missing one.
fn entries<'a>(tree: &'a mut Json, section: &str) -> impl Iterator<Item = (&'a String, &'a mut Map<String, Json>)> {
    let section = tree.get_mut(section).and_then(Json::as_object_mut);
    section.into_iter().flatten().filter_map(|(name, object)| Some((name, object.as_object_mut()?)))
}

/// Notes the keys of services that have no effect, by the words of the file.
fn note_services(root: &Node, notes: &mut Notes) {
    let Value::Map(sections) = &root.value else { return };
    let Some(Value::Map(services)) = sections.get("services").map(|node| &node.value) else { return };
    for service in services.values() {
        let Value::Map(keys) = &service.value else { continue };
        notes.ignored.extend(UNSUPPORTED.iter().filter(|key| keys.contains_key(**key)).map(|key| (*key).to_owned()));
        for (key, reason) in DEPRECATED.iter().filter(|(key, _)| keys.contains_key(*key)) {
            notes.warnings.insert(format!("ignoring {key}: {reason}"));
        }
    }
}

/// Adds the variables of `env_file` to those of a service. Names without a value take it from the user's environment,
/// and so do empty values. Source: docker/cli, `resolveEnvironment`.
fn environment(
    request: &Request<'_>,
    source: &Source,
    service: &mut Map<String, Json>,
    within: &dyn Fn(Fault) -> ComposeError,
) -> Result<(), Stop> {
    let mut all: BTreeMap<String, Option<String>> = BTreeMap::new();
    let resolve = |name: &str, value: Option<String>| match (value.as_deref(), request.environment.get(name)) {
        (None | Some(""), Some(own)) => Some(own.clone()),
        _ => value,
    };
    let files = env_file::listed(service.get("env_file")).map_err(|fault| within(fault.within("env_file")))?;
    for file in &files {
        let path = paths::join(&source.directory, &file.path);
        let content = match request.contents.get(&path).ok_or_else(|| Stop::Wanted(path.clone()))? {
            Ok(content) => content,
            Err(unread) if unread.is_missing && !file.is_required => continue,
            Err(reason) => return Err(within(Fault::new(0, format!("{path}: {reason}")).within("env_file")).into()),
        };
        let lines = env_file::read(content, request.environment);
        let lines = lines.map_err(|fault| Fault { path: String::new(), ..fault }.in_file(&path))?;
        for (name, value) in lines {
            let value = resolve(&name, Some(value));
            all.insert(name, value);
        }
    }
    if !files.is_empty() {
        service.insert("env_file".to_owned(), files.into_iter().map(|file| Json::from(file.path)).collect());
    }
    if let Some(Json::Object(own)) = service.remove("environment") {
        for (name, value) in own {
            let value = resolve(&name, value.as_str().map(str::to_owned));
            all.insert(name, value);
        }
    }
    if !all.is_empty() {
        service.insert("environment".to_owned(), json!(all));
    }
    Ok(())
}

/// Makes the sources of bind mounts absolute.
fn mounts(request: &Request<'_>, source: &Source, service: &mut Map<String, Json>) -> Result<(), Fault> {
    let mounts = service.get_mut("volumes").and_then(Json::as_array_mut);
    for (place, mount) in mounts.into_iter().flatten().enumerate() {
        if mount["type"] != "bind" {
            continue;
        }
        let path = mount["source"].as_str().unwrap_or_default();
        if path.is_empty() {
            return Err(Fault::new(0, "a bind mount needs a source").at(place).within("volumes"));
        }
        let home = request.environment.get("HOME").filter(|_| path == "~" || path.starts_with("~/"));
        let path = home.map_or_else(|| path.to_owned(), |home| path.replacen('~', home, 1));
        mount["source"] = paths::join(&source.directory, &path).into();
    }
    Ok(())
}

/// Brings the older form `external: {name: …}` into the newer one, and names what is external.
fn external(section: &str, name: &str, object: &mut Map<String, Json>) -> Result<(), Fault> {
    let Some(external) = object.get("external").cloned() else { return Ok(()) };
    for key in ["driver", "driver_opts", "labels"] {
        if section == "volumes" && object.contains_key(key) {
            return Err(Fault::new(0, format!("an external volume keeps its own {key}: remove that key, or external")));
        }
    }
    match (external.as_str(), object.contains_key("name")) {
        (Some(_), true) => return Err(Fault::new(0, "external.name and name conflict: only use name")),
        (Some(old), false) => _ = object.insert("name".to_owned(), old.into()),
        (None, false) => _ = object.insert("name".to_owned(), name.into()),
        (None, true) => {}
    }
    object.insert("external".to_owned(), true.into());
    Ok(())
}
