//! Merges the plan for the cluster's networks with the plan for this node's local networks. Pure.

use std::sync::Arc;

use shoal_control::network::overlay::{Plan, PlannedNetwork};

/// The two plans of a node.
#[derive(Default)]
pub(super) struct PlanParts {
    /// `None` until the node has its full state. The previous daemon's setup stays untouched until then.
    pub(super) cluster: Option<Arc<Plan>>,
    pub(super) local: Plan,
}

impl PlanParts {
    /// Returns the merged plan. The router cannot separate overlapping subnets, so a cluster network shadows a local
    /// one.
    pub(super) fn merged(&self) -> Option<Arc<Plan>> {
        let mut merged = self.cluster.clone()?;
        if self.local.networks.is_empty() {
            return Some(merged);
        }

        let plan = Arc::make_mut(&mut merged);
        for (id, network) in &self.local.networks {
            if self.shadowed_by(network).is_none() {
                plan.networks.insert(*id, network.clone());
            }
        }
        plan.servers.extend(self.local.servers.clone());
        Some(merged)
    }

    /// Returns a warning for the operator if a local network is shadowed.
    pub(super) fn collision(&self) -> Option<String> {
        self.local.networks.values().find_map(|local| {
            let name = &local.name;
            let subnet = local.subnet;
            let other = &self.shadowed_by(local)?.name;
            Some(format!(
                "containers in this node's network {name} ({subnet}) are cut off because it overlaps the cluster's \
                 network {other}; recreate one of them with another --subnet, and restart the containers"
            ))
        })
    }

    fn shadowed_by(&self, local: &PlannedNetwork) -> Option<&PlannedNetwork> {
        self.cluster
            .as_ref()?
            .networks
            .values()
            .find(|network| network.subnet.overlaps(local.subnet))
    }
}

#[cfg(test)]
mod tests {
    use shoal_protocol::ObjectId;
    use shoal_protocol::network::subnet::Subnet;

    use super::*;

    fn plan(networks: &[(u128, &str)]) -> Plan {
        let network = |(id, subnet): &(u128, &str)| {
            let subnet: Subnet = subnet.parse().unwrap();
            (
                ObjectId(*id),
                PlannedNetwork::new(format!("n{id}"), subnet, subnet.host(1)),
            )
        };
        Plan {
            networks: networks.iter().map(network).collect(),
            ..Plan::default()
        }
    }

    #[test]
    fn local_networks_wait_for_the_clusters_plan_and_give_way_to_it() {
        let mut parts = PlanParts {
            cluster: None,
            local: plan(&[(1, "172.18.0.0/24"), (2, "172.18.1.0/24")]),
        };
        assert_eq!(parts.merged(), None);
        parts.cluster = Some(Arc::new(plan(&[(3, "10.0.1.0/24")])));
        assert_eq!(
            (parts.merged().unwrap().networks.len(), parts.collision()),
            (3, None)
        );
        parts.cluster = Some(Arc::new(plan(&[(3, "172.18.1.128/25")])));
        assert_eq!(
            *parts.merged().unwrap(),
            plan(&[(1, "172.18.0.0/24"), (3, "172.18.1.128/25")])
        );
        assert!(
            parts
                .collision()
                .unwrap()
                .contains("n2 (172.18.1.0/24) are cut off")
        );
    }
}
