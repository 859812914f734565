//! The filters that decide which nodes may get a task, and that explain why the others may not.

use std::collections::BTreeMap;
use std::fmt;

use shoal_protocol::NodeId;
use shoal_protocol::credentials::token::Role;
use shoal_protocol::docker_api::TaskBlocker;
use shoal_protocol::spec::constraint::ConstraintKey;
use shoal_protocol::spec::{Availability, Constraint, Platform, PortConfig};

use super::{Node, Request};

/// A reason why a node may not get a task. Filters are checked in this order, and a node counts for the first that
/// refuses it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Filter {
    /// The node is not alive, or has not reported its description yet.
    NotReady,
    /// The node is paused or drained.
    NotAvailable,
    /// The node reports that it cannot work.
    Unfit,
    /// The node does not satisfy a constraint of the service.
    Constraints,
    /// The image is built for other platforms.
    Platform,
    /// The task needs a feature that only Docker Engine has.
    Driver,
    /// The node lacks a GPU or another CDI device.
    Devices,
    /// The node has too little unreserved CPU or memory, or too few generic resources.
    Resources,
    /// Another task on the node already has a host-mode port that this task publishes.
    HostPorts,
    /// The node already has the maximum number of the service's tasks.
    MaxReplicas,
}

/// The number of nodes that each filter refused.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Refusals {
    counts: BTreeMap<Filter, usize>,
}

impl Refusals {
    /// Counts one more node that `filter` refused.
    pub fn count(&mut self, filter: Filter) {
        *self.counts.entry(filter).or_default() += 1;
    }

    /// Returns the number of nodes that `filter` refused.
    pub fn refused_by(&self, filter: Filter) -> usize {
        self.counts.get(&filter).copied().unwrap_or(0)
    }
}

impl From<Filter> for Refusals {
    fn from(filter: Filter) -> Self {
        Self {
            counts: BTreeMap::from([(filter, 1)]),
        }
    }
}

impl fmt::Display for Refusals {
    /// Explains the refusals as Docker words them, the most frequent reason first. Source: SwarmKit,
    /// `Pipeline.Explain`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", TaskBlocker::NoSuitableNode)?;

        let mut counts: Vec<(Filter, usize)> = self
            .counts
            .iter()
            .map(|(&filter, &count)| (filter, count))
            .collect();
        counts.sort_by_key(|&(filter, count)| (std::cmp::Reverse(count), filter));

        for (position, (filter, count)) in counts.iter().enumerate() {
            f.write_str(if position == 0 { " (" } else { "; " })?;
            let nodes = if *count == 1 { "node" } else { "nodes" };
            match filter {
                Filter::NotReady => write!(f, "{count} {nodes} not ready")?,
                Filter::NotAvailable => write!(f, "{count} {nodes} not available for new tasks")?,
                Filter::Unfit => write!(f, "{count} {nodes} unfit for tasks")?,
                Filter::Constraints => {
                    write!(f, "scheduling constraints not satisfied on {count} {nodes}")?
                }
                Filter::Platform => write!(f, "unsupported platform on {count} {nodes}")?,
                Filter::Driver => write!(f, "missing plugin on {count} {nodes}")?,
                Filter::Devices => write!(f, "missing GPU or CDI device on {count} {nodes}")?,
                Filter::Resources => write!(f, "insufficient resources on {count} {nodes}")?,
                Filter::HostPorts => write!(f, "host-mode port already in use on {count} {nodes}")?,
                Filter::MaxReplicas => {
                    write!(f, "max replicas per node limit exceed on {count} {nodes}")?
                }
            }
        }

        if self.counts.is_empty() {
            Ok(())
        } else {
            f.write_str(")")
        }
    }
}

impl std::error::Error for Refusals {}

/// Returns why a node that already has `service_tasks` tasks of the service may not get another one.
pub(super) fn refusal(
    request: &Request<'_>,
    id: NodeId,
    node: &Node,
    service_tasks: u64,
) -> Option<Filter> {
    if !node.ready || node.failed {
        return Some(Filter::NotReady);
    }
    if node.availability != Availability::Active {
        return Some(Filter::NotAvailable);
    }
    if node.unfit.is_some_and(|kind| !request.tolerates(kind)) {
        return Some(Filter::Unfit);
    }

    if let Some(filter) = placement_refusal(request, id, node) {
        return Some(filter);
    }
    if request.needs_engine && !node.has_engine {
        return Some(Filter::Driver);
    }
    if !request.finds_devices(node) {
        return Some(Filter::Devices);
    }

    capacity_refusal(request, node, service_tasks)
}

/// Returns why a node does not satisfy the service's constraints or platforms, regardless of its health and load.
pub(super) fn placement_refusal(request: &Request<'_>, id: NodeId, node: &Node) -> Option<Filter> {
    let all_hold = request.constraints.as_ref().is_some_and(|constraints| {
        constraints
            .iter()
            .all(|constraint| matches_constraint(constraint, id, node))
    });
    if !all_hold {
        return Some(Filter::Constraints);
    }

    let fits = request.platforms.is_empty()
        || request
            .platforms
            .iter()
            .any(|platform| matches_platform(platform, node));
    (!fits).then_some(Filter::Platform)
}

fn capacity_refusal(request: &Request<'_>, node: &Node, service_tasks: u64) -> Option<Filter> {
    let wanted = &request.reservations;
    let usage = &node.usage;
    if lacks(wanted.nano_cpus, usage.nano_cpus, node.nano_cpus)
        || lacks(wanted.memory_bytes, usage.memory_bytes, node.memory_bytes)
        || !usage.generic.has_available(&request.generic, &node.generic)
    {
        return Some(Filter::Resources);
    }

    let mut host_ports = request.ports.iter().filter_map(PortConfig::host_port);
    if host_ports.any(|port| usage.host_ports.contains_key(&port)) {
        return Some(Filter::HostPorts);
    }

    if request.max_replicas != 0 && service_tasks >= request.max_replicas {
        return Some(Filter::MaxReplicas);
    }
    None
}

/// Returns whether less than `wanted` is left of a resource, of which `used` out of `all` is reserved.
fn lacks(wanted: u64, used: u64, all: u64) -> bool {
    wanted > 0 && wanted > all.saturating_sub(used)
}

fn matches_constraint(constraint: &Constraint, id: NodeId, node: &Node) -> bool {
    match &constraint.key {
        ConstraintKey::NodeId => constraint.matches(&id.to_string()),
        ConstraintKey::Hostname => constraint.matches(&node.hostname),
        ConstraintKey::Ip => constraint.matches_ip(node.address),
        ConstraintKey::Role => constraint.matches(match node.role {
            Role::Manager => "manager",
            Role::Worker => "worker",
        }),
        ConstraintKey::Os => constraint.matches(&node.os),
        ConstraintKey::Architecture => constraint.matches(&node.architecture),
        ConstraintKey::NodeLabel(name) => {
            constraint.matches(node.labels.get(name).map_or("", String::as_str))
        }
        ConstraintKey::EngineLabel(name) => {
            constraint.matches(node.engine_labels.get(name).map_or("", String::as_str))
        }
    }
}

/// Returns whether a node matches a platform; an empty value on either side matches anything. Source: SwarmKit,
/// `PlatformFilter`.
fn matches_platform(platform: &Platform, node: &Node) -> bool {
    matches_or_empty(&platform.os, &node.os)
        && matches_or_empty(
            normalize_architecture(&platform.architecture),
            normalize_architecture(&node.architecture),
        )
}

fn matches_or_empty(wanted: &str, actual: &str) -> bool {
    wanted.is_empty() || actual.is_empty() || wanted == actual
}

/// Maps the kernel's name of an architecture to the one that image registries use.
fn normalize_architecture(architecture: &str) -> &str {
    match architecture {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}
