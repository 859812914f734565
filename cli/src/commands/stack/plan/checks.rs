//! Checks a plan for mistakes whose fix depends on the Compose file. The daemon then reviews its writes: see
//! [`super::review`].

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use shoal_protocol::docker_api::{FileBody, Node};
use shoal_protocol::object::FileSpec;
use shoal_protocol::spec::schedule::{self, Schedule};
use shoal_protocol::spec::{NodeNetwork, ServiceSpec, SpecError, rebalance, templates};
use shoal_protocol::{Kind, Level, LevelTooLow, labels};

use super::error::{PlanError, ServiceError};
use super::{Action, Plan};
use crate::commands::stack::belongs;
use crate::commands::stack::cluster::Cluster;

/// Checks the files and services of a plan. The error has all problems, one per line.
pub(super) fn check(plan: &Plan, cluster: &Cluster) -> Result<(), PlanError> {
    let mut errors = missing_objects(plan, cluster);
    for (kind, body) in &plan.new_files {
        if let Err(error) = check_file(*kind, body) {
            errors.push(PlanError::InvalidFile {
                kind: *kind,
                name: body.name.clone(),
                source: error,
            });
        }
    }
    for step in &plan.services {
        if step.action != Action::Keep
            && let Err(error) = check_service(&step.spec, &plan.stack, cluster)
        {
            errors.push(PlanError::service(&step.spec.name, error));
        }
    }

    PlanError::ensure_none(errors)
}

/// Returns an error for each network, secret or config that a service refers to, but cannot use.
fn missing_objects(plan: &Plan, cluster: &Cluster) -> Vec<PlanError> {
    let networks = plan
        .networks
        .iter()
        .map(|network| (Kind::Network, &*network.name));
    let new: BTreeSet<(Kind, &str)> = plan
        .new_files
        .iter()
        .map(|(kind, body)| (*kind, &*body.name))
        .chain(networks)
        .collect();

    // Several services may refer to the same missing object, which is reported once.
    let mut missing: BTreeSet<(Kind, &str)> = BTreeSet::new();
    let mut errors = Vec::new();
    for spec in plan.services.iter().map(|step| &step.spec) {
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

fn check_file(kind: Kind, body: &FileBody) -> Result<(), SpecError> {
    let FileBody {
        name,
        labels,
        driver,
        templating,
        data,
    } = body.clone();
    let spec = FileSpec {
        name,
        labels,
        driver,
        templating,
    };

    if FileSpec::parse(kind, &spec.to_json())?.is_template() {
        let payload = data.and_then(|data| STANDARD.decode(data).ok());
        templates::check_payload(&payload.unwrap_or_default())?;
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
    let Some(level) = cluster.level else {
        return Ok(());
    };

    for feature in labels::new_features(spec, cluster.spec(&spec.name)) {
        level.require(feature.level, feature.name)?;
    }
    let container = &spec.task_template.container_spec;
    if !container.secret_variables().is_empty() {
        level.require(Level::RELEASES, "a variable from a secret")?;
    }
    if let Some(setting) = container.extended_setting() {
        level.require(Level::EXTENDED_SETTINGS, setting)?;
    }
    if !container.device_requests.is_empty() {
        level.require(Level::CDI_DEVICES, "a GPU or another CDI device")?;
    }

    let needs_own_journald = spec.task_template.logs_to_journal()
        && spec.tasks_at_once() != Some(0)
        && !cluster.nodes.iter().any(Node::has_engine);
    if needs_own_journald {
        level.require(
            Level::JOURNALD,
            "without Docker Engine, the log driver 'journald'",
        )?;
    }
    Ok(())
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
