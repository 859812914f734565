//! Connects standalone containers to networks and disconnects them, and tells the cluster of those in its networks.

use std::collections::BTreeMap;

use async_trait::async_trait;
use futures::stream::{self, BoxStream, StreamExt};
use shoal_control::overlay::Attachment;
use shoal_control::overlay::standalone::Standalone;
use shoal_protocol::spec::NodeNetwork;
use shoal_protocol::spec::validate::NETWORKS_MAX;
use shoal_protocol::{ObjectId, TaskId};

use super::Own;
use super::endpoints::{arrange, endpoints, free_interface, in_cluster, retain};
use crate::driver::DriverError;
use crate::driver::keeper::{Endpoint, LocalEvent, Move, Standing};
use crate::driver::standalone::StandaloneContainers;
use crate::embedded::EmbeddedDriver;
use crate::embedded::bundle::Bundle;
use crate::embedded::container::lifecycle::Life;
use crate::embedded::error::failed;
use crate::embedded::network::dns;
use crate::embedded::supervisor::network::etc_files;

impl EmbeddedDriver {
    pub(super) async fn change_networks(&self, own: &Own, change: Move) -> Result<(), DriverError> {
        let _turn = own.turn().await?;
        let pid = match self.settle(own).await? {
            Life::Running(state) => Some(state.container.pid),
            Life::Created | Life::Ended(_) => None,
        };
        let bundle = own.bundle();
        if bundle.plan.network != NodeNetwork::Bridge {
            let mode = bundle.plan.network.name();
            return Err(DriverError::Invalid(format!("a container in the network {mode} cannot be in another one")));
        }
        match change {
            Move::Join(joined) => self.join(own, *joined, pid).await,
            Move::Leave(network) => self.leave(own, network, pid).await,
            Move::Bridge(_) if pid.is_some() => {
                let text =
                    format!("stop the container {} before it joins or leaves the network bridge", bundle.plan.name);
                Err(DriverError::Refused(text))
            }
            Move::Bridge(has_bridge) => {
                let change = |bundle: &mut Bundle, standing: &mut Standing| {
                    standing.settings.has_bridge = has_bridge;
                    arrange(bundle, standing);
                };
                own.change(change).await.map(drop)
            }
        }
    }

    async fn join(
        &self,
        own: &Own,
        (mut place, mut endpoint): (Attachment, Endpoint),
        pid: Option<u32>,
    ) -> Result<(), DriverError> {
        let before = own.bundle();
        let network = place.network;
        if endpoints(&before).any(|(known, _)| known.network == network) {
            let text = format!("endpoint with name {} already exists in network {}", before.plan.name, place.name);
            return Err(DriverError::Refused(text));
        }
        if before.plan.attachments.len() >= NETWORKS_MAX {
            return Err(DriverError::Invalid(format!("a container can be in {NETWORKS_MAX} networks at most")));
        }
        let choosing = self.kept.choosing.lock().await;
        if pid.is_some() {
            (place, endpoint.interface) = (self.place(own, (&place, &endpoint))?, free_interface(&before));
        }
        let event = network_event(&before, (&place, &endpoint), "connect");
        let add = |bundle: &mut Bundle, standing: &mut Standing| {
            // The network of this name that it was in has been removed.
            retain(bundle, standing, |known, membership| !membership.is_local || known.name != place.name);
            bundle.plan.attachments.push(place);
            standing.endpoints.push(endpoint);
            arrange(bundle, standing);
        };
        own.change(add).await?;
        self.kept.publish();
        drop(choosing);
        if let Err(error) = self.rewire_running(own, pid, None).await {
            // The first error says more than a second one would.
            let _ = self.leave(own, network, pid).await;
            return Err(error);
        }
        self.kept.emit(event);
        Ok(())
    }

    async fn leave(&self, own: &Own, network: ObjectId, pid: Option<u32>) -> Result<(), DriverError> {
        let before = own.bundle();
        let Some(left) = endpoints(&before).find(|(place, _)| place.network == network) else {
            let text = format!("container {} is not connected to the network {network}", before.container_id);
            return Err(DriverError::Refused(text));
        };
        own.change(|bundle, standing| retain(bundle, standing, |place, _| place.network != network)).await?;
        let rewired = self.rewire_running(own, pid, Some(left.0.clone())).await;
        self.kept.publish();
        self.kept.emit(network_event(&before, left, "disconnect"));
        // The router's DNS server leaves a container with its last network.
        if let Life::Running(state) = own.life()?
            && let Err(error) = dns::answer(&own.directory, &own.bundle(), state.supervisor.pid).await
        {
            tracing::warn!(container = before.plan.name, %error, "failed to start the DNS server of a container");
        }
        rewired
    }

    /// Gives a running container the interfaces, routes and names that its bundle says.
    async fn rewire_running(&self, own: &Own, pid: Option<u32>, left: Option<Attachment>) -> Result<(), DriverError> {
        let (Some(pid), bundle) = (pid, own.bundle()) else { return Ok(()) };
        let places = bundle.interfaces();
        let way = self.network.way_of(&bundle);
        let rewired = self.config.overlay.rewire(bundle.plan.task, pid, places, left, way).await;
        rewired
            .and_then(|()| etc_files::write(&own.directory.0, &bundle))
            .map_err(failed("failed to change the container's networks"))
    }
}

fn network_event(bundle: &Bundle, (place, endpoint): (&Attachment, &Endpoint), action: &'static str) -> LocalEvent {
    let driver = if endpoint.is_local { "bridge" } else { "overlay" };
    let attributes = [("container", &*bundle.container_id), ("name", &place.name), ("type", driver)];
    let attributes = attributes.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    LocalEvent { kind: "network", action, id: place.network.to_string(), attributes }
}

#[async_trait]
impl StandaloneContainers for EmbeddedDriver {
    async fn standalone(&self) -> Result<BTreeMap<TaskId, Standalone>, DriverError> {
        let found = self.kept.all().into_iter().filter_map(|own| {
            let bundle = own.bundle();
            Some((bundle.plan.task, in_cluster(&bundle, own.is_running())?))
        });
        Ok(found.collect())
    }

    fn changes(&self) -> BoxStream<'static, ()> {
        let next = async |mut changed: tokio::sync::watch::Receiver<()>| Some((changed.changed().await.ok()?, changed));
        stream::unfold(self.kept.changed.subscribe(), next).boxed()
    }

    /// The router has all that a network needs.
    async fn open_network(&self, place: &Attachment) -> Result<String, DriverError> {
        Ok(place.name.clone())
    }
}
