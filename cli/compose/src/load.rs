//! Loads Compose files with their `include` and `extends`, and merges them. Source: compose-go, `loader/loader.go`,
//! `include.go`, `extends.go`.

use std::collections::BTreeMap;
use std::rc::Rc;

use serde_json::{Value as Json, json};

use crate::error::Fault;
use crate::interpolate::{Interpolator, References, Variables};
use crate::normalize::{self, Normalizer};
use crate::reader::{ComposeFile, Reader};
use crate::schema::{FILE, Field, SERVICE};
use crate::tree::{VARIABLE_VALUE, entries, entries_mut, items, remove, text, texts};
use crate::yaml::{Node, Value};
use crate::{budget, dotenv, merge, paths};

/// Upper bound on the nesting of includes, and on a chain of services that extend each other.
const DEPTH_MAX: usize = 32;

/// The variables of the project, or of an included one.
pub(crate) struct Scope {
    /// Identifies the scope in caches.
    id: usize,
    /// The scope of the including project, whose variables take precedence.
    parent: Option<Rc<Scope>>,
    variables: Variables,
}

impl Scope {
    pub(crate) fn root(variables: Variables) -> Rc<Self> {
        Rc::new(Self {
            id: 0,
            parent: None,
            variables,
        })
    }

    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        let inherited = self.parent.as_ref().and_then(|parent| parent.get(name));
        inherited.or_else(|| self.variables.get(name).map(String::as_str))
    }
}

/// Loads the files of a project. Its caches keep the time linear in the input, however often a file is referenced.
pub(crate) struct Loader<'a> {
    reader: &'a Reader<'a>,
    project_directory: &'a str,
    interpolates: bool,
    /// Scopes by their parent and their files.
    scopes: BTreeMap<(usize, Vec<String>), Rc<Scope>>,
    /// Included projects by their scope, directory and files.
    included: BTreeMap<(usize, String, Vec<String>), Json>,
}

/// What paths and variables in a file are resolved against.
#[derive(Clone, Copy)]
pub(crate) struct Origin<'a> {
    pub(crate) directory: &'a str,
    pub(crate) scope: &'a Rc<Scope>,
}

/// Where `extends` looks for a service.
#[derive(Clone, Copy)]
enum Services<'a> {
    /// The document that is being loaded, with the services that it includes.
    Loaded { tree: &'a Json, resets: &'a Json },
    /// Another file. Only the service that is extended has to be valid.
    InFile(&'a ComposeFile),
}

impl<'a> Loader<'a> {
    pub(crate) fn new(
        reader: &'a Reader<'a>,
        project_directory: &'a str,
        interpolates: bool,
    ) -> Self {
        Self {
            reader,
            project_directory,
            interpolates,
            scopes: BTreeMap::new(),
            included: BTreeMap::new(),
        }
    }

    /// Returns the files of a project as one tree. `depth` is its nesting level of includes.
    pub(crate) fn load(
        &mut self,
        files: &[Rc<ComposeFile>],
        origin: Origin<'_>,
        depth: usize,
    ) -> Result<Json, Fault> {
        let mut merged = Json::Null;
        for file in files {
            for document in &file.documents {
                let tree = self.document(&document.root, &document.resets, origin, depth);
                let mut tree = tree.map_err(|fault| fault.in_file(&file.name))?;
                if !merged.is_null() {
                    // `docker stack config` prints the version of the first file.
                    remove(&mut tree, "version");
                }

                for (key, _) in entries(&tree["services"]) {
                    // Merging iterates over the earlier ports.
                    let earlier_ports = &merged["services"][key]["ports"];
                    self.reader.budget.charge(budget::size(earlier_ports))?;
                }

                merge::reset(&mut merged, &document.resets);
                merge::merge_object(&mut merged, tree, FILE);
            }
        }

        normalize::add_defaults(&mut merged);
        self.resolve_variables(&mut merged, origin.scope, depth == 0)?;
        Ok(merged)
    }

    /// Normalizes one document, and resolves its paths, `include` and `extends`.
    fn document(
        &mut self,
        root: &Node,
        resets: &Json,
        origin: Origin<'_>,
        depth: usize,
    ) -> Result<Json, Fault> {
        if !matches!(root.value, Value::Map(_)) {
            return Err(Fault::new("top-level object must be a mapping"));
        }

        let mut tree = self.normalize(root, &[], FILE, origin.scope)?;
        self.resolver(origin).file(&mut tree)?;

        for (index, entry) in items(&remove(&mut tree, "include")).enumerate() {
            let included = self
                .include(entry, origin, depth)
                .map_err(|fault| fault.at(index).within("include"))?;
            merge::import(&mut tree, included, resets);
        }

        self.extend_services(&mut tree, resets, origin)?;
        Ok(tree)
    }

    /// Replaces each service that has `extends` with the merged result.
    fn extend_services(
        &self,
        tree: &mut Json,
        resets: &Json,
        origin: Origin<'_>,
    ) -> Result<(), Fault> {
        let services = Services::Loaded { tree, resets };
        let mut extended = Vec::new();
        for (key, service) in entries(&tree["services"]) {
            if service["extends"].is_null() {
                continue;
            }
            let service = self
                .extend(services, key, origin, 0)
                .map_err(|fault| fault.within("extends").in_service(key))?;
            extended.push((key.to_owned(), service));
        }

        for (key, service) in extended {
            tree["services"][key] = service;
        }
        Ok(())
    }

    /// Returns the project that an entry of `include` names.
    fn include(&mut self, entry: &Json, origin: Origin<'_>, depth: usize) -> Result<Json, Fault> {
        if depth >= DEPTH_MAX {
            return Err(Fault::new(format!(
                "more than {DEPTH_MAX} files include each other; check for a cycle"
            )));
        }

        let resolver = self.resolver(origin);
        let files = texts(&entry["path"])
            .map(|path| resolver.local_file(path))
            .collect::<Result<Vec<_>, _>>()?;
        let first = files
            .first()
            .ok_or_else(|| Fault::new("expected a path, or a mapping with a path"))?;
        let directory = match text(&entry["project_directory"]) {
            "" => paths::parent(first),
            path => resolver.absolute(path),
        };

        let mut env_files: Vec<String> = texts(&entry["env_file"])
            .map(|path| resolver.absolute(path))
            .collect();
        if env_files.is_empty() {
            env_files.extend(dotenv::default_file(self.reader, &directory)?);
        }
        let scope = self.scope(origin.scope, env_files)?;

        let key = (scope.id, directory.clone(), files.clone());
        if !self.included.contains_key(&key) {
            let origin = Origin {
                directory: &directory,
                scope: &scope,
            };
            let tree = self.load_included(&files, origin, depth + 1)?;
            self.included.insert(key.clone(), tree);
        }
        self.reader.budget.copy(&self.included[&key])
    }

    /// Loads an included project, whose builds have its directory as their default context.
    fn load_included(
        &mut self,
        paths: &[String],
        origin: Origin<'_>,
        depth: usize,
    ) -> Result<Json, Fault> {
        let files = paths
            .iter()
            .map(|path| self.reader.parse(path, path))
            .collect::<Result<Vec<_>, _>>()?;
        let mut tree = self.load(&files, origin, depth)?;

        for (_, service) in entries_mut(&mut tree, "services") {
            if let Some(build) = service.get_mut("build")
                && build["context"].is_null()
            {
                build["context"] = json!(origin.directory);
            }
        }
        Ok(tree)
    }

    /// Returns a scope with the variables of these files added, or the parent itself if they add none.
    fn scope(&mut self, parent: &Rc<Scope>, env_files: Vec<String>) -> Result<Rc<Scope>, Fault> {
        let key = (parent.id, env_files);
        if let Some(scope) = self.scopes.get(&key) {
            return Ok(Rc::clone(scope));
        }

        let mut variables = Variables::new();
        for path in &key.1 {
            dotenv::read(self.reader, path, &|name| parent.get(name), &mut variables)?;
        }

        let adds_nothing = variables.keys().all(|name| parent.get(name).is_some());
        let scope = if adds_nothing {
            Rc::clone(parent)
        } else {
            Rc::new(Scope {
                id: self.scopes.len() + 1,
                parent: Some(Rc::clone(parent)),
                variables,
            })
        };
        self.scopes.insert(key, Rc::clone(&scope));
        Ok(scope)
    }

    /// Returns a service, merged over the one that it extends.
    fn extend(
        &self,
        services: Services<'_>,
        key: &str,
        origin: Origin<'_>,
        depth: usize,
    ) -> Result<Json, Fault> {
        if depth > DEPTH_MAX {
            return Err(Fault::new(format!(
                "more than {DEPTH_MAX} services extend each other; check for a cycle"
            )));
        }

        let (mut service, resets) = match services {
            Services::Loaded { tree, resets } => {
                let service = tree["services"]
                    .get(key)
                    .ok_or_else(|| no_service(key, "this file"))?;
                (self.reader.budget.copy(service)?, resets)
            }
            Services::InFile(file) => self.service_in_file(file, key, origin)?,
        };
        let extends = remove(&mut service, "extends");
        if extends.is_null() {
            return Ok(service);
        }

        let mut base = match (text(&extends["service"]), text(&extends["file"])) {
            ("", _) => {
                return Err(Fault::new(
                    "expected the name of a service, or a mapping with service and file",
                ));
            }
            (base, "") => self.extend(services, base, origin, depth + 1)?,
            (base, path) => {
                let path = self.resolver(origin).local_file(path)?;
                let file = self.reader.parse(&path, &path)?;
                let origin = Origin {
                    directory: &paths::parent(&path),
                    ..origin
                };
                self.extend(Services::InFile(&file), base, origin, depth + 1)?
            }
        };

        let reader = self.reader;
        reader
            .missing
            .inherit(&reader.budget, text(&extends["service"]), key)?;

        merge::reset(&mut base, &resets["services"][key]);
        merge::merge_definition(&mut base, service, SERVICE);
        Ok(base)
    }

    /// Returns one service of a file, and the resets of the last document that has it.
    fn service_in_file<'f>(
        &self,
        file: &'f ComposeFile,
        key: &str,
        origin: Origin<'_>,
    ) -> Result<(Json, &'f Json), Fault> {
        let mut merged = Json::Null;
        let mut resets = None;
        self.reader.budget.charge(file.documents.len())?;

        for document in &file.documents {
            let services = document.root.get("services");
            let Some(node) = services.and_then(|services| services.get(key)) else {
                continue;
            };

            let service = self
                .service(key, node, origin)
                .map_err(|fault| fault.in_service(key).in_file(&file.name))?;
            merge::reset(&mut merged, &document.resets["services"][key]);
            merge::merge_definition(&mut merged, service, SERVICE);
            resets = Some(&document.resets);
        }

        let resets = resets.ok_or_else(|| no_service(key, &file.name))?;
        Ok((merged, resets))
    }

    /// Normalizes one service, and resolves its paths.
    fn service(&self, key: &str, node: &Node, origin: Origin<'_>) -> Result<Json, Fault> {
        let mut service = self.normalize(node, &["services", key], SERVICE, origin.scope)?;
        self.resolver(origin).service(&mut service)?;
        Ok(service)
    }

    /// Interpolates and normalizes an object with these fields, which is below `keys` in its file.
    fn normalize(
        &self,
        node: &Node,
        keys: &[&str],
        fields: &[Field],
        scope: &Scope,
    ) -> Result<Json, Fault> {
        let node = self.interpolate(node, keys, scope)?;
        Normalizer(&self.reader.budget).object(&node, fields)
    }

    /// Returns a copy of a value with its variables replaced.
    fn interpolate(&self, node: &Node, keys: &[&str], scope: &Scope) -> Result<Node, Fault> {
        self.reader.budget.charge(node.size())?;
        let mut node = node.clone();
        if !self.interpolates {
            return Ok(node);
        }

        let reader = self.reader;
        let visit = |keys: &[&str], written: &str, references: References| {
            for name in &references.unset {
                reader.warn(format!(
                    "the variable {name} is not set, so it is replaced by an empty string; set it, \
                     or write $$ for a plain $"
                ));
            }
            reader
                .missing
                .note_use(&reader.budget, keys, written, references)
        };

        let lookup = |name: &str| scope.get(name);
        Interpolator::new(&lookup, &reader.budget).tree(&mut node, &mut keys.to_vec(), &visit)?;
        Ok(node)
    }

    /// Fills in the variables that services, builds, secrets and configs list without a value.
    fn resolve_variables(
        &self,
        tree: &mut Json,
        scope: &Scope,
        is_root: bool,
    ) -> Result<(), Fault> {
        for (_, service) in entries_mut(tree, "services") {
            for (name, value) in entries_mut(service, "environment") {
                self.resolve_variable(scope, name, value)?;
            }
            // Compose does not take build arguments from the `.env` of an included project.
            if is_root && let Some(build) = service.get_mut("build") {
                for (name, value) in entries_mut(build, "args") {
                    self.resolve_variable(scope, name, value)?;
                }
            }
        }

        for section in ["secrets", "configs"] {
            for (_, object) in entries_mut(tree, section) {
                if let Some(name) = object["environment"].as_str().map(str::to_owned) {
                    self.resolve_variable(scope, &name, &mut object[VARIABLE_VALUE])?;
                }
            }
        }
        Ok(())
    }

    /// Replaces a null `value` with that of the variable `name`, if it is set.
    fn resolve_variable(&self, scope: &Scope, name: &str, value: &mut Json) -> Result<(), Fault> {
        if value.is_null()
            && let Some(found) = scope.get(name)
        {
            self.reader.budget.charge(found.len())?;
            *value = found.into();
        }
        Ok(())
    }

    fn resolver<'o>(&self, origin: Origin<'o>) -> paths::Resolver<'o>
    where
        'a: 'o,
    {
        paths::Resolver {
            directory: origin.directory,
            home: origin.scope.get("HOME"),
            is_project_directory: origin.directory == self.project_directory,
            budget: &self.reader.budget,
        }
    }
}

fn no_service(key: &str, file: &str) -> Fault {
    Fault::new(format!("there is no service {key} in {file}"))
}
