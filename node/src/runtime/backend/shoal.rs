//! The backend of shoal's own routes.

use shoal_control::state::stacks;
use shoal_protocol::stack::StoredStack;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use async_trait::async_trait;
use shoal_api::{ApiError, ShoalBackend, SystemBackend};
use shoal_control::core::preview;
use shoal_control::core::volumes::with_facts;
use shoal_control::scheduling::forecast::Scene;
use shoal_control::scheduling::releases;
use shoal_control::storage::data;
use shoal_control::storage::images::spares::{Keepers, Spare, stand_in};
use shoal_control::storage::volumes::{PlannedPromotion, health, promotion};
use shoal_identity::Backup;
use shoal_protocol::docker_api::{
    KnownVolume, PeerLink, RebalanceStatus, ServiceStates, StackReleases, TaskReachability,
};
use shoal_protocol::http::{CheckRequest, CheckResult, HttpRoute, NodeRequests, RenewRequest};
use shoal_protocol::object::Sealed;
use shoal_protocol::spec::{Availability, ContainerSpec, ServiceSpec};
use shoal_protocol::{NodeId, ServiceId};
use shoal_volumes::moves::Moves;
use shoal_volumes::standby::Standby;
use zeroize::Zeroizing;

use super::{NodeBackend, no_volumes};
use crate::runtime::command::Command;
use crate::runtime::member::Member;

#[async_trait]
impl ShoalBackend for NodeBackend {
    async fn check_route_secrets(&self, routes: &[HttpRoute]) -> Result<(), ApiError> {
        Ok(crate::runtime::https::check_secrets(&self.event_loop, routes).await?)
    }

    async fn private_root(&self) -> Result<Option<String>, ApiError> {
        self.read_control(|control, _| {
            control
                .store()
                .private_root()
                .map(|root| root.chain.clone())
        })
        .await
    }

    async fn route_requests(
        &self,
        host: &str,
        after: Option<u64>,
    ) -> Result<NodeRequests, ApiError> {
        let ingress = self
            .event_loop
            .read_member(|member| Ok(member.ingress.clone()));
        let requests = ingress.await?.route_requests(host, after).await;
        requests.map_err(ApiError::unavailable)
    }

    async fn lacks_quorum(&self) -> bool {
        let has_quorum = self.read_control(|control, now| control.has_quorum(now.time));
        matches!(has_quorum.await, Ok(false))
    }

    async fn refresh_http_metrics(&self) {
        let ingress = self
            .event_loop
            .read_member(|member| Ok(member.ingress.clone()));
        if let Ok(ingress) = ingress.await {
            ingress.refresh_http_metrics().await;
        }
    }

    async fn check_route(&self, request: &CheckRequest) -> Result<Option<CheckResult>, ApiError> {
        let ingress = self
            .event_loop
            .read_member(|member| Ok(member.ingress.clone()));
        Ok(ingress.await?.check_route(request).await)
    }

    async fn renew_certificates(&self, request: RenewRequest) -> Result<(), ApiError> {
        Ok(crate::runtime::https::renew(&self.event_loop, &request).await?)
    }

    async fn recover(&self) -> Result<Vec<String>, ApiError> {
        self.change(|reply| Command::Recover { reply }).await
    }

    async fn rebalance_status(&self, service: ServiceId) -> Result<RebalanceStatus, ApiError> {
        self.read_control(move |control, _| control.rebalance_status(service))
            .await
    }

    async fn service_states(
        &self,
        stack: Option<String>,
        service: Option<ServiceId>,
    ) -> Result<ServiceStates, ApiError> {
        self.read_control(move |control, now| {
            let is_selected = |id, spec: &ServiceSpec| {
                service == Some(id) || stack.is_some() && spec.stack() == stack.as_deref()
            };
            control.service_states(is_selected, now.time)
        })
        .await
    }

    async fn stack(&self, name: String) -> Result<StoredStack, ApiError> {
        self.read_control(move |control, _| stacks::read(control.store(), &name))
            .await
    }

    async fn stack_releases(&self, stack: String) -> Result<StackReleases, ApiError> {
        self.read_control(move |control, now| {
            releases::of_stack(control.store(), &stack, control.has_quorum(now.time))
        })
        .await
    }

    async fn backup(&self) -> Result<Backup, ApiError> {
        Ok(self.event_loop.read_member(Member::backup).await?)
    }

    async fn restore(
        &self,
        backup: Backup,
        availability: Availability,
        force: bool,
    ) -> Result<(), ApiError> {
        let backup = Box::new(backup);
        self.change(|reply| Command::Restore {
            backup,
            availability,
            force,
            reply,
        })
        .await
    }

    async fn plan_promotion(
        &self,
        request: promotion::Request,
    ) -> Result<PlannedPromotion, ApiError> {
        let planned = self.read_control(move |control, now| {
            with_facts(control.store(), control.nodes(), now.time, |facts| {
                promotion::by_request(facts, &request, now.wall)
            })
        });
        Ok(planned.await??)
    }

    async fn neighbours(&self) -> Result<Vec<NodeId>, ApiError> {
        self.read_control(|control, _| {
            let topology = control.nodes().topology();
            topology
                .members()
                .filter(|node| topology.are_linked(control.me(), *node))
                .collect()
        })
        .await
    }

    async fn scene(&self) -> Result<Scene, ApiError> {
        let read = self.event_loop.read_member(|member| {
            Ok(Scene {
                indirect: member.indirect_links(),
                ..member.control().scene(crate::runtime::clock::now())
            })
        });
        Ok(read.await?)
    }

    fn shares_images(&self) -> bool {
        self.own.shares_images
    }

    async fn may_fetch_image(&self, node: NodeId, digest: String) -> Result<bool, ApiError> {
        self.read_control(move |control, _| {
            Keepers::new(control.store(), |node| control.nodes().health(node))
                .may_fetch(node, &digest)
        })
        .await
    }

    async fn image_keepers(&self, service: ServiceId) -> Result<BTreeSet<NodeId>, ApiError> {
        self.read_control(move |control, _| {
            Keepers::new(control.store(), |node| control.nodes().health(node)).of(service)
        })
        .await
    }

    async fn spares_kept_by(
        &self,
        node: NodeId,
        service: ServiceId,
    ) -> Result<Vec<ContainerSpec>, ApiError> {
        self.read_control(move |control, _| {
            Keepers::new(control.store(), |node| control.nodes().health(node))
                .kept_by(node, service)
        })
        .await
    }

    async fn keep_image(&self, service: ServiceId, spec: &ServiceSpec) -> Result<(), ApiError> {
        let agent = self
            .event_loop
            .read_member(|member| Ok(member.agent.clone()))
            .await?;
        let spare = Spare {
            task: stand_in(service),
            container: spec.task_template.container_spec.clone(),
        };
        agent
            .keep_image(&spare)
            .await
            .map_err(|error| ApiError::unavailable(error.to_string()))
    }

    async fn unseal_credentials(
        &self,
        service: ServiceId,
        sealed: Sealed,
    ) -> Result<Zeroizing<Vec<u8>>, ApiError> {
        let decrypted = self
            .event_loop
            .read_member(move |member| Ok(member.decrypt_credentials(service, &sealed)))
            .await?;
        decrypted.map_err(|error| ApiError::unavailable(error.to_string()))
    }

    async fn cluster_secret(&self) -> Result<Option<Zeroizing<String>>, ApiError> {
        Ok(self.event_loop.read_member(Member::cluster_secret).await?)
    }

    async fn data_warnings(
        &self,
        id: ServiceId,
        spec: ServiceSpec,
    ) -> Result<Vec<String>, ApiError> {
        self.read_control(move |control, _| preview::data_warnings(control.store(), (id, &spec)))
            .await
    }

    async fn image_volumes(&self) -> Result<BTreeMap<ServiceId, BTreeSet<String>>, ApiError> {
        self.read_control(|control, _| data::all_image_volumes(control.store()))
            .await
    }

    async fn known_volumes(&self) -> Result<Vec<KnownVolume>, ApiError> {
        self.read_control(|control, now| {
            with_facts(
                control.store(),
                control.nodes(),
                now.time,
                health::known_volumes,
            )
        })
        .await
    }

    async fn protected_volumes(&self, names: Vec<String>) -> Result<BTreeSet<String>, ApiError> {
        self.read_control(move |control, _| {
            let usage = data::usage::Usage::new(control.store());
            names
                .into_iter()
                .filter(|name| usage.is_protected(control.me(), name))
                .collect()
        })
        .await
    }

    async fn standby(&self) -> Result<Arc<Standby>, ApiError> {
        self.shells().await?.standby.ok_or_else(no_volumes)
    }

    async fn send_test_alert(&self) -> Result<(), ApiError> {
        crate::runtime::alert_endpoint::send_test(&self.event_loop, &self.node_status().hostname)
            .await
    }

    async fn volume_moves(&self) -> Result<Arc<Moves>, ApiError> {
        self.shells().await?.moves.ok_or_else(no_volumes)
    }

    async fn links(&self) -> Result<Vec<PeerLink>, ApiError> {
        let overlay = self.shells().await?.overlay;
        let links = self
            .event_loop
            .read_member(|member| Ok(member.links.table.own()))
            .await?;

        Ok(links
            .into_iter()
            .map(|link| PeerLink {
                overlay: overlay.packet_path(link.id),
                ..link
            })
            .collect())
    }

    async fn check_networks(
        &self,
        service: Option<String>,
    ) -> Result<Vec<TaskReachability>, ApiError> {
        let shells = self.shells().await?;
        let reachability = shells.overlay.check_reachability(service).await;
        reachability.map_err(|error| {
            ApiError::unavailable(format!(
                "failed to check which tasks are reachable: {error}"
            ))
        })
    }
}
