//! Secrets and configs: their data, and the references of services to them.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use shoal_protocol::Kind;
use shoal_protocol::docker_api::FileBody;
use shoal_protocol::http::{labels, users};
use shoal_protocol::object::{Templating, check_data};
use shoal_protocol::spec::file::MODE_DEFAULT;
use shoal_protocol::spec::{ConfigReference, FileTarget, SecretReference};
use shoal_protocol::text::encoding;

use super::{Context, undefined};
use crate::error::Fault;
use crate::model::{FileObject, Labels, Project, Reference, Service, Services};

/// The ID in a reference until the cluster has assigned the real one.
const PLACEHOLDER_ID: &str = "0";

/// One of the two sections, which have the same form.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Section {
    Secrets,
    Configs,
}

impl Section {
    pub(super) fn objects(self, project: &Project) -> &BTreeMap<String, FileObject> {
        match self {
            Self::Secrets => &project.secrets,
            Self::Configs => &project.configs,
        }
    }

    fn references(self, service: &Service) -> &[Reference] {
        match self {
            Self::Secrets => &service.secrets,
            Self::Configs => &service.configs,
        }
    }

    fn key(self) -> &'static str {
        match self {
            Self::Secrets => "secrets",
            Self::Configs => "configs",
        }
    }

    fn kind(self) -> Kind {
        match self {
            Self::Secrets => Kind::Secret,
            Self::Configs => Kind::Config,
        }
    }
}

/// Returns the secrets or the configs to create.
///
/// Those that only builds or inactive services use stay on the client. An unused one is created if it is valid, as
/// `docker stack` does, since another stack may use it. If it is invalid, it gets no data: Compose ignores it, but
/// the plan has to refuse it if the cluster would keep earlier content.
pub(super) fn convert(context: &Context<'_>, section: Section) -> Result<Vec<FileBody>, Fault> {
    let project = context.project;
    let used = used_by(&project.services, section);
    let mut local = used_by(&project.inactive, section);
    if section == Section::Secrets {
        let builds = project
            .all_services()
            .filter_map(|service| service.build.as_ref());
        local.extend(builds.flat_map(|build| sources(&build.secrets)));
    }

    let user_lists = user_lists(&project.services);

    let mut bodies = Vec::new();
    for (key, object) in section.objects(project) {
        let key = key.as_str();
        if object.external || (local.contains(key) && !used.contains(key)) {
            continue;
        }

        let mut data = data(context, object, section.kind());
        if section == Section::Secrets && user_lists.contains(key) {
            data = data.and_then(|data| normalize_users(&data));
        }
        let data = match data.map_err(|fault| fault.within(key).within(section.key())) {
            Ok(data) => Some(data),
            Err(fault) if used.contains(key) => return Err(fault),
            Err(fault) => {
                context.reader.warn(format!(
                    "{fault}; no service uses it, so it is not created; correct or remove it"
                ));
                None
            }
        };

        let name = context.file_name(section, key);
        if object.name.is_none() {
            context.warn_if_shortened(key, &name);
        }
        bodies.push(FileBody {
            name,
            labels: context.labels(&object.labels),
            templating: object.template_driver.clone().map(|name| Templating {
                name,
                ..Templating::default()
            }),
            data: data.map(|data| STANDARD.encode(data)),
            ..FileBody::default()
        });
    }
    Ok(bodies)
}

/// Returns the keys of the secrets that list the users of these services' routes.
fn user_lists(services: &Services) -> BTreeSet<&str> {
    services
        .values()
        .flat_map(label_sets)
        .flat_map(labels::of_routes)
        .filter(|(label, _)| label.ends_with(".users"))
        .map(|(_, key)| key.as_str())
        .collect()
}

/// Checks a route's users, and returns them in the encoding that nodes read.
fn normalize_users(data: &[u8]) -> Result<Vec<u8>, Fault> {
    let text = encoding::decode(data).map_err(|error| Fault::new(error.to_string()))?;
    let data = text.replace("\r\n", "\n").into_bytes();

    users::parse(&data)
        .map_err(|error| Fault::new(format!("failed to use it as a route's users: {error}")))?;
    Ok(data)
}

/// Returns the keys of the secrets or configs that these services mount, or that their routes name.
pub(super) fn used_by(services: &Services, section: Section) -> BTreeSet<&str> {
    let mounted = services
        .values()
        .flat_map(|service| sources(section.references(service)));
    let of_routes = services
        .values()
        .flat_map(label_sets)
        .flat_map(labels::files)
        .filter_map(|(kind, key)| (kind == section.kind()).then_some(key));
    mounted.chain(of_routes).collect()
}

/// Returns both places in which a file may set the labels of a service.
fn label_sets(service: &Service) -> [&Labels; 2] {
    [&service.labels, &service.deploy().labels]
}

pub(super) fn secret_references(
    context: &Context<'_>,
    service: &Service,
) -> Result<Vec<SecretReference>, Fault> {
    let files = files(context, service, Section::Secrets)?;
    let references = files
        .into_iter()
        .map(|(secret_name, file)| SecretReference {
            file: Some(file),
            secret_id: PLACEHOLDER_ID.to_owned(),
            secret_name,
        });
    Ok(references.collect())
}

pub(super) fn config_references(
    context: &Context<'_>,
    service: &Service,
) -> Result<Vec<ConfigReference>, Fault> {
    let files = files(context, service, Section::Configs)?;
    let references = files
        .into_iter()
        .map(|(config_name, file)| ConfigReference {
            file: Some(file),
            config_id: PLACEHOLDER_ID.to_owned(),
            config_name,
            ..ConfigReference::default()
        });
    Ok(references.collect())
}

/// Returns the secret or config files of a service, each paired with the object's name in the cluster and sorted by it.
fn files(
    context: &Context<'_>,
    service: &Service,
    section: Section,
) -> Result<Vec<(String, FileTarget)>, Fault> {
    let mut files = Vec::new();
    for (index, reference) in section.references(service).iter().enumerate() {
        let source = &reference.source;
        if !section.objects(context.project).contains_key(source) {
            let fault = undefined(section.kind().name(), source);
            return Err(fault.at(index).within(section.key()));
        }
        let name = context.file_name(section, source);
        context.reader.budget.charge(name.len())?;

        let mode = reference.mode.and_then(|mode| mode.try_into().ok());
        let mode = mode.unwrap_or(MODE_DEFAULT);
        let file = FileTarget {
            name: reference.target.as_ref().unwrap_or(source).clone(),
            uid: owner(reference, mode).to_owned(),
            gid: reference.gid.as_deref().unwrap_or("0").to_owned(),
            mode: Some(mode),
        };
        files.push((name, file));
    }

    files.sort_by(|(one, _), (other, _)| one.cmp(other));
    Ok(files)
}

/// Returns the user ID that owns a file. It is empty if the file would be unreadable for all but root, although the
/// reference does not ask for that. The plan then chooses the container's user, which may come from the image.
fn owner(reference: &Reference, mode: u32) -> &str {
    let is_readable = mode & 0o004 != 0 || reference.gid.is_some() && mode & 0o040 != 0;
    let default = if is_readable { "0" } else { "" };
    reference.uid.as_deref().unwrap_or(default)
}

fn sources(references: &[Reference]) -> impl Iterator<Item = &str> {
    references.iter().map(|reference| reference.source.as_str())
}

/// Returns the data of a secret or config: from a file, from the Compose file itself, or from a variable.
fn data(context: &Context<'_>, object: &FileObject, kind: Kind) -> Result<Vec<u8>, Fault> {
    let data = match [
        &object.file,
        &object.content,
        &object.environment,
        &object.driver,
    ] {
        [Some(path), None, None, None] => context.reader.bytes(path)?.to_vec(),
        [None, Some(content), None, None] => content.as_str().into(),
        [None, None, Some(name), None] => object
            .variable_value
            .as_deref()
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
