//! Finds valid services that behave differently on a cluster than on Compose's single host.

use shoal_protocol::spec::ServiceSpec;

use crate::error::Fault;
use crate::model::Service;

mod traefik;

/// Refuses a service that works only if all containers are on one host.
pub(super) fn check(service: &Service, spec: &ServiceSpec) -> Result<(), Fault> {
    traefik::check(service, spec).map_err(|fault| fault.within("labels"))?;
    check_docker_socket(service, spec).map_err(|fault| fault.within("volumes"))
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
