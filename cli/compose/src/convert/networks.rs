//! The networks of a stack, and the attachments and aliases of its services.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value as Json, json};
use shoal_protocol::object::network::{NetworkRequest, NetworkSpec};
use shoal_protocol::spec::NodeNetwork;

use super::{Context, same_name, unsupported};
use crate::budget::VALUE_BYTES;
use crate::error::Fault;
use crate::legacy::{Effect, Legacy};
use crate::reader::Reader;
use crate::schema::NETWORK;
use crate::tree::{entries, items, strings, text, texts};

const DEFAULT: &str = "default";
/// Options of a bridge that restrict it, each with its default and with what restricts an overlay network instead.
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

/// Returns the networks to create, and the names of the external ones. Those that no service uses are left out.
pub(super) fn convert(context: &Context<'_>) -> Result<(Vec<NetworkRequest>, Vec<String>), Fault> {
    let mut requests = Vec::new();
    let mut external = Vec::new();
    let mut keys = BTreeMap::new();
    for key in used_by(&context.tree["services"]) {
        let in_network = |fault: Fault| fault.within(key).within("networks");
        let network = &context.tree["networks"][key];
        let name = context.name("networks", key);
        if network["external"] == true || NodeNetwork::named(&name).is_some() {
            external.push(name);
            continue;
        }
        match keys.insert(name.clone(), key) {
            None => requests.push(request(context, key, network).map_err(in_network)?),
            Some(other)
                if !network["name"].is_null()
                    && network["name"] == context.tree["networks"][other]["name"] => {}
            Some(other) => return Err(in_network(same_name(other, &name))),
        }
    }
    Ok((requests, external))
}

/// Returns the keys of the networks that these services are attached to.
pub(super) fn used_by(services: &Json) -> BTreeSet<&str> {
    entries(services)
        .flat_map(|(_, service)| attached(service))
        .collect()
}

/// Returns `host` or `none` if `network_mode` takes a service out of the stack's networks.
pub(super) fn node_network(service: &Json) -> Option<&str> {
    service["network_mode"]
        .as_str()
        .filter(|mode| ["host", "none"].contains(mode) && service["networks"].is_null())
}

/// Returns the names that `links` give a service, by the keys of the service and the network.
///
/// With Compose only the linking container knows such a name. Here the whole network does, so it must be unique.
pub(super) fn link_aliases<'a>(
    reader: &Reader<'_>,
    tree: &'a Json,
) -> Result<BTreeMap<(&'a str, &'a str), BTreeSet<&'a str>>, Fault> {
    let services = &tree["services"];
    let mut aliases: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    let mut owners = BTreeMap::new();
    for (key, service) in entries(services) {
        owners.extend(attached(service).map(|network| ((network, key), key)));
    }
    for (key, service) in entries(services) {
        for link in texts(&service["links"]) {
            let (target, alias) = link.split_once(':').unwrap_or((link, link));
            if services.get(target).is_none() {
                reader
                    .warn(format!("{key} links to {target}, which is no service of this stack; remove it from links"));
            }
            for network in attached(service) {
                reader.budget.charge(VALUE_BYTES)?;
                if owners.get(&(network, target)) != Some(&target) {
                    continue;
                }
                let owner = *owners.entry((network, alias)).or_insert(target);
                if owner != target {
                    let reason = format!(
                        "the name {alias} already leads to {owner} in this network; choose another one"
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
    service: &Json,
    legacy: &mut Legacy,
) -> Result<Vec<Json>, Fault> {
    if let Some(network) = node_network(service) {
        legacy.ignored.push(("network_mode", Effect::NodeNetwork));
        return Ok(vec![json!({"Target": network})]);
    }
    check_network_mode(context, key, service).map_err(|fault| fault.within("network_mode"))?;
    let mut attachments = Vec::new();
    for network in attached(service) {
        if network != DEFAULT {
            context
                .definition("networks", network)
                .map_err(|fault| fault.within("networks"))?;
        }
        let settings = &service["networks"][network];
        let target = context.name("networks", network);
        let mut aliases: Vec<&str> = texts(&settings["aliases"]).collect();
        if NodeNetwork::named(&target).is_none() {
            aliases.push(key);
            // A name that resolves already is not added, since any change of the aliases replaces the tasks.
            let name = context.name("services", key);
            let mut resolving: BTreeSet<&str> = aliases
                .iter()
                .copied()
                .chain([&name, text(&service["hostname"])])
                .collect();
            let links = context
                .link_aliases
                .get(&(key, network))
                .into_iter()
                .flatten()
                .map(|alias| ("links", *alias));
            let container_name = service["container_name"]
                .as_str()
                .map(|name| ("container_name", name));
            for (source, alias) in container_name
                .into_iter()
                .chain(links)
                .filter(|(_, alias)| resolving.insert(alias))
            {
                context.reader.budget.charge(alias.len())?;
                aliases.push(alias);
                legacy
                    .ignored
                    .push((source, Effect::Alias(alias.to_owned())));
            }
        }
        attachments
            .push(json!({"Target": target, "Aliases": aliases, "DriverOpts": strings(&settings["driver_opts"])}));
    }
    attachments.sort_by(|one, other| text(&one["Target"]).cmp(text(&other["Target"])));
    Ok(attachments)
}

fn attached(service: &Json) -> impl Iterator<Item = &str> {
    let has_default = service["networks"].is_null() && node_network(service).is_none();
    entries(&service["networks"])
        .map(|(key, _)| key)
        .chain(has_default.then_some(DEFAULT))
}

fn check_network_mode(context: &Context<'_>, key: &str, service: &Json) -> Result<(), Fault> {
    match text(&service["network_mode"]) {
        // The stack's default network takes the place of the engine's.
        "" | "bridge" | DEFAULT => Ok(()),
        // Compose refuses the two keys together, so the file was written for Swarm.
        _ if !service["networks"].is_null() => {
            context.warn(
                key,
                "ignoring network_mode, as the service has networks; remove one of the two",
            );
            Ok(())
        }
        mode if mode.contains(':') => Err(Fault::new(
            "a task cannot share the network of another container; remove the key and call the other service by its \
             name, or run both programs in one container",
        )),
        mode => Err(Fault::new(format!(
            "expected host, none or bridge; to join the network {mode}, list it under networks"
        ))),
    }
}

/// Returns the request that creates a network, checked as the daemon checks it.
fn request(context: &Context<'_>, key: &str, network: &Json) -> Result<NetworkRequest, Fault> {
    unsupported::check(context, key, network, NETWORK)?;
    let driver = text(&network["driver"]);
    if !["", "bridge", "overlay"].contains(&driver) {
        let reason = format!(
            "a network across nodes cannot have the driver {driver}; remove the key, or use network_mode: host"
        );
        return Err(Fault::new(reason).within("driver"));
    }
    for (option, default, remedy) in BRIDGE_RESTRICTIONS
        .into_iter()
        .filter(|_| driver != "overlay")
    {
        if network["driver_opts"]
            .get(option)
            .is_some_and(|value| value != default && value != "1")
        {
            return Err(
                Fault::new(format!("{option} is not supported; {remedy}")).within("driver_opts")
            );
        }
    }
    // Docker Engine ignores IPv6 subnets in a network without IPv6.
    let pools: Vec<Json> = items(&network["ipam"]["config"])
        .filter(|pool| network["enable_ipv6"] == true || !text(&pool["subnet"]).contains(':'))
        .map(|pool| json!({"Subnet": pool["subnet"], "IPRange": pool["ip_range"], "Gateway": pool["gateway"]}))
        .collect();
    let request = json!({"Name": context.name("networks", key), "Driver": "overlay",
        "Labels": context.labels(&network["labels"]), "Options": strings(&network["driver_opts"]),
        "Internal": network["internal"], "Attachable": network["attachable"], "EnableIPv4": network["enable_ipv4"],
        "EnableIPv6": network["enable_ipv6"], "IPAM": {"Driver": network["ipam"]["driver"], "Config": pools}});
    let request = request.to_string();
    NetworkSpec::parse(&request)
        .and_then(|_| NetworkRequest::read(&request))
        .map_err(|error| Fault::new(error.to_string()))
}
