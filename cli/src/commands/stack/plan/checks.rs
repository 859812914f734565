//! Checks a plan for the mistakes whose remedy depends on the Compose file. The daemon then reviews its writes: see
//! [`super::review`].

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use shoal_protocol::docker_api::{FileBody, Node};
use shoal_protocol::object::FileSpec;
use shoal_protocol::spec::schedule::{self, Schedule};
use shoal_protocol::spec::{NodeNetwork, ServiceSpec, SpecError, rebalance, templates};
use shoal_protocol::{Kind, Level, labels};

use super::{Action, Plan, routes};
use crate::commands::stack::belongs;
use crate::commands::stack::cluster::Cluster;

/// Moves the removal of a pruned service before the step that takes over its port or its route, as after a renaming.
pub(super) fn remove_replaced_first(plan: &mut Plan, cluster: &Cluster) {
    let mut first_claimant: BTreeMap<String, usize> = BTreeMap::new();
    for (index, step) in plan.services.iter().enumerate().rev() {
        let before = cluster
            .spec(&step.spec.name)
            .map(claims)
            .unwrap_or_default();
        first_claimant.extend(
            claims(&step.spec)
                .difference(&before)
                .map(|claim| (claim.clone(), index)),
        );
        first_claimant
            .extend(routes::ports(&step.spec).map(|port| (format!("port {port}"), index)));
    }
    for removal in std::mem::take(&mut plan.pruned) {
        let held = cluster.spec(&removal.name).map(claims).unwrap_or_default();
        match held
            .iter()
            .filter_map(|claim| first_claimant.get(claim))
            .min()
        {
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

/// Returns all reasons for which the plan would fail, one on each line.
pub(super) fn check(plan: &Plan, cluster: &Cluster) -> Result<(), String> {
    let mut errors = missing_objects(plan, cluster);
    for (kind, body) in &plan.new_files {
        errors.extend(
            check_file(*kind, body)
                .err()
                .map(|error| format!("{} {}: {error}", kind.name(), body.name)),
        );
    }
    for step in plan
        .services
        .iter()
        .filter(|step| step.action != Action::Keep)
    {
        let error = check_service(&step.spec, &plan.stack, cluster).err();
        errors.extend(error.map(|error| format!("service {}: {error}", step.spec.name)));
    }
    if errors.is_empty() {
        Ok(())
    } else {
        Err(errors.join("\n"))
    }
}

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
                    "network \"{name}\" is declared as external, but could not be found in the cluster: create it \
                     first, with shoal network create -d overlay {name}"
                )),
            };
        }
        for file in spec.task_template.container_spec.files() {
            if !new.contains(&(file.kind, file.name))
                && cluster.file(file.kind, file.name).is_none()
            {
                let kind = file.kind.name();
                let name = file.name;
                errors
                    .insert(format!("{kind} not found: {name}; create it first, with shoal {kind} create {name} FILE"));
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
    if FileSpec::parse(
        kind,
        &FileSpec {
            name,
            labels,
            driver,
            templating,
        }
        .to_json(),
    )?
    .is_template()
    {
        templates::check_payload(
            &data
                .and_then(|data| STANDARD.decode(data).ok())
                .unwrap_or_default(),
        )?;
    }
    Ok(())
}

fn check_service(spec: &ServiceSpec, stack: &str, cluster: &Cluster) -> Result<(), String> {
    shoal_protocol::spec::validate(spec).map_err(|error| error.to_string())?;
    if let Some(running) = cluster.spec(&spec.name) {
        if !belongs(&running.labels, stack) {
            return Err(
                "a service of this name exists outside of the stack; remove or rename one of them"
                    .to_owned(),
            );
        }
        let [old, new] = [running, spec].map(|spec| spec.mode.kind().name());
        if old != new {
            let name = &spec.name;
            return Err(format!(
                "its mode cannot change from {old} to {new}; first run 'shoal service rm {name}'"
            ));
        }
    }
    let features = labels::new_features(spec, cluster.spec(&spec.name));
    let features = features.iter().map(|feature| (feature.name, feature.level));
    let extended = spec
        .task_template
        .container_spec
        .extended_setting()
        .map(|name| (name, Level::EXTENDED_SETTINGS));
    let needs_own_journald = spec.task_template.logs_to_journal()
        && spec.tasks_at_once() != Some(0)
        && !cluster.nodes.iter().any(Node::has_engine);
    let journald = needs_own_journald.then_some((
        "without Docker Engine, the log driver 'journald'",
        Level::JOURNALD,
    ));
    let settings = features.chain(extended).chain(journald);
    if schedule::is_changed(spec, cluster.spec(&spec.name)) {
        Schedule::of(spec).map_err(|error| error.to_string())?;
    }
    if rebalance::is_changed(spec, cluster.spec(&spec.name)) {
        rebalance::validate(spec).map_err(|error| error.to_string())?;
    }
    if let Some(level) = cluster.level {
        for (setting, needed) in settings {
            level
                .require(needed, setting)
                .map_err(|error| error.to_string())?;
        }
    }
    if let Some(setting) = spec
        .task_template
        .engine_only_setting()
        .filter(|_| spec.tasks_at_once() != Some(0))
    {
        let eligible = cluster.eligible_nodes(spec);
        if !eligible.is_empty() && !eligible.into_iter().any(Node::has_engine) {
            return Err(format!(
                "{setting} needs Docker Engine, which none of its nodes has; leave it out, or add such a node"
            ));
        }
    }
    Ok(())
}
