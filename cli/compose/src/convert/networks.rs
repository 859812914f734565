//! The networks of a stack, and the attachments and aliases of its services.

use std::collections::{BTreeMap, BTreeSet};

use shoal_protocol::object::network::{Ipam, IpamConfig, NetworkRequest, NetworkSpec};
use shoal_protocol::spec::{NetworkAttachment, NodeNetwork};

use super::{Context, same_name, undefined};
use crate::budget::VALUE_BYTES;
use crate::error::Fault;
use crate::legacy::{Effect, Legacy};
use crate::model::{Network, Service, Services};
use crate::reader::Reader;

/// The names that `links` give a service, by the keys of the service and the network.
pub(super) type LinkAliases<'a> = BTreeMap<(&'a str, &'a str), BTreeSet<&'a str>>;

const DEFAULT: &str = "default";
/// Bridge options that restrict a network, each with its default and the equivalent for an overlay network.
const BRIDGE_RESTRICTIONS: [(&str, &str, &str); 3] = [
    (
        "com.docker.network.bridge.host_binding_ipv4",
        "0.0.0.0",
        "write the address before each published port",
    ),
    (
        "com.docker.network.bridge.enable_icc",
        "true",
        "give each service a network of its own",
    ),
    (
        "com.docker.network.bridge.enable_ip_masquerade",
        "true",
        "use 'internal: true'",
    ),
];

/// Returns the networks to create, and the names of the external ones. Unused networks are omitted.
pub(super) fn convert(context: &Context<'_>) -> Result<(Vec<NetworkRequest>, Vec<String>), Fault> {
    let mut requests = Vec::new();
    let mut external = Vec::new();
    let mut created = BTreeMap::new();
    let implicit = Network::default();

    for key in used_by(&context.project.services) {
        let network = context.project.networks.get(key).unwrap_or(&implicit);
        let name = context.network_name(key);
        if network.external || NodeNetwork::named(&name).is_some() {
            external.push(name);
            continue;
        }

        if network.name.is_none() {
            context.warn_if_shortened(key, &name);
        }
        match created.insert(name.clone(), (key, network)) {
            None => {
                let request = request(context, key, network)
                    .map_err(|fault| fault.within(key).within("networks"))?;
                requests.push(request);
            }
            Some((_, other)) if network.name.is_some() && network.name == other.name => {}
            Some((other, _)) => return Err(same_name(other, &name).within(key).within("networks")),
        }
    }
    Ok((requests, external))
}

/// Returns the keys of the networks that these services are attached to.
pub(super) fn used_by(services: &Services) -> BTreeSet<&str> {
    services.values().flat_map(attached).collect()
}

/// Returns `host` or `none` if `network_mode` takes a service out of the stack's networks.
pub(super) fn node_network(service: &Service) -> Option<&str> {
    let mode = service.network_mode.as_str();
    (["host", "none"].contains(&mode) && service.networks.is_empty()).then_some(mode)
}

/// Returns the names that `links` give a service, by the keys of the service and the network.
///
/// In Compose only the linking container resolves such a name. Here the whole network does, so it must be unique.
pub(super) fn link_aliases<'a>(
    reader: &Reader<'_>,
    services: &'a Services,
) -> Result<LinkAliases<'a>, Fault> {
    let mut aliases = LinkAliases::new();
    let mut owners = BTreeMap::new();
    for (key, service) in services {
        let key = key.as_str();
        owners.extend(attached(service).map(|network| ((network, key), key)));
    }

    for (key, service) in services {
        for link in &service.links {
            let (target, alias) = link.split_once(':').unwrap_or((link, link));
            if !services.contains_key(target) {
                let reason = format!(
                    "{target} is not an active service of this stack; turn on its profile, or remove the link"
                );
                return Err(Fault::new(reason).within("links").in_service(key));
            }

            for network in attached(service) {
                reader.budget.charge(VALUE_BYTES)?;
                let shares_network = owners.get(&(network, target)) == Some(&target);
                if !shares_network {
                    continue;
                }

                let owner = *owners.entry((network, alias)).or_insert(target);
                if owner != target {
                    let reason = format!(
                        "the name {alias} already resolves to {owner} in this network; choose another one"
                    );
                    return Err(Fault::new(reason).within("links").in_service(key));
                }
                aliases.entry((target, network)).or_default().insert(alias);
            }
        }
    }
    Ok(aliases)
}

/// Returns the networks of a service's spec.
pub(super) fn attachments(
    context: &Context<'_>,
    key: &str,
    service: &Service,
    legacy: &mut Legacy,
) -> Result<Vec<NetworkAttachment>, Fault> {
    if let Some(network) = node_network(service) {
        legacy.ignored.push(("network_mode", Effect::NodeNetwork));
        return Ok(vec![NetworkAttachment {
            target: network.to_owned(),
            ..NetworkAttachment::default()
        }]);
    }
    check_network_mode(service).map_err(|fault| fault.within("network_mode"))?;

    let mut attachments = Vec::new();
    for network in attached(service) {
        if network != DEFAULT && !context.project.networks.contains_key(network) {
            return Err(undefined("network", network).within("networks"));
        }

        let settings = service.networks.get(network).cloned().unwrap_or_default();
        let target = context.network_name(network);
        context.reader.budget.charge(target.len())?;

        let mut aliases = settings.aliases;
        if NodeNetwork::named(&target).is_none() {
            aliases.push(key.to_owned());
            for (source, alias) in extra_aliases(context, key, service, network, &aliases) {
                context.reader.budget.charge(alias.len())?;
                aliases.push(alias.clone());
                legacy.ignored.push((source, Effect::Alias(alias)));
            }
        }

        attachments.push(NetworkAttachment {
            target,
            aliases,
            driver_opts: settings.driver_opts,
        });
    }

    attachments.sort_by(|one, other| one.target.cmp(&other.target));
    Ok(attachments)
}

/// Returns the aliases that `container_name` and `links` give a service in a network, each paired with that key.
/// A name that already resolves is omitted, since any change to the aliases replaces the tasks.
fn extra_aliases(
    context: &Context<'_>,
    key: &str,
    service: &Service,
    network: &str,
    aliases: &[String],
) -> Vec<(&'static str, String)> {
    let name = context.service_name(key);
    let known = aliases.iter().chain([&name, &service.hostname]);
    let mut resolving: BTreeSet<&str> = known.map(String::as_str).collect();

    let mut extra = Vec::new();
    if let Some(alias) = &service.container_name
        && resolving.insert(alias)
    {
        extra.push(("container_name", alias.clone()));
    }
    if let Some(links) = context.link_aliases.get(&(key, network)) {
        for &alias in links {
            if resolving.insert(alias) {
                extra.push(("links", alias.to_owned()));
            }
        }
    }
    extra
}

/// Returns the keys of the networks that a service is attached to.
fn attached(service: &Service) -> impl Iterator<Item = &str> {
    let has_default = service.networks.is_empty() && node_network(service).is_none();
    let named = service.networks.keys().map(String::as_str);
    named.chain(has_default.then_some(DEFAULT))
}

fn check_network_mode(service: &Service) -> Result<(), Fault> {
    match service.network_mode.as_str() {
        // The stack's default network takes the place of the engine's.
        "" | "bridge" | DEFAULT => Ok(()),
        // The other container is often a VPN, which this one's traffic would bypass if the key were ignored.
        mode if mode.contains(':') => Err(Fault::new(
            "a task cannot share the network of another container, and without it this one would connect directly; \
             run both processes in one container, or run these two with 'docker compose' on a machine with Docker \
             Engine",
        )),
        "host" | "none" => Err(Fault::new(
            "this key and networks exclude each other; remove one of the two",
        )),
        mode => Err(Fault::new(format!(
            "expected host, none or bridge; to join the network {mode}, list it under networks"
        ))),
    }
}

/// Returns the request that creates a network, validated as the daemon validates it.
fn request(context: &Context<'_>, key: &str, network: &Network) -> Result<NetworkRequest, Fault> {
    context.check_support(key, &network.unsupported)?;
    check_driver(network)?;

    // Docker Engine ignores IPv6 subnets in a network without IPv6.
    let pools = network
        .ipam
        .config
        .iter()
        .filter(|pool| network.enable_ipv6 || !pool.subnet.contains(':'))
        .map(|pool| IpamConfig {
            subnet: pool.subnet.clone(),
            ip_range: pool.ip_range.clone(),
            gateway: pool.gateway.clone(),
            ..IpamConfig::default()
        });
    let request = NetworkRequest {
        name: context.network_name(key),
        driver: "overlay".to_owned(),
        labels: context.labels(&network.labels),
        options: network.driver_opts.clone(),
        internal: network.internal,
        attachable: network.attachable,
        enable_ipv4: network.enable_ipv4,
        enable_ipv6: network.enable_ipv6,
        ipam: Ipam {
            driver: network.ipam.driver.clone(),
            options: None,
            config: pools.collect(),
        },
        ..NetworkRequest::default()
    };

    match NetworkSpec::parse(&request.to_json()) {
        Ok(_) => Ok(request),
        Err(error) => Err(Fault::new(error.to_string())),
    }
}

/// Fails if an overlay network cannot replace the network's driver, or would lose one of its restrictions.
fn check_driver(network: &Network) -> Result<(), Fault> {
    let driver = network.driver.as_str();
    if driver == "overlay" {
        return Ok(());
    }
    if !["", "bridge"].contains(&driver) {
        let reason = format!(
            "a network across nodes cannot have the driver {driver}; remove the key, or use network_mode: host"
        );
        return Err(Fault::new(reason).within("driver"));
    }

    for (option, default, remedy) in BRIDGE_RESTRICTIONS {
        let value = network.driver_opts.get(option);
        if value.is_some_and(|value| value != default && value != "1") {
            return Err(
                Fault::new(format!("{option} is not supported; {remedy}")).within("driver_opts")
            );
        }
    }
    Ok(())
}
