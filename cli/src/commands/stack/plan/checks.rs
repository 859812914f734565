//! Checks a plan as the daemon will check each of its writes, so that a deployment is not refused half-way.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use shoal_protocol::docker_api::{FileBody, Node};
use shoal_protocol::object::FileSpec;
use shoal_protocol::object::network::Ipam;
use shoal_protocol::spec::mount::MountKind;
use shoal_protocol::spec::schedule::{self, Schedule};
use shoal_protocol::spec::{
    Mount, NodeNetwork, PublishMode, PublishedPort, ServiceSpec, SpecError,
};
use shoal_protocol::spec::{rebalance, templates};
use shoal_protocol::subnet::Subnet;
use shoal_protocol::{Kind, Level, labels};

use super::{Action, Plan, routes, volumes};
use crate::commands::stack::belongs;
use crate::commands::stack::cluster::Cluster;

/// Moves the removal of a pruned service before the step that takes over its port or its data, as after a renaming.
/// The daemon would refuse the port, and two databases on one directory would destroy it.
pub(super) fn remove_replaced_first(plan: &mut Plan, cluster: &Cluster) {
    let claims = |spec: &ServiceSpec| -> BTreeSet<String> {
        let ports = spec
            .endpoint_spec
            .ports
            .iter()
            .filter(|port| port.published_port != 0);
        let has_data = |mount: &&Mount| match mount.kind == MountKind::Bind {
            true => !mount.source.ends_with(".sock"),
            false => mount.is_named_volume(),
        };
        let mounts = spec
            .task_template
            .container_spec
            .mounts
            .iter()
            .filter(|mount| !mount.read_only)
            .filter(has_data);
        let ports = ports.map(|port| format!("port {}", port.published()));
        ports
            .chain(routes::claims(spec))
            .chain(mounts.map(|mount| mount.source.clone()))
            .collect()
    };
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

/// Returns all reasons for which the plan would fail, one on each line.
pub(super) fn check(plan: &Plan, cluster: &Cluster) -> Result<(), String> {
    let mut errors = missing_objects(plan, cluster);
    errors.extend(subnet_conflicts(plan, cluster));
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
        // The daemon decides about a label that an earlier version stored with any value.
        let was_valid = cluster
            .spec(&step.spec.name)
            .is_none_or(|before| before.check_standby().is_ok());
        let error = error.or_else(|| {
            Some(
                step.spec
                    .check_standby()
                    .err()
                    .filter(|_| was_valid)?
                    .to_string(),
            )
        });
        errors.extend(error.map(|error| format!("service {}: {error}", step.spec.name)));
    }
    errors.extend(port_conflicts(plan, cluster));
    errors.extend(volumes::of_other_stacks(plan, cluster));
    errors.extend(routes::check(plan, cluster));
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

fn subnet_conflicts(plan: &Plan, cluster: &Cluster) -> Vec<String> {
    fn subnets<'a>(name: &'a str, ipam: &'a Ipam) -> impl Iterator<Item = (&'a str, Subnet)> {
        ipam.config
            .iter()
            .filter_map(move |block| Some((name, block.subnet.parse().ok()?)))
    }
    let mut taken: Vec<_> = cluster
        .networks
        .values()
        .flat_map(|network| subnets(&network.name, &network.ipam))
        .collect();
    let mut errors = Vec::new();
    for (name, subnet) in plan
        .networks
        .iter()
        .flat_map(|network| subnets(&network.name, &network.ipam))
    {
        if let Some((other, _)) = taken.iter().find(|(_, other)| other.overlaps(subnet)) {
            errors.push(format!(
                "network {name}: {subnet} overlaps with network {other}; choose another subnet, or none"
            ));
        }
        taken.push((name, subnet));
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
    for (setting, needed) in settings {
        if cluster.level.is_some_and(|level| level < needed) {
            return Err(format!(
                "{setting} needs shoal {needed} on all nodes: upgrade them, then run 'shoal upgrade finish'"
            ));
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

/// Follows the owners of published ports through the steps. Only ports in host mode can have several.
fn port_conflicts(plan: &Plan, cluster: &Cluster) -> Vec<String> {
    let mut owners: BTreeMap<PublishedPort, BTreeMap<&str, PublishMode>> = BTreeMap::new();
    for (name, service) in &cluster.services {
        for port in &service.endpoint.ports {
            owners
                .entry(port.published())
                .or_default()
                .insert(name, port.publish_mode);
        }
    }
    let mut errors = Vec::new();
    for step in plan
        .services
        .iter()
        .filter(|step| step.action != Action::Keep)
    {
        let name = &step.spec.name;
        for released in step
            .replaces
            .iter()
            .map(|removal| &removal.name)
            .chain([name])
        {
            for port in cluster
                .services
                .get(released)
                .into_iter()
                .flat_map(|service| &service.endpoint.ports)
            {
                owners
                    .entry(port.published())
                    .or_default()
                    .remove(released.as_str());
            }
        }
        for port in step
            .spec
            .endpoint_spec
            .ports
            .iter()
            .filter(|port| port.published_port != 0)
        {
            let owners = owners.entry(port.published()).or_default();
            let conflicts =
                |mode: PublishMode| [mode, port.publish_mode].contains(&PublishMode::Ingress);
            if let Some((other, _)) = owners
                .iter()
                .find(|(other, mode)| *other != name && conflicts(**mode))
            {
                errors.push(format!(
                    "service {name}: port '{}' is already in use by service '{other}'; publish another one, or first \
                     take it from that service (--prune removes one that has left the file)",
                    port.published_port
                ));
            }
            owners.insert(name, port.publish_mode);
        }
    }
    errors
}
