//! A Compose project: finds its files, variables and name, and applies profiles. Source: compose-go,
//! `cli/options.go`, `types/project.go`.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use serde_json::{Value as Json, json};
use shoal_protocol::text::words::{self, CommandLine, Dialect};

use crate::error::{ComposeError, Fault};
use crate::interpolate::{Interpolator, Variables};
use crate::legacy::Legacy;
use crate::load::{Loader, Origin, Scope};
use crate::reader::{ComposeFile, ReadFile, Reader, STDIN};
use crate::tree::{entries, entries_mut, items_mut, remove, texts};
use crate::{budget, dotenv, env_file, normalize, paths, schema, yaml};

/// The default names of a Compose file, in order of preference.
const DEFAULT_FILES: [&str; 4] = [
    "compose.yaml",
    "compose.yml",
    "docker-compose.yml",
    "docker-compose.yaml",
];
/// The default names of the file that is merged over it.
const OVERRIDE_FILES: [&str; 4] = [
    "compose.override.yml",
    "compose.override.yaml",
    "docker-compose.override.yml",
    "docker-compose.override.yaml",
];
const PROJECT_NAME: &str = "COMPOSE_PROJECT_NAME";

/// What to read. Paths may be relative to the working directory.
#[derive(Clone, Copy)]
pub struct Request<'a> {
    /// The Compose files; later ones override earlier ones. Empty means `COMPOSE_FILE`, or else the default names.
    pub files: &'a [String],
    /// Files with variables. Empty means `COMPOSE_ENV_FILES`, or else `.env`.
    pub env_files: &'a [String],
    /// The active profiles. Empty means `COMPOSE_PROFILES`.
    pub profiles: &'a [String],
    /// Name of the stack. `None` means `COMPOSE_PROJECT_NAME`, or `name` in the files, or the directory's name.
    pub name: Option<&'a str>,
    /// The directory that paths in the files are relative to. `None` means that of the first file.
    pub project_directory: Option<&'a str>,
    /// Absolute path of the working directory.
    pub working_directory: &'a str,
    /// The user's environment variables.
    pub environment: &'a BTreeMap<String, String>,
    /// False to skip the interpolation of variables.
    pub interpolates: bool,
    /// Reads a file.
    pub read_file: ReadFile<'a>,
}

/// The merged files.
pub(crate) struct Merged {
    pub(crate) name: String,
    pub(crate) directory: String,
    /// The normalized tree, with the services of active profiles only.
    pub(crate) tree: Json,
    /// The services of inactive profiles, by key.
    pub(crate) inactive: Json,
    /// How `docker stack` interprets each service, by key.
    pub(crate) legacy: BTreeMap<String, Legacy>,
}

/// A project whose files are parsed, but not yet validated or merged.
pub(crate) struct Found {
    pub(crate) name: String,
    directory: String,
    files: Vec<Rc<ComposeFile>>,
    variables: Variables,
}

/// Reads the project of a request.
pub(crate) fn load(reader: &Reader<'_>, request: &Request<'_>) -> Result<Merged, ComposeError> {
    let Found {
        name,
        directory,
        files,
        mut variables,
    } = find(reader, request)?;

    // Unlike Compose, a name on the command line does not replace the user's variable: volumes may be named after it.
    let variable = variables.entry(PROJECT_NAME.to_owned()).or_default();
    if variable.is_empty() {
        variable.clone_from(&name);
    }
    let profiles = flag_or_variable(request.profiles, variables.get("COMPOSE_PROFILES"), ",");
    let scope = Scope::root(variables);

    let origin = Origin {
        directory: &directory,
        scope: &scope,
    };
    let mut tree = Loader::new(reader, &directory, request.interpolates).load(&files, origin, 0)?;
    normalize::finish(&mut tree, schema::FILE);
    name_external_objects(&mut tree)?;
    if tree.get("name").is_some() && request.interpolates {
        tree["name"] = json!(name);
    }

    let inactive = remove_inactive(&mut tree, &profiles);
    let mut legacy = BTreeMap::new();
    for (key, service) in entries_mut(&mut tree, "services") {
        let service_legacy =
            finish_service(reader, service, origin).map_err(|fault| fault.in_service(key))?;
        legacy.insert(key.clone(), service_legacy);
    }

    Ok(Merged {
        name,
        directory,
        tree,
        inactive,
        legacy,
    })
}

/// Applies a service's `env_file` and `label_file`, and splits its commands. Returns where `docker stack` differs.
fn finish_service(
    reader: &Reader<'_>,
    service: &mut Json,
    origin: Origin<'_>,
) -> Result<Legacy, Fault> {
    let environment = env_file::apply(reader, service, origin.directory, &|name| {
        origin.scope.get(name)
    })?;
    let entrypoint = split_command(reader, service, "entrypoint")?;
    let command = split_command(reader, service, "command")?;

    for (index, step) in items_mut(service, "pre_start").enumerate() {
        let within = |fault: Fault| fault.at(index).within("pre_start");
        env_file::apply(reader, step, origin.directory, &|name| {
            origin.scope.get(name)
        })
        .map_err(within)?;
        split_command(reader, step, "command").map_err(within)?;
    }

    Ok(Legacy {
        environment,
        entrypoint,
        command,
        ..Legacy::default()
    })
}

/// Finds the files, variables and name of a request's project.
pub(crate) fn find(reader: &Reader<'_>, request: &Request<'_>) -> Result<Found, ComposeError> {
    // `.env` may name the Compose files, and their directory may have another `.env`.
    let mut variables = request.environment.clone();
    let start = project_directory(request, request.files);
    read_env_files(reader, request, &start, &mut variables)?;
    let names = file_names(reader, request, &start, &variables)?;
    let directory = project_directory(request, &names);
    if directory != start {
        read_env_files(reader, request, &directory, &mut variables)?;
    }

    let files = parse_files(reader, request, &names)?;
    let name = project_name(reader, request, &files, &directory, &variables)?;
    Ok(Found {
        name,
        directory,
        files,
        variables,
    })
}

/// Parses the Compose files. Fails if all of them are empty.
fn parse_files(
    reader: &Reader<'_>,
    request: &Request<'_>,
    names: &[String],
) -> Result<Vec<Rc<ComposeFile>>, Fault> {
    let mut files = Vec::new();
    for name in names {
        let file = match name.as_str() {
            STDIN => reader.parse(STDIN, "stdin")?,
            name => reader.parse(&paths::join(request.working_directory, name), name)?,
        };
        files.push(file);
    }

    if let Some(first) = files.first()
        && files.iter().all(|file| file.documents.is_empty())
    {
        return Err(Fault::new("top-level object must be a mapping").in_file(&first.name));
    }
    Ok(files)
}

fn project_directory(request: &Request<'_>, files: &[String]) -> String {
    if let Some(directory) = request.project_directory {
        let absolute = paths::join(request.working_directory, directory);
        return paths::join(&absolute, ".");
    }

    match files.first() {
        Some(file) if file != STDIN => paths::parent(&paths::join(request.working_directory, file)),
        _ => request.working_directory.to_owned(),
    }
}

/// Returns the values of a flag, or else those that a variable lists.
fn flag_or_variable(flag: &[String], variable: Option<&String>, separator: &str) -> Vec<String> {
    if !flag.is_empty() {
        return flag.to_vec();
    }
    let Some(list) = variable else {
        return Vec::new();
    };

    list.split(separator)
        .map(str::trim)
        .filter(|item| !item.is_empty())
        .map(str::to_owned)
        .collect()
}

/// Adds the variables of `.env`, or of the files that replace it. Variables that are set keep their value.
fn read_env_files(
    reader: &Reader<'_>,
    request: &Request<'_>,
    directory: &str,
    variables: &mut Variables,
) -> Result<(), Fault> {
    let mut files = flag_or_variable(
        request.env_files,
        request.environment.get("COMPOSE_ENV_FILES"),
        ",",
    );
    let is_default_disabled = request
        .environment
        .get("COMPOSE_DISABLE_ENV_FILE")
        .is_some_and(|value| value == "1" || value.eq_ignore_ascii_case("true"));
    if files.is_empty() && !is_default_disabled {
        files.extend(dotenv::default_file(reader, directory)?);
    }

    let mut added = Variables::new();
    for file in files {
        let path = paths::join(request.working_directory, &file);
        dotenv::read(
            reader,
            &path,
            &|name| variables.get(name).map(String::as_str),
            &mut added,
        )?;
    }

    for (name, value) in added {
        variables.entry(name).or_insert(value);
    }
    Ok(())
}

/// Returns the Compose files that the user specifies, or else those with default names in the nearest directory.
fn file_names(
    reader: &Reader<'_>,
    request: &Request<'_>,
    start: &str,
    variables: &Variables,
) -> Result<Vec<String>, ComposeError> {
    let separator = variables
        .get("COMPOSE_PATH_SEPARATOR")
        .filter(|text| !text.is_empty());
    let named = flag_or_variable(
        request.files,
        variables.get("COMPOSE_FILE"),
        separator.map_or(":", String::as_str),
    );
    if !named.is_empty() {
        return Ok(named);
    }

    let mut directory = start.to_owned();
    loop {
        if let Some(file) = first_existing(reader, &directory, &DEFAULT_FILES)? {
            let mut files = vec![file];
            files.extend(first_existing(reader, &directory, &OVERRIDE_FILES)?);
            return Ok(files);
        }
        if directory == "/" {
            return Err(ComposeError::NoFile);
        }
        directory = paths::parent(&directory);
    }
}

/// Returns the path of the first of `names` that exists in a directory, and warns about any others.
fn first_existing(
    reader: &Reader<'_>,
    directory: &str,
    names: &[&str],
) -> Result<Option<String>, Fault> {
    let mut first = None;
    for name in names {
        let path = paths::join(directory, name);
        match (reader.exists(&path)?, &first) {
            (false, _) => {}
            (true, None) => first = Some(path),
            (true, Some(first)) => reader.warn(format!(
                "using {first} and not {name}; remove one, or choose with -c"
            )),
        }
    }
    Ok(first)
}

fn project_name(
    reader: &Reader<'_>,
    request: &Request<'_>,
    files: &[Rc<ComposeFile>],
    directory: &str,
    variables: &Variables,
) -> Result<String, Fault> {
    if let Some(name) = request.name {
        return Ok(name.to_owned());
    }

    let lookup = |name: &str| variables.get(name).map(String::as_str);
    let mut documents = files.iter().flat_map(|file| &file.documents).rev();
    let mut written = documents
        .find_map(|document| yaml::as_text(&document.root.get("name")?.value))
        .unwrap_or_default();
    if request.interpolates {
        written = Interpolator::new(&lookup, &reader.budget)
            .text(&written)
            .map_err(|fault| fault.within("name"))?;
    }

    let candidates = [
        lookup(PROJECT_NAME),
        Some(&written),
        directory.rsplit('/').next(),
    ];
    Ok(candidates
        .into_iter()
        .flatten()
        .map(sanitize_name)
        .find(|name| !name.is_empty())
        .unwrap_or_default())
}

/// Lowercases a project name and removes the characters that it may not contain or begin with.
fn sanitize_name(name: &str) -> String {
    let name = name.to_lowercase().replace(
        |char: char| !char.is_ascii_alphanumeric() && !"_-".contains(char),
        "",
    );
    name.trim_start_matches(['_', '-']).to_owned()
}

/// Gives each external object its `name`: its key, or the name in the older form `external: {name: …}`.
fn name_external_objects(tree: &mut Json) -> Result<(), Fault> {
    for section in ["networks", "volumes", "secrets", "configs"] {
        for (key, object) in entries_mut(tree, section) {
            if !object["external"].is_null() {
                name_external_object(section, key, object)
                    .map_err(|fault| fault.within(key).within(section))?;
            }
        }
    }
    Ok(())
}

fn name_external_object(section: &str, key: &str, object: &mut Json) -> Result<(), Fault> {
    if section == "volumes" {
        for setting in ["driver", "driver_opts", "labels"] {
            if !object[setting].is_null() {
                return Err(Fault::new(format!(
                    "an external volume keeps its own {setting}: remove that key, or external"
                )));
            }
        }
    }

    object["name"] = match (object["external"].as_str(), object["name"].as_str()) {
        (Some(old), Some(name)) if old != name => {
            return Err(Fault::new("external.name and name conflict: only use name"));
        }
        (old, name) => json!(old.or(name).unwrap_or(key)),
    };
    object["external"] = true.into();
    Ok(())
}

/// Removes the services whose profiles are all inactive, and returns them.
fn remove_inactive(tree: &mut Json, active: &[String]) -> Json {
    let active: BTreeSet<&str> = active.iter().map(String::as_str).collect();
    let keys: Vec<String> = entries(&tree["services"])
        .filter(|(_, service)| !is_active(service, &active))
        .map(|(key, _)| key.to_owned())
        .collect();

    keys.iter()
        .map(|key| (key, remove(&mut tree["services"], key)))
        .collect()
}

fn is_active(service: &Json, active: &BTreeSet<&str>) -> bool {
    let profiles = &service["profiles"];
    profiles.is_null()
        || active.contains("*")
        || texts(profiles).any(|profile| active.contains(profile))
}

/// Splits a `command` or `entrypoint` that is written as a string. Returns the words as `docker stack` splits it.
fn split_command(
    reader: &Reader<'_>,
    service: &mut Json,
    field: &str,
) -> Result<Option<Vec<String>>, Fault> {
    let Some(line) = service[field].as_str() else {
        return Ok(None);
    };
    reader
        .budget
        .charge(line.split_whitespace().count() * budget::VALUE_BYTES)?;

    let legacy = words::parse(line, Dialect::Stack);
    let split = words::parse(line, Dialect::Compose).or_else(|_| legacy.clone());
    let split = split.map_err(|error| Fault::new(error.to_string()).within(field))?;
    check_command(line, &split).map_err(|fault| fault.within(field))?;

    service[field] = json!(split.words);
    Ok(legacy.ok().map(|legacy| legacy.words))
}

/// Fails if a command has syntax that only a shell would handle. Compose and Swarm each pass other words to the program
/// than the author meant.
fn check_command(line: &str, split: &CommandLine) -> Result<(), Fault> {
    if let Some(operator) = split.operator {
        return Err(Fault::new(format!(
            "the command has '{operator}', but no shell runs it; use sh -c '...', or put the word in quotes"
        )));
    }
    if split.has_comment {
        return Err(Fault::new(
            "the command has a comment after '#', but no shell runs it; remove the comment, or put the word in quotes",
        ));
    }

    // A no-break space is an error only where a space would separate words, and not within quotes.
    let count = |text: &str| words::split(text, Dialect::Compose).map(|words| words.len());
    if line.contains(yaml::NO_BREAK_SPACE)
        && count(&line.replace(yaml::NO_BREAK_SPACE, " x ")) != count(line)
    {
        return Err(Fault::new(format!(
            "the command has {}",
            yaml::NO_BREAK_SPACE_HINT
        )));
    }
    Ok(())
}
