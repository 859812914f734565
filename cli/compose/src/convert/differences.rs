//! Warns about valid services that behave differently on a cluster than on Compose's single host.

use std::collections::BTreeSet;

use shoal_protocol::spec::{PortSettings, PublishMode, ServiceSpec};

use super::Context;
use crate::budget::VALUE_BYTES;
use crate::error::Fault;
use crate::model::Service;

mod traefik;

/// The ports of SMTP, POP3, IMAP and DNS, whose servers control access by client address.
const MAIL_AND_DNS_PORTS: [u16; 9] = [25, 53, 110, 143, 465, 587, 853, 993, 995];

pub(super) fn warn(
    context: &Context<'_>,
    key: &str,
    service: &Service,
    spec: &ServiceSpec,
) -> Result<(), Fault> {
    let mut warnings = Vec::new();
    warnings.extend(traefik::warning(service, spec));
    warnings.extend(docker_socket(service));
    warnings.extend(hidden_clients(spec));
    for attachment in service.networks.values() {
        if let Some(address) = &attachment.ipv4_address {
            warnings.push(fixed_address(context, key, address)?);
        }
    }

    for warning in warnings {
        context.warn(key, &warning);
    }
    Ok(())
}

/// Warns about a mounted Docker socket. A service that is global or has a placement was written for a cluster, and
/// gets no warning.
fn docker_socket(service: &Service) -> Option<String> {
    let mut mounts = service.volumes.iter();
    let socket = mounts.find(|mount| mount.source.ends_with("/docker.sock"))?;

    let deploy = service.deploy();
    let is_global = deploy
        .mode
        .as_deref()
        .is_some_and(|mode| mode.starts_with("global"));
    if is_global || deploy.placement.is_some() {
        return None;
    }

    Some(format!(
        "{} shows only the containers of the task's own node; run the service on every node, with 'deploy: {{mode: \
         global}}', or let it read the cluster's services, with the constraint node.role==manager",
        socket.source
    ))
}

/// Warns about mail and DNS ports on which the ingress hides the addresses of clients.
fn hidden_clients(spec: &ServiceSpec) -> Option<String> {
    let settings = PortSettings::from_labels(&spec.labels);
    let mut affected = Vec::new();
    for port in &spec.endpoint_spec.ports {
        let settings = settings.get(&port.published()).copied().unwrap_or_default();
        let is_local = settings
            .address
            .is_some_and(|address| address.is_loopback());
        if MAIL_AND_DNS_PORTS.contains(&port.published_port)
            && port.publish_mode == PublishMode::Ingress
            && settings.proxy.is_none()
            && !is_local
        {
            affected.push(port);
        }
    }

    let first = affected.first()?;
    let numbers: BTreeSet<u16> = affected.iter().map(|port| port.published_port).collect();
    let numbers = Vec::from_iter(numbers.iter().map(u16::to_string)).join(", ");
    Some(format!(
        "on port {numbers} every client seems to have a private address of the cluster, so rules that trust or block \
         addresses fail; publish it like {{target: {}, published: {}, protocol: {}, mode: host}}, and constrain the \
         service to the node that clients call",
        first.target_port,
        first.published_port,
        first.protocol.name()
    ))
}

/// Returns the warning for `ipv4_address`, with a remedy for each place in the files that uses the address.
fn fixed_address(context: &Context<'_>, key: &str, address: &str) -> Result<String, Fault> {
    let mut remedies = Vec::new();
    for (user, service) in &context.project.services {
        if settings_have_address(context, service, address)? {
            remedies.push(format!("replace it with {key} in the settings of {user}"));
        }
        if service
            .extra_hosts
            .iter()
            .any(|host| has_address(host, address))
        {
            remedies.push(format!(
                "make its name in the extra_hosts of {user} an alias of {key}"
            ));
        }
        if service.dns.iter().any(|server| server == address) {
            remedies.push(format!(
                "publish port 53 of {key}, and give {user} a node's address as its dns"
            ));
        }
    }

    if remedies.is_empty() {
        remedies.push(format!("replace it with {key} in any mounted file"));
    }
    Ok(format!(
        "ignoring ipv4_address: the cluster assigns addresses, so {address} does not route to this service; {}; \
         then remove the key",
        remedies.join("; ")
    ))
}

/// Reports whether the environment, command or entrypoint of a service contains an address. Charges for the search.
fn settings_have_address(
    context: &Context<'_>,
    service: &Service,
    address: &str,
) -> Result<bool, Fault> {
    let variables = service.environment.values().flatten();
    let words = service.command.iter().chain(&service.entrypoint).flatten();

    let mut is_found = false;
    context.reader.budget.charge(1)?;
    for text in variables.chain(words) {
        context.reader.budget.charge(1 + text.len() / VALUE_BYTES)?;
        is_found |= has_address(text, address);
    }
    Ok(is_found)
}

fn has_address(text: &str, address: &str) -> bool {
    text.split(|char: char| !char.is_ascii_digit() && char != '.')
        .any(|word| word == address)
}
