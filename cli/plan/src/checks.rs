//! Checks a plan for mistakes whose fix depends on the Compose file. The daemon then reviews its writes: see
//! [`crate::review`].

use shoal_release::Purpose;
use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use shoal_protocol::docker_api::{FileBody, Node};
use shoal_protocol::labels::table::{SOURCE, VERSION_OF};
use shoal_protocol::object::FileSpec;
use shoal_protocol::spec::schedule::{self, Schedule};
use shoal_protocol::spec::{NodeNetwork, ServiceSpec, SpecError, rebalance, templates};
use shoal_protocol::text::encoding;
use shoal_protocol::{Kind, Level, LevelTooLow, labels};

use crate::cluster::Cluster;
use crate::cluster::belongs;
use crate::draft::{Action, Draft};
use crate::error::{PlanError, ServiceError};

/// Checks the files and services of a plan. The error has all problems, one per line.
pub(crate) fn check(draft: &Draft, cluster: &Cluster) -> Result<(), PlanError> {
    let mut errors = missing_objects(draft, cluster);
    for network in &draft.networks {
        if let Err(source) = labels::check_network(network) {
            let name = network.name.clone();
            errors.push(PlanError::InvalidNetwork { name, source });
        }
    }
    for (kind, body) in &draft.new_files {
        errors.extend(check_file(*kind, body).err());
    }

    for step in &draft.services {
        let mut result = match step.action {
            Action::Keep => Ok(()),
            Action::Create | Action::Update | Action::Rollback => {
                check_service(&step.spec, &draft.stack, cluster)
            }
        };
        // A rollback has no file in which the user could correct a mistake.
        if draft.purpose != Purpose::Rollback {
            result = result.and_then(|()| check_definition(&step.spec));
        }
        errors.extend(
            result
                .err()
                .map(|error| PlanError::service(&step.spec.name, error)),
        );
    }

    PlanError::ensure_none(errors)
}

/// Returns an error for each network, secret or config that a service refers to, but cannot use.
fn missing_objects(draft: &Draft, cluster: &Cluster) -> Vec<PlanError> {
    let networks = draft
        .networks
        .iter()
        .map(|network| (Kind::Network, &*network.name));
    let new: BTreeSet<(Kind, &str)> = draft
        .new_files
        .iter()
        .map(|(kind, body)| (*kind, &*body.name))
        .chain(networks)
        .collect();

    // Several services may refer to the same missing object, which is reported once.
    let mut missing: BTreeSet<(Kind, &str)> = BTreeSet::new();
    let mut errors = Vec::new();
    for spec in draft.services.iter().map(|step| &step.spec) {
        for name in spec.networks().iter().map(|network| &*network.target) {
            if new.contains(&(Kind::Network, name)) || NodeNetwork::named(name).is_some() {
                continue;
            }
            let Some(network) = cluster.network(name) else {
                missing.insert((Kind::Network, name));
                continue;
            };
            if network.ingress {
                errors.push(PlanError::service(&spec.name, ServiceError::JoinsIngress));
            }
        }

        for file in spec.task_template.container_spec.files() {
            if !new.contains(&(file.kind, file.name))
                && cluster.file(file.kind, file.name).is_none()
            {
                missing.insert((file.kind, file.name));
            }
        }
    }

    for (kind, name) in missing {
        let name = name.to_owned();
        errors.push(match kind {
            Kind::Network => PlanError::MissingNetwork(name),
            Kind::Secret | Kind::Config => PlanError::MissingFile {
                kind: kind.name(),
                name,
            },
        });
    }
    errors
}

/// Checks a secret or config that is new or has changed. Content that the cluster already has is not judged again, as
/// a database may have been initialised with exactly these bytes.
fn check_file(kind: Kind, body: &FileBody) -> Result<(), PlanError> {
    let name = body
        .labels
        .get(VERSION_OF.name)
        .unwrap_or(&body.name)
        .clone();
    let Some(data) = &body.data else {
        let kind = kind.name();
        return Err(PlanError::StaleFile { kind, name });
    };
    let data = STANDARD.decode(data).unwrap_or_default();

    // The files of a bind mount are stored as secrets too, and may have any content.
    let is_declared_secret = kind == Kind::Secret && !body.labels.contains_key(SOURCE.name);
    if is_declared_secret && is_windows_text(&data) {
        return Err(PlanError::WindowsText(name));
    }

    check_file_spec(kind, body, &data).map_err(|source| PlanError::InvalidFile {
        kind,
        name: body.name.clone(),
        source,
    })
}

/// Reports whether data is text in UTF-16, or a single line, such as a password, with a byte order mark or a carriage
/// return. The parsers of longer texts, such as PEM, accept those two.
fn is_windows_text(data: &[u8]) -> bool {
    let Ok(text) = encoding::decode(data) else {
        return false;
    };

    if let [0xff, 0xfe, ..] | [0xfe, 0xff, ..] = data {
        // A random key may begin with the same bytes, and is then often valid UTF-16.
        return text.is_ascii() || text.ends_with('\n');
    }
    let is_one_line = text.trim_end().lines().count() <= 1;
    let line_end = &data[data.trim_ascii_end().len()..];
    is_one_line && (data.starts_with("\u{feff}".as_bytes()) || line_end.contains(&b'\r'))
}

fn check_file_spec(kind: Kind, body: &FileBody, data: &[u8]) -> Result<(), SpecError> {
    let spec = FileSpec {
        name: body.name.clone(),
        labels: body.labels.clone(),
        driver: body.driver,
        templating: body.templating.clone(),
    };

    if FileSpec::parse(kind, &spec.to_json())?.is_template() {
        templates::check_payload(data)?;
    }
    Ok(())
}

/// Fails if the file defines a service in a way that cannot work, even if it is deployed like that.
fn check_definition(spec: &ServiceSpec) -> Result<(), ServiceError> {
    labels::check_service(spec, None)?;

    for reference in spec.task_template.container_spec.files() {
        if let Some(file) = reference.file.filter(|file| file.uid.is_empty()) {
            return Err(ServiceError::UnknownOwner {
                kind: reference.kind.name(),
                target: file.name.clone(),
            });
        }
    }
    Ok(())
}

fn check_service(spec: &ServiceSpec, stack: &str, cluster: &Cluster) -> Result<(), ServiceError> {
    shoal_protocol::spec::validate(spec)?;

    let running = cluster.spec(&spec.name);
    if let Some(running) = running {
        if !belongs(&running.labels, stack) {
            return Err(ServiceError::NameTaken);
        }
        let [old, new] = [running, spec].map(|spec| spec.mode.kind().name());
        if old != new {
            let name = spec.name.clone();
            return Err(ServiceError::ModeChange { name, old, new });
        }
    }

    if schedule::is_changed(spec, running) {
        Schedule::of(spec)?;
    }
    if rebalance::is_changed(spec, running) {
        rebalance::validate(spec)?;
    }

    check_level(spec, cluster)?;
    check_engine(spec, cluster)
}

/// Fails if a service uses a feature that the cluster's level does not have yet.
fn check_level(spec: &ServiceSpec, cluster: &Cluster) -> Result<(), LevelTooLow> {
    match spec.task_template.container_spec.host_namespace() {
        Some(setting) => cluster.level.require(Level::HOST_NAMESPACES, setting),
        None => Ok(()),
    }
}

/// Fails if a service needs Docker Engine, and none of its eligible nodes has it.
fn check_engine(spec: &ServiceSpec, cluster: &Cluster) -> Result<(), ServiceError> {
    let Some(setting) = spec.task_template.engine_only_setting() else {
        return Ok(());
    };
    if spec.tasks_at_once() == Some(0) {
        return Ok(());
    }

    let eligible = cluster.eligible_nodes(spec);
    if !eligible.is_empty() && !eligible.into_iter().any(Node::has_engine) {
        return Err(ServiceError::NeedsEngine { setting });
    }
    Ok(())
}

#[cfg(test)]
mod tests;
