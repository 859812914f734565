//! Services and files that a Compose file refers to: `include` and `extends`. Source: compose-go, `loader/include.go`,
//! `extends.go`.

use std::collections::BTreeMap;

use serde_json::{Map, Value as Json};

use crate::error::{Fault, Stop};
use crate::merge::{Part, merge_files, merge_objects};
use crate::normalize::Notes;
use crate::project::load_file;
use crate::schema::SERVICE;
use crate::{Request, Source, dotenv, paths};

/// Upper bound on files that include each other, and on services that extend each other.
const DEPTH_MAX: usize = 16;

/// Reads a file and those that it refers to.
pub(crate) fn load(request: &Request<'_>, source: &Source, notes: &mut Notes, depth: usize) -> Result<Part, Stop> {
    if depth > DEPTH_MAX {
        let reason = format!("more than {DEPTH_MAX} files include each other: is it a circle?");
        return Err(Fault::new(0, reason).in_file(&source.name).into());
    }
    let mut part = load_file(request, source, notes)?;
    let names: Vec<String> = part.tree["services"].as_object().into_iter().flat_map(Map::keys).cloned().collect();
    for name in names {
        if part.tree["services"][&name].get("extends").is_some() {
            let service = extended(request, source, &part, &name, notes, 0)?;
            part.tree["services"][&name] = service;
        }
    }
    let included = part.tree.as_object_mut().and_then(|tree| tree.remove("include")).unwrap_or_default();
    let mut whole: Option<Part> = None;
    let mut add = |next: Part| match &mut whole {
        None => whole = Some(next),
        Some(whole) => {
            whole.cleared.extend(next.cleared.iter().cloned());
            merge_files(&mut whole.tree, next);
        }
    };
    for (place, entry) in included.as_array().into_iter().flatten().enumerate() {
        let fault =
            |reason: &str| Stop::Refused(Fault::new(0, reason).at(place).within("include").in_file(&source.name));
        let listed = |key: &str| -> Vec<&str> {
            let value = if entry.is_string() && key == "path" { entry } else { &entry[key] };
            let list = value.as_array().into_iter().flatten().filter_map(Json::as_str);
            value.as_str().into_iter().chain(list).collect()
        };
        let files: Vec<String> = listed("path").into_iter().map(|path| paths::join(&source.directory, path)).collect();
        let first = files.first().ok_or_else(|| fault("expected a path, or an object with a path"))?;
        let directory = entry["project_directory"].as_str().map(|path| paths::join(&source.directory, path));
        let directory = directory.unwrap_or_else(|| paths::parent(first));
        let variables = listed("env_file").into_iter().map(|path| paths::join(&source.directory, path)).collect();
        let environment = environment(request, &directory, variables)?;
        let request = Request { environment: &environment, ..*request };
        for path in files {
            let content = wanted(&request, &path)?.map_err(|reason| fault(&format!("{path}: {reason}")))?.to_vec();
            let source = Source { name: path, directory: directory.clone(), content };
            add(load(&request, &source, notes, depth + 1)?);
        }
    }
    add(part);
    Ok(whole.unwrap_or_default())
}

/// Returns the content of a file, or asks for it.
fn wanted<'a>(request: &Request<'a>, path: &str) -> Result<Result<&'a [u8], &'a crate::Unread>, Stop> {
    let content = request.contents.get(path).ok_or_else(|| Stop::Wanted(path.to_owned()))?;
    Ok(content.as_deref())
}

/// Returns the variables for the files of a directory: those of the user, then those in the files given, or else in
/// `.env`.
pub(crate) fn environment(
    request: &Request<'_>,
    directory: &str,
    files: Vec<String>,
) -> Result<BTreeMap<String, String>, Stop> {
    let is_given = !files.is_empty();
    let files = if is_given { files } else { vec![paths::join(directory, ".env")] };
    let mut variables = BTreeMap::new();
    for path in files {
        match wanted(request, &path)? {
            Ok(content) => {
                variables.extend(dotenv::read(content, request.environment).map_err(|fault| fault.in_file(&path))?)
            }
            Err(unread) if unread.is_missing && !is_given => {}
            Err(unread) => return Err(Fault::new(0, unread.to_string()).in_file(&path).into()),
        }
    }
    variables.extend(request.environment.clone());
    Ok(variables)
}

/// Returns a service together with what it extends.
fn extended(
    request: &Request<'_>,
    source: &Source,
    part: &Part,
    name: &str,
    notes: &mut Notes,
    depth: usize,
) -> Result<Json, Stop> {
    let refused = |reason: String| {
        Err(Stop::Refused(
            Fault::new(0, reason).within("extends").within(name).within("services").in_file(&source.name),
        ))
    };
    let tree = &part.tree;
    let mut service = tree["services"][name].clone();
    let Some(extends) = service.as_object_mut().and_then(|service| service.remove("extends")) else {
        return Ok(service);
    };
    if depth > DEPTH_MAX {
        return refused(format!("more than {DEPTH_MAX} services extend each other: is it a circle?"));
    }
    let Some(other) = extends.as_str().or_else(|| extends["service"].as_str()) else {
        return refused("expected the name of a service, or an object with service and file".to_owned());
    };
    let missing = |file: &str| refused(format!("there is no service {other} in {file}"));
    let mut base = match extends["file"].as_str() {
        None if tree["services"].get(other).is_none() => return missing(&source.name),
        None => extended(request, source, part, other, notes, depth + 1)?,
        Some(file) => {
            let path = paths::join(&source.directory, file);
            let content = match wanted(request, &path)? {
                Ok(content) => content.to_vec(),
                Err(reason) => return refused(format!("{path}: {reason}")),
            };
            let next = Source { directory: paths::parent(&path), name: path, content };
            let part = load_file(request, &next, notes)?;
            if part.tree["services"].get(other).is_none() {
                return missing(&next.name);
            }
            extended(request, &next, &part, other, notes, depth + 1)?
        }
    };
    part.clear(&mut base, &["services", name]);
    let Json::Object(base) = base else { return Ok(service) };
    Ok(merge_objects(base, service, SERVICE))
}
