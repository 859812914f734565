//! Finds a published port that an edit has turned away from the port on which the tasks listen.
//!
//! Responses on published ports are not judged, and a stack may publish a port that nothing uses yet. So only a port that
//! worked before counts.

use shoal_protocol::docker_api::{ServiceState, TaskSummary};
use shoal_protocol::spec::{ServiceSpec, Transport};

use crate::failure::Failure;
use crate::slots::is_running;

/// Returns the failure of an update whose new tasks all listen on the former target of a published port, and not on its new one.
pub(crate) fn check(before: &ServiceSpec, service: &ServiceState) -> Option<Failure> {
    let tasks = service.tasks.iter();
    let tasks = Vec::from_iter(tasks.filter(|task| task.is_up_to_date && is_running(task)));

    for (published, target) in targets(&service.spec) {
        let Some((_, former)) = targets(before).find(|(port, _)| *port == published) else {
            continue;
        };
        let is_missed =
            |task: &&TaskSummary| task.ports.contains(&former) && !task.ports.contains(&target);
        if !tasks.is_empty() && tasks.iter().all(is_missed) {
            return Some(Failure::WrongTarget {
                published,
                target,
                former,
            });
        }
    }
    None
}

/// Returns each TCP port that a spec publishes by its number, with its target.
fn targets(spec: &ServiceSpec) -> impl Iterator<Item = (u16, u16)> {
    let ports = spec.endpoint_spec.ports.iter();
    let chosen = ports.filter(|port| port.protocol == Transport::Tcp && port.published_port != 0);
    chosen.map(|port| (port.published_port, port.target_port))
}
