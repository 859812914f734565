//! Checks a plan for mistakes whose fix depends on the Compose file. The daemon then reviews its writes: see
//! [`super::review`].

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use shoal_protocol::docker_api::{FileBody, Node};
use shoal_protocol::object::FileSpec;
use shoal_protocol::spec::schedule::{self, Schedule};
use shoal_protocol::spec::{NodeNetwork, ServiceSpec, SpecError, rebalance, templates};
use shoal_protocol::{Kind, Level, LevelTooLow, labels};

use super::{Action, Plan, routes};
use crate::commands::stack::belongs;
use crate::commands::stack::cluster::Cluster;

/// The reason why a service cannot be deployed.
#[derive(Debug, thiserror::Error)]
enum ServiceError {
    #[error(transparent)]
    Spec(#[from] SpecError),
    #[error(transparent)]
    Level(#[from] LevelTooLow),
    #[error("a service of this name exists outside of the stack; remove or rename one of them")]
    NameTaken,
    #[error("its mode cannot change from {old} to {new}; first run 'shoal service rm {name}'")]
    ModeChange {
        name: String,
        old: &'static str,
        new: &'static str,
    },
    #[error(
        "{setting} needs Docker Engine, which none of its nodes has; leave it out, or add such a node"
    )]
    NeedsEngine { setting: String },
}

/// Moves the removal of a pruned service before the step that takes over its port or its route, as after a rename.
pub(super) fn remove_replaced_first(plan: &mut Plan, cluster: &Cluster) {
    let mut first_claimant: BTreeMap<String, usize> = BTreeMap::new();
    // In reverse, so that the entry of the earliest step overwrites the others.
    for (index, step) in plan.services.iter().enumerate().rev() {
        let before = cluster
            .spec(&step.spec.name)
            .map(claims)
            .unwrap_or_default();
        for claim in claims(&step.spec).difference(&before) {
            first_claimant.insert(claim.clone(), index);
        }
        for port in routes::ports(&step.spec) {
            first_claimant.insert(format!("port {port}"), index);
        }
    }

    for removal in std::mem::take(&mut plan.pruned) {
        let held = cluster.spec(&removal.name).map(claims).unwrap_or_default();
        let claimants = held.iter().filter_map(|claim| first_claimant.get(claim));
        match claimants.min() {
            Some(index) => plan.services[*index].replaces.push(removal),
            None => plan.pruned.push(removal),
        }
    }
}

/// Returns the ports and routes of a service.
fn claims(spec: &ServiceSpec) -> BTreeSet<String> {
    let ports = spec.endpoint_spec.ports.iter();
    ports
        .filter(|port| port.published_port != 0)
        .map(|port| format!("port {}", port.published()))
        .chain(routes::claims(spec))
        .collect()
}

/// Checks the files and services of a plan. The error has all problems, one per line.
pub(super) fn check(plan: &Plan, cluster: &Cluster) -> Result<(), String> {
    let mut errors = missing_objects(plan, cluster);
    for (kind, body) in &plan.new_files {
        if let Err(error) = check_file(*kind, body) {
            errors.push(format!("{} {}: {error}", kind.name(), body.name));
        }
    }
    for step in &plan.services {
        if step.action != Action::Keep
            && let Err(error) = check_service(&step.spec, &plan.stack, cluster)
        {
            errors.push(format!("service {}: {error}", step.spec.name));
        }
    }

    if errors.is_empty() {
        Ok(())
    } else {
        Err(errors.join("\n"))
    }
}

/// Returns an error for each network, secret or config that a service refers to, but cannot use.
fn missing_objects(plan: &Plan, cluster: &Cluster) -> Vec<String> {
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

    let mut errors = BTreeSet::new();
    for spec in plan.services.iter().map(|step| &step.spec) {
        for name in spec.networks().iter().map(|network| &*network.target) {
            if new.contains(&(Kind::Network, name)) || NodeNetwork::named(name).is_some() {
                continue;
            }
            match cluster.network(name) {
                Some(network) if !network.ingress => continue,
                Some(_) => errors.insert(format!("service {}: no service can join the ingress network", spec.name)),
                None => errors.insert(format!(
                    "network \"{name}\" is declared as external, but could not be found in the cluster; run \
                     'shoal network create -d overlay {name}' to create it"
                )),
            };
        }

        for file in spec.task_template.container_spec.files() {
            if !new.contains(&(file.kind, file.name))
                && cluster.file(file.kind, file.name).is_none()
            {
                let kind = file.kind.name();
                let name = file.name;
                errors.insert(format!(
                    "{kind} not found: {name}; run 'shoal {kind} create {name} FILE' to create it"
                ));
            }
        }
    }
    errors.into_iter().collect()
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
    if let Some(setting) = spec.task_template.container_spec.extended_setting() {
        level.require(Level::EXTENDED_SETTINGS, setting)?;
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
