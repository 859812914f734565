//! Connects standalone containers to networks and disconnects them, and reports those in overlay networks to the
//! cluster.

use std::collections::BTreeMap;

use async_trait::async_trait;
use futures::stream::{self, BoxStream, StreamExt};
use shoal_control::network::overlay::Attachment;
use shoal_control::network::overlay::standalone::Standalone;
use shoal_protocol::spec::NodeNetwork;
use shoal_protocol::spec::validate::NETWORKS_MAX;
use shoal_protocol::{ObjectId, TaskId};

use super::Container;
use super::endpoints::{cluster_view, endpoints, free_interface, retain, update_routing};
use crate::driver::DriverError;
use crate::driver::container_manager::{Endpoint, LocalEvent, NetworkChange};
use crate::driver::standalone::StandaloneContainers;
use crate::embedded::EmbeddedDriver;
use crate::embedded::bundle::Bundle;
use crate::embedded::container::lifecycle::RunState;
use crate::embedded::error::failed;
use crate::embedded::network::dns;
use crate::embedded::supervisor::network::etc_files;

impl EmbeddedDriver {
    pub(super) async fn change_networks(
        &self,
        container: &Container,
        change: NetworkChange,
    ) -> Result<(), DriverError> {
        let locked = self.lock_and_observe(container).await?;
        let pid = locked
            .processes
            .as_ref()
            .map(|processes| processes.container.pid);

        let bundle = container.bundle();
        if bundle.plan.network != NodeNetwork::Bridge {
            let mode = bundle.plan.network.name();
            return Err(DriverError::Invalid(format!(
                "a container in the network {mode} cannot be in another one"
            )));
        }

        match change {
            NetworkChange::Connect(joined) => self.join(container, *joined, pid).await,
            NetworkChange::Disconnect(network) => self.leave(container, network, pid).await,
            NetworkChange::Bridge(_) if pid.is_some() => {
                let text = format!(
                    "stop the container {} before it joins or leaves the network bridge",
                    bundle.plan.name
                );
                Err(DriverError::Refused(text))
            }
            NetworkChange::Bridge(has_bridge) => {
                container
                    .update_bundle(|bundle, record| {
                        record.settings.has_bridge = has_bridge;
                        update_routing(bundle, record);
                    })
                    .await
            }
        }
    }

    async fn join(
        &self,
        container: &Container,
        (mut attachment, mut endpoint): (Attachment, Endpoint),
        pid: Option<u32>,
    ) -> Result<(), DriverError> {
        let before = container.bundle();
        let network = attachment.network;
        if endpoints(&before).any(|(existing, _)| existing.network == network) {
            let text = format!(
                "endpoint with name {} already exists in network {}",
                before.plan.name, attachment.name
            );
            return Err(DriverError::Refused(text));
        }
        if before.plan.attachments.len() >= NETWORKS_MAX {
            return Err(DriverError::Invalid(format!(
                "a container can be in {NETWORKS_MAX} networks at most"
            )));
        }

        let guard = self.standalone.allocation_lock.lock().await;
        if pid.is_some() {
            attachment = self.assign_address(container, (&attachment, &endpoint))?;
            endpoint.interface = free_interface(&before);
        }
        let event = network_event(&before, (&attachment, &endpoint), "connect");
        container
            .update_bundle(|bundle, record| {
                // An attachment to a local network of the same name is stale: that network was removed.
                retain(bundle, record, |existing, membership| {
                    !membership.is_local || existing.name != attachment.name
                });
                bundle.plan.attachments.push(attachment);
                record.endpoints.push(endpoint);
                update_routing(bundle, record);
            })
            .await?;
        self.standalone.publish();
        drop(guard);

        if let Err(error) = self.apply_networks(container, pid, None).await {
            // Roll back. The first error is the useful one.
            let _ = self.leave(container, network, pid).await;
            return Err(error);
        }
        self.standalone.emit(event);
        Ok(())
    }

    async fn leave(
        &self,
        container: &Container,
        network: ObjectId,
        pid: Option<u32>,
    ) -> Result<(), DriverError> {
        let before = container.bundle();
        let Some(detached) =
            endpoints(&before).find(|(attachment, _)| attachment.network == network)
        else {
            let text = format!(
                "container {} is not connected to the network {network}",
                before.container_id
            );
            return Err(DriverError::Refused(text));
        };

        container
            .update_bundle(|bundle, record| {
                retain(bundle, record, |attachment, _| {
                    attachment.network != network
                })
            })
            .await?;
        let rewired = self
            .apply_networks(container, pid, Some(detached.0.clone()))
            .await;
        self.standalone.publish();
        self.standalone
            .emit(network_event(&before, detached, "disconnect"));

        // A container without networks loses the router's DNS server, so the daemon starts another one.
        if let RunState::Running(state) = container.run_state()?
            && let Err(error) = dns::serve(
                &container.directory,
                &container.bundle(),
                state.supervisor.pid,
            )
            .await
        {
            tracing::warn!(container = before.plan.name, %error, "failed to start the DNS server of a container");
        }
        rewired
    }

    /// Applies the bundle's interfaces, routes and `/etc/hosts` to a running container.
    async fn apply_networks(
        &self,
        container: &Container,
        pid: Option<u32>,
        detached: Option<Attachment>,
    ) -> Result<(), DriverError> {
        let Some(pid) = pid else { return Ok(()) };
        let bundle = container.bundle();
        let attachments = bundle.interfaces();
        let egress = self.network.egress_of(&bundle);

        self.config
            .overlay
            .rewire(bundle.plan.task, pid, attachments, detached, egress)
            .await
            .and_then(|()| etc_files::write(&container.directory.0, &bundle))
            .map_err(failed("failed to change the container's networks"))
    }
}

fn network_event(
    bundle: &Bundle,
    (attachment, endpoint): (&Attachment, &Endpoint),
    action: &'static str,
) -> LocalEvent {
    let driver = if endpoint.is_local {
        "bridge"
    } else {
        "overlay"
    };
    let attributes = [
        ("container", &*bundle.container_id),
        ("name", &attachment.name),
        ("type", driver),
    ];

    LocalEvent {
        kind: "network",
        action,
        id: attachment.network.to_string(),
        attributes: attributes
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .into(),
    }
}

#[async_trait]
impl StandaloneContainers for EmbeddedDriver {
    async fn standalone(&self) -> Result<BTreeMap<TaskId, Standalone>, DriverError> {
        let mut found = BTreeMap::new();
        for container in self.standalone.all() {
            let bundle = container.bundle();
            if let Some(view) = cluster_view(&bundle, container.is_running()) {
                found.insert(bundle.plan.task, view);
            }
        }
        Ok(found)
    }

    fn changes(&self) -> BoxStream<'static, ()> {
        stream::unfold(
            self.standalone.changed.subscribe(),
            |mut changed| async move {
                changed.changed().await.ok()?;
                Some(((), changed))
            },
        )
        .boxed()
    }

    /// Does nothing, because the router sets networks up by itself.
    async fn open_network(&self, attachment: &Attachment) -> Result<String, DriverError> {
        Ok(attachment.name.clone())
    }
}
