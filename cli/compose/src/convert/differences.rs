//! Finds valid services that behave differently on a cluster than on Compose's single host.

use std::collections::BTreeSet;

use shoal_protocol::spec::{PortSettings, PublishMode, ServiceSpec};

use super::Context;
use crate::error::Fault;
use crate::model::Service;

mod traefik;

/// The ports of SMTP, POP3, IMAP and DNS, whose servers control access by client address.
const MAIL_AND_DNS_PORTS: [u16; 9] = [25, 53, 110, 143, 465, 587, 853, 993, 995];

/// Refuses a service that works only if all containers are on one host, and warns about hidden client addresses.
pub(super) fn warn(
    context: &Context<'_>,
    key: &str,
    service: &Service,
    spec: &ServiceSpec,
) -> Result<(), Fault> {
    traefik::check(service, spec).map_err(|fault| fault.within("labels"))?;
    check_docker_socket(service, spec).map_err(|fault| fault.within("volumes"))?;

    if let Some(warning) = hidden_clients(spec) {
        context.warn(key, &warning);
    }
    Ok(())
}

/// Fails if a service mounts Docker's socket, and does not say on which nodes it runs. What the socket shows depends on
/// the node.
fn check_docker_socket(service: &Service, spec: &ServiceSpec) -> Result<(), Fault> {
    let mut mounts = service.volumes.iter();
    let Some(index) = mounts.position(|mount| mount.source.ends_with("/docker.sock")) else {
        return Ok(());
    };
    if runs_on_every_node(spec) || service.deploy().placement.is_some() {
        return Ok(());
    }

    let reason = "Docker's socket shows only the containers of the task's own node; add 'deploy: {mode: global}' to run \
                  on every node, or 'deploy: {placement: {constraints: [node.role==manager]}}' if one node's \
                  containers or the cluster's services are enough";
    Err(Fault::new(reason).at(index))
}

fn runs_on_every_node(spec: &ServiceSpec) -> bool {
    spec.mode.global.is_some() || spec.mode.global_job.is_some()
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
