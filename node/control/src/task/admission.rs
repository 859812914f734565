//! Admission control: decides whether a node has capacity for one more task.
//!
//! The scheduler has checked this already, but two lease holders may have given away the same resources at the same
//! time, so the node checks again.

use std::borrow::Cow;
use std::time::Duration;

use shoal_protocol::TaskId;
use shoal_protocol::spec::{GenericResources, PortConfig, PublishedPort, Reservations};
use shoal_protocol::value::NodeStatus;

use crate::scheduler::{GenericUsage, conflict, difference};

/// Upper bound on the time for which a task waits for others to stop, or for its service's record. After that it is
/// rejected, so that another node can run it.
pub const ADMISSION_WAIT_MAX: Duration = Duration::from_secs(60);

/// Time after which the reason for a wait is shown to users as the task's error. Most waits are over by then.
pub const QUIET_WAIT_MAX: Duration = Duration::from_secs(3);

/// Returns the time from the start of a wait to its next deadline. `error` is the task's error, which is empty until
/// the first deadline.
pub fn next_deadline(error: &str) -> Duration {
    if error.is_empty() {
        QUIET_WAIT_MAX
    } else {
        ADMISSION_WAIT_MAX
    }
}

/// The resources that a node offers to tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Capacity {
    /// CPU capacity in billionths of a core.
    pub nano_cpus: u64,
    /// Memory capacity in bytes.
    pub memory_bytes: u64,
    /// Generic resources that the node offers.
    pub generic: GenericResources,
}

impl Capacity {
    /// Returns the capacity of a node from its status. It includes the reserved memory, so that a node still admits
    /// the tasks that were placed before its reserve grew.
    pub fn from_status(status: &NodeStatus) -> Self {
        Self {
            nano_cpus: status.nano_cpus,
            memory_bytes: status.memory_bytes,
            generic: status.generic.clone(),
        }
    }
}

/// The resources that one task uses on its node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Claims {
    /// Reserved CPU and memory.
    pub reservations: Reservations,
    /// Host-mode ports (`mode=host`). Ports that the node chooses itself (0) are not included.
    pub host_ports: Vec<PublishedPort>,
    /// Generic resources that the task was given.
    pub generic: GenericResources,
}

impl Claims {
    /// Returns the claims of a task.
    pub fn new(
        reservations: &Reservations,
        ports: &[PortConfig],
        generic: &GenericResources,
    ) -> Self {
        let host_ports = ports.iter().filter_map(PortConfig::host_port).collect();
        Self {
            reservations: reservations.clone(),
            host_ports,
            generic: generic.clone(),
        }
    }

    /// Returns what is claimed here and not in `other`.
    #[must_use]
    pub fn difference(&self, other: &Self) -> Self {
        let own = &self.reservations;
        let others = &other.reservations;
        let host_ports = self
            .host_ports
            .iter()
            .filter(|port| !other.host_ports.contains(port))
            .copied()
            .collect();

        Self {
            reservations: Reservations {
                nano_cpus: own.nano_cpus.saturating_sub(others.nano_cpus),
                memory_bytes: own.memory_bytes.saturating_sub(others.memory_bytes),
                ..Reservations::default()
            },
            host_ports,
            generic: difference(&self.generic, &other.generic),
        }
    }
}

/// An admitted task that has not ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Allocation<'a> {
    /// ID of the task.
    pub task: TaskId,
    /// Resources that the task uses.
    pub claims: Cow<'a, Claims>,
    /// True if the task is about to stop.
    pub leaving: bool,
}

/// The result of an admission check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Admission {
    /// The node has capacity for the task.
    Admit,
    /// The node will have capacity once the tasks that are leaving have stopped. Contains the reason.
    Wait(String),
    /// The node has no capacity for the task. Contains the reason.
    Reject(String),
}

/// Decides whether a task with `claims` fits next to `allocations` on a node with `capacity`.
pub fn admit(
    claims: &Claims,
    allocations: &[Allocation<'_>],
    capacity: &Capacity,
    hostname: &str,
) -> Admission {
    // Waiting helps only if the task fits once the tasks that are leaving have stopped.
    let staying = allocations.iter().filter(|held| !held.leaving);
    if let Err(reason) = fit(claims, staying, capacity, hostname) {
        return Admission::Reject(reason);
    }

    match fit(claims, allocations.iter(), capacity, hostname) {
        Ok(()) => Admission::Admit,
        Err(reason) => Admission::Wait(reason),
    }
}

/// Returns an error with the reason if `claims` do not fit beside the allocations that are `held`.
fn fit<'a>(
    claims: &Claims,
    held: impl Iterator<Item = &'a Allocation<'a>> + Clone,
    capacity: &Capacity,
    hostname: &str,
) -> Result<(), String> {
    let cpu_used = sum(held.clone().map(|held| held.claims.reservations.nano_cpus));
    let memory_used = sum(held
        .clone()
        .map(|held| held.claims.reservations.memory_bytes));
    let Reservations {
        nano_cpus,
        memory_bytes,
        ..
    } = claims.reservations;
    let resources = [
        (
            "CPU",
            "billionths of a core",
            nano_cpus,
            capacity.nano_cpus,
            cpu_used,
        ),
        (
            "memory",
            "bytes",
            memory_bytes,
            capacity.memory_bytes,
            memory_used,
        ),
    ];

    for (resource, unit, wanted, total, used) in resources {
        let free = total.saturating_sub(used);
        if wanted > free {
            return Err(format!(
                "insufficient {resource} on {hostname}: {wanted} {unit} wanted, {free} of {total} not reserved"
            ));
        }
    }

    for port in &claims.host_ports {
        if let Some(held) = held
            .clone()
            .find(|held| held.claims.host_ports.contains(port))
        {
            return Err(format!(
                "host port {port} on {hostname} is in use by task {}",
                held.task
            ));
        }
    }

    let mut taken = GenericUsage::default();
    for allocation in held {
        taken.add(&allocation.claims.generic);
    }
    match conflict(&claims.generic, &taken, &capacity.generic) {
        None => Ok(()),
        Some((kind, None)) => Err(format!(
            "insufficient generic resource {kind} on {hostname}"
        )),
        Some((kind, Some(name))) => Err(format!(
            "generic resource {kind}={name} is not free on {hostname}"
        )),
    }
}

fn sum(values: impl Iterator<Item = u64>) -> u64 {
    values.fold(0, u64::saturating_add)
}

#[cfg(test)]
mod tests {
    use shoal_protocol::spec::{PublishMode, Transport};

    use super::*;

    const GIB: u64 = 1 << 30;

    fn claims(cores: u64, memory_bytes: u64, ports: &[u16]) -> Claims {
        Claims {
            reservations: Reservations {
                nano_cpus: cores * 1_000_000_000,
                memory_bytes,
                ..Reservations::default()
            },
            generic: GenericResources::default(),
            host_ports: ports.iter().copied().map(PublishedPort::tcp).collect(),
        }
    }

    fn given(terms: &[&str]) -> GenericResources {
        GenericResources::parse(terms.iter().copied()).unwrap()
    }

    fn generic(terms: &[&str]) -> Claims {
        Claims {
            generic: given(terms),
            ..Claims::default()
        }
    }

    #[test]
    fn a_task_is_admitted_only_if_it_fits() {
        let offered = given(&["gpu=a", "gpu=b", "ssd=2"]);
        let capacity = Capacity {
            nano_cpus: 4_000_000_000,
            memory_bytes: 4 * GIB,
            generic: offered,
        };
        let holding = |claims: Claims, leaving: bool| (claims, leaving);
        for (name, allocations, asks, want) in [
            ("an empty node", vec![], claims(4, 4 * GIB, &[80]), "admit"),
            (
                "a task that reserves nothing",
                vec![holding(claims(4, 4 * GIB, &[]), false)],
                claims(0, 0, &[]),
                "admit",
            ),
            (
                "memory is gone",
                vec![holding(claims(0, 3 * GIB, &[]), false)],
                claims(0, 2 * GIB, &[]),
                "reject",
            ),
            (
                "CPU is gone",
                vec![holding(claims(3, 0, &[]), false)],
                claims(2, 0, &[]),
                "reject",
            ),
            (
                "memory is leaving",
                vec![holding(claims(0, 3 * GIB, &[]), true)],
                claims(0, 2 * GIB, &[]),
                "wait",
            ),
            (
                "the port is taken",
                vec![holding(claims(0, 0, &[80]), false)],
                claims(0, 0, &[80]),
                "reject",
            ),
            (
                "another port",
                vec![holding(claims(0, 0, &[80]), false)],
                claims(0, 0, &[81]),
                "admit",
            ),
            (
                "the port is leaving",
                vec![holding(claims(0, 0, &[80]), true)],
                claims(0, 0, &[80]),
                "wait",
            ),
            (
                "more than the node has",
                vec![],
                claims(5, 0, &[]),
                "reject",
            ),
            (
                "a generic resource",
                vec![holding(generic(&["gpu=a", "ssd=1"]), false)],
                generic(&["gpu=b", "ssd=1"]),
                "admit",
            ),
            (
                "one that another holder gave away too",
                vec![holding(generic(&["gpu=a"]), false)],
                generic(&["gpu=a"]),
                "reject",
            ),
            (
                "one that is leaving",
                vec![holding(generic(&["gpu=a"]), true)],
                generic(&["gpu=a"]),
                "wait",
            ),
            (
                "one that is not offered any more",
                vec![],
                generic(&["gpu=c"]),
                "reject",
            ),
            (
                "more of them than there are",
                vec![holding(generic(&["ssd=1"]), false)],
                generic(&["ssd=2"]),
                "reject",
            ),
            (
                "what overflows is too much",
                vec![
                    holding(claims(0, u64::MAX, &[]), false),
                    holding(claims(0, u64::MAX, &[]), false),
                ],
                claims(0, 1, &[]),
                "reject",
            ),
        ] {
            let allocations: Vec<Allocation<'_>> = allocations
                .iter()
                .map(|(claims, leaving)| Allocation {
                    task: TaskId(1),
                    claims: Cow::Borrowed(claims),
                    leaving: *leaving,
                })
                .collect();
            let got = match admit(&asks, &allocations, &capacity, "n1") {
                Admission::Admit => "admit",
                Admission::Wait(_) => "wait",
                Admission::Reject(_) => "reject",
            };
            assert_eq!(got, want, "{name}");
        }
    }

    #[test]
    fn only_fixed_ports_of_the_host_are_claimed() {
        let port = |published_port, publish_mode| PortConfig {
            published_port,
            publish_mode,
            ..PortConfig::default()
        };
        let udp = PortConfig {
            protocol: Transport::Udp,
            ..port(80, PublishMode::Host)
        };
        let ports = [
            port(80, PublishMode::Host),
            udp,
            port(81, PublishMode::Ingress),
            port(0, PublishMode::Host),
        ];
        let got = Claims::new(
            &Reservations::default(),
            &ports,
            &GenericResources::default(),
        )
        .host_ports;
        assert_eq!(got, [PublishedPort::tcp(80), PublishedPort::udp(80)]);
    }
}
