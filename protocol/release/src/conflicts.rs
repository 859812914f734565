//! Finds the handovers of a plan: the data, ports and routes that pass from one of its services to another.
//!
//! The steps are not reordered. Their order comes from their dependencies, and no order would let two services swap.

use std::collections::{BTreeMap, BTreeSet};

use shoal_protocol::ServiceId;
use shoal_protocol::http::{HTTP_PORT, HTTPS_PORT, labels};
use shoal_protocol::spec::data::{DataMount, replaced};
use shoal_protocol::spec::image_volumes::Owner;
use shoal_protocol::spec::{PublishedPort, ServiceSpec};

use crate::plan::{Change, Removal, Step};

/// A constraint that no node satisfies. It stops a service that has no number of replicas.
const NOWHERE: &str = "node.id==none";

/// The services before a plan.
#[derive(Debug, Default)]
pub struct Deployed<'a> {
    /// The identifier and the spec of each, by its name.
    pub services: BTreeMap<&'a str, (&'a str, &'a ServiceSpec)>,
}

/// The data that a step starts writing to.
#[derive(Debug)]
pub struct Claim {
    spec: ServiceSpec,
    /// The mounts that it did not have before.
    pub mounts: Vec<DataMount>,
    /// True if the service has had no task so far.
    is_starting: bool,
}

/// Returns a spec without tasks.
pub fn stopped(spec: &ServiceSpec) -> ServiceSpec {
    let mut spec = spec.clone();
    match &mut spec.mode.replicated {
        Some(mode) => mode.replicas = Some(0),
        None => spec.task_template.placement.constraints = vec![NOWHERE.to_owned()],
    }
    spec
}

/// Returns true if a spec has no tasks.
pub fn is_stopped(spec: &ServiceSpec) -> bool {
    spec.tasks_at_once() == Some(0) || spec.task_template.placement.constraints == [NOWHERE]
}

/// Returns true if two services write to the same data.
pub fn overlap(one: &ServiceSpec, other: &ServiceSpec) -> bool {
    one.data_mounts().any(|mount| other.writes_to(&mount))
}

/// Returns the names of a service's routes, whether it has tasks or not.
pub fn route_names(spec: &ServiceSpec) -> BTreeSet<String> {
    let routes = labels::parse(&spec.labels).unwrap_or_default();
    let names = routes.into_iter().map(|route| route.host + &route.path);
    names.collect()
}

/// Returns the published ports and the routes of a service.
fn addresses(spec: &ServiceSpec) -> BTreeSet<String> {
    let ports = spec.endpoint_spec.ports.iter();
    ports
        .filter(|port| port.published_port != 0)
        .map(|port| format!("port {}", port.published()))
        .chain(route_names(spec).iter().map(|name| format!("route {name}")))
        .collect()
}

impl Deployed<'_> {
    /// Fills in the handovers of the `steps`. A pruned service that has to go before a step moves from `pruned` to it.
    pub fn find_handovers(&self, steps: &mut [Step], pruned: &mut Vec<Removal>) {
        for step in steps.iter_mut() {
            self.replace_owners_of_addresses(step, pruned);
        }

        for position in 0..steps.len() {
            if !steps[position].change.has_new_spec() {
                continue;
            }

            let claim = self.claim(&steps[position].spec);
            let replaced = pruned.extract_if(.., |removal| {
                let former = self.spec(&removal.name);
                former.is_some_and(|former| self.takes_from(&claim, former))
            });
            steps[position].handover.replaces.extend(replaced);
            self.follow_writers(steps, position, &claim);
        }

        self.move_routes(steps);
    }

    /// Returns the data that a service starts writing to when it gets this spec.
    pub fn claim(&self, spec: &ServiceSpec) -> Claim {
        let running = self.spec(&spec.name).filter(|running| !is_stopped(running));
        Claim {
            spec: spec.clone(),
            mounts: if is_stopped(spec) {
                Vec::new()
            } else {
                spec.new_data(running)
            },
            is_starting: running.is_none() && !is_stopped(spec),
        }
    }

    /// Returns true if a service starts with the anonymous and image volumes of `other`, as after a rename.
    pub fn inherits(&self, claim: &Claim, other: &ServiceSpec) -> bool {
        claim.is_starting && self.owner(&claim.spec) == self.owner(other)
    }

    /// Labels the service of a step, so that it never writes while `former` does.
    pub fn exclude(&self, step: &mut Step, former: &ServiceSpec) {
        let mut names = replaced(&step.spec.labels);
        if names.insert(former.name.clone()) {
            step.spec.set_replaced(names);
            // The service's previous spec lacks the new label.
            give_up_previous_spec(step);
        }
    }

    fn spec(&self, name: &str) -> Option<&ServiceSpec> {
        self.services.get(name).map(|(_, spec)| *spec)
    }

    /// A service that does not exist yet has no identifier.
    fn owner(&self, spec: &ServiceSpec) -> Owner {
        let running = self.services.get(spec.name.as_str());
        let id = running.and_then(|(id, _)| id.parse().ok());
        Owner::of(id.unwrap_or(ServiceId(0)), &spec.name, &spec.labels)
    }

    fn takes_from(&self, claim: &Claim, other: &ServiceSpec) -> bool {
        claim.mounts.iter().any(|mount| other.writes_to(mount)) || self.inherits(claim, other)
    }

    /// Lets a step replace the pruned services whose ports or routes it takes, as after a rename.
    fn replace_owners_of_addresses(&self, step: &mut Step, pruned: &mut Vec<Removal>) {
        let before = self.spec(&step.spec.name).map(addresses);
        let mut taken = &addresses(&step.spec) - &before.unwrap_or_default();
        // No service may publish these ports while another has routes.
        if !route_names(&step.spec).is_empty() {
            let ports = [HTTP_PORT, HTTPS_PORT].map(PublishedPort::tcp);
            taken.extend(ports.map(|port| format!("port {port}")));
        }

        let replaced = pruned.extract_if(.., |removal| {
            let former = self.spec(&removal.name);
            former.is_some_and(|former| !addresses(former).is_disjoint(&taken))
        });
        step.handover.replaces.extend(replaced);
    }

    /// Handles the data that passes to the step at `position` from the service of another step.
    fn follow_writers(&self, steps: &mut [Step], position: usize, claim: &Claim) {
        for other in (0..steps.len()).filter(|other| *other != position) {
            let next = &steps[other].spec;
            let Some(former) = self.spec(&next.name) else {
                continue;
            };
            let is_shared = !is_stopped(next) && overlap(&claim.spec, next);
            if is_shared || !self.takes_from(claim, former) || claim.spec.may_share_with(former) {
                continue;
            }

            // The old task of an earlier step may still run, but will exit. That of a later step has to be stopped.
            self.exclude(&mut steps[position], former);
            if other > position {
                stop_first(steps, position, former);
            }
        }
    }

    /// Lets each step take the routes that the service of a later step gives up.
    fn move_routes(&self, steps: &mut [Step]) {
        for position in 0..steps.len() {
            let (earlier, rest) = steps.split_at_mut(position);
            let giver = &mut rest[0];
            let Some(former) = self.spec(&giver.spec.name) else {
                continue;
            };

            let released = &route_names(former) - &route_names(&giver.spec);
            for taker in earlier {
                if !route_names(&taker.spec).is_disjoint(&released) {
                    taker.handover.takes_routes_of.push(former.name.clone());
                    give_up_previous_spec(giver);
                }
            }
        }
    }
}

/// Plans to stop a deployed service before the step at `position`, unless it has no tasks by then.
pub fn stop_first(steps: &mut [Step], position: usize, former: &ServiceSpec) {
    let name = &former.name;
    let mut stopped = steps[..=position]
        .iter()
        .flat_map(|step| step.handover.stopped());
    if stopped.any(|other| other == name) || is_stopped(former) {
        return;
    }
    drop(stopped);

    steps[position].handover.stops.push(name.clone());
    if let Some(own) = steps.iter_mut().find(|step| step.spec.name == *name) {
        give_up_previous_spec(own);
    }
}

/// Turns a rollback into an update, as the service's previous spec is not the one to write, or is replaced earlier.
fn give_up_previous_spec(step: &mut Step) {
    if step.change == Change::Rollback {
        step.change = Change::Update;
    }
}
