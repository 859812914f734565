//! Validates and plans a move of volumes to another node, together with the tasks that use them.
//! [`super::move_coordinator`] executes the plan.

use std::collections::{BTreeMap, BTreeSet};

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde::Deserialize;
use shoal_control::data::FIRST_SLOT;
use shoal_control::volumes::promotion;
use shoal_control::{orchestrator, scheduler};
use shoal_protocol::docker_api::{NodeVolume, NodeVolumes};
use shoal_protocol::record::SlotName;
use shoal_protocol::spec::templates::{TaskContext, volume_names};
use shoal_protocol::spec::validate::read_template;
use shoal_protocol::spec::{ModeKind, Reservations};
use shoal_protocol::units::human_size;
use shoal_protocol::value::{Slot, SlotTask};
use shoal_protocol::{NodeId, ServiceId, TaskState, WallTime};

use super::move_coordinator::MovePlan;
use crate::server::query;
use crate::snapshot::{
    NodeState, NodeView, Selector, ServiceView, SnapshotQuery, TaskSelector, TaskView,
};
use crate::{Api, ApiError, Snapshot};

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct MoveRequest {
    /// Name or identifier of the destination.
    to: String,
    /// Name or identifier of the node that has the volume. Needed only if several nodes have one of that name.
    from: String,
    /// True to leave the volumes of a service's tasks where they are, and to start with those of the destination, or
    /// with empty ones.
    leave_data: bool,
}

/// `POST /shoal/volumes/{name}/move`: moves a volume with the tasks that use it and their other volumes. Responds with
/// the progress, a `MoveProgress` on each line. The move continues if the client disconnects.
pub(super) async fn move_volume(
    State(api): State<Api>,
    Path(name): Path<String>,
    body: String,
) -> Result<Response, ApiError> {
    let request: MoveRequest = query::json_body(&body)?;
    let view = MovePlanner::read(&api, &request.to).await?;
    let from = view.source_node(&name, &request.from)?;
    let plan = view.plan(view.with_idle_service_volumes([name].into(), from), from)?;
    api.check_name_conflicts(&view, &plan).await?;
    Ok(api.start_move(plan))
}

/// `POST /shoal/services/{name}/move`: moves the volumes of a service's tasks that the destination lacks, and the tasks
/// with them. Responds with 204 if there are none. Then an update of the service's placement is enough to move its
/// tasks.
pub(super) async fn move_service(
    State(api): State<Api>,
    Path(name): Path<String>,
    body: String,
) -> Result<Response, ApiError> {
    let request: MoveRequest = query::json_body(&body)?;
    let (_, service) = api.service(&name, false).await?;
    let view = MovePlanner::read(&api, &request.to).await?;
    view.check_schedulable(&[&service], Some(service.id))?;
    let found = view.missing_volumes(service.id);
    if request.leave_data && service.spec.standby().is_some() {
        let text = "a service with a standby never starts without its data: use 'shoal volume promote', or remove its label shoal.standby";
        return Err(ApiError::invalid(text));
    }
    if request.leave_data || found.is_empty() {
        let missing = found.into_values().flatten().collect();
        api.use_volumes_of_destination(&view, service.id, missing, request.leave_data)
            .await?;
        return Ok(StatusCode::NO_CONTENT.into_response());
    }
    let Ok([(from, volumes)]) = <[_; 1]>::try_from(Vec::from_iter(found)) else {
        return Err(ApiError::invalid(format!(
            "the volumes of {name} are on several nodes: move them one by one, with 'shoal volume move'"
        )));
    };
    let plan = view.plan(volumes, from)?;
    api.check_name_conflicts(&view, &plan).await?;
    Ok(api.start_move(plan))
}

/// The state of the cluster before a move, from which the move is checked and planned.
struct MovePlanner {
    snapshot: Snapshot,
    to: NodeView,
    /// Names of the volumes of each node that answered, by the node's identifier.
    volumes: BTreeMap<String, BTreeSet<String>>,
    /// Names of the volumes that the first slot of each service keeps for its image.
    image_volumes: BTreeMap<ServiceId, BTreeSet<String>>,
}

impl MovePlanner {
    async fn read(api: &Api, to: &str) -> Result<Self, ApiError> {
        api.require_manager().await?;
        let (_, to) = api.node(to).await?;
        if to.state != NodeState::Ready {
            return Err(ApiError::unavailable(format!(
                "node {} does not answer",
                to.hostname()
            )));
        }
        let tasks = TaskSelector::Filtered {
            services: Vec::new(),
            nodes: Vec::new(),
        };
        let want = SnapshotQuery {
            nodes: Selector::All,
            services: Selector::All,
            tasks,
            ..SnapshotQuery::default()
        };
        let volumes = api
            .volumes_of_nodes(false, false)
            .await?
            .into_iter()
            .filter(|node| node.error.is_empty());
        // A volume with mount options has its files on a server, so there is nothing to move.
        let names = |node: NodeVolumes| {
            let local = node
                .volumes
                .into_iter()
                .filter(|volume| volume.options.is_empty() && volume.copy_age_seconds.is_none());
            (node.id, local.map(|volume| volume.name).collect())
        };
        Ok(Self {
            snapshot: api.backend.snapshot(want).await?,
            to,
            volumes: volumes.map(names).collect(),
            image_volumes: api.backend.image_volumes().await?,
        })
    }

    /// Returns whether a node has a volume. For a node that did not answer, its last status decides.
    fn has_volume(&self, node: &NodeView, volume: &str) -> bool {
        match self.volumes.get(&node.id.to_string()) {
            Some(volumes) => volumes.contains(volume),
            None => node
                .status
                .as_ref()
                .is_some_and(|status| status.volumes.contains_key(volume)),
        }
    }

    /// Returns true if the destination has nothing that could stand in for a volume of `node`.
    fn lacks(&self, node: &NodeView, volume: &str) -> bool {
        let has_identity = |node: &NodeView| {
            node.status
                .as_ref()
                .and_then(|status| status.standby.get(volume)?.identity)
                .is_some()
        };
        let has_standby = self.snapshot.services.iter().any(|service| {
            let mut mounts = service.spec.common_mounts();
            service.spec.standby().is_some() && mounts.any(|mount| mount.source == volume)
        });
        !self.has_volume(&self.to, volume)
            || has_standby && has_identity(node) && !has_identity(&self.to)
    }

    /// Returns the node that has a volume. Fails if there is none, if it is the destination, or if there are several
    /// and `from` names none.
    fn source_node(&self, volume: &str, from: &str) -> Result<NodeId, ApiError> {
        let is_named = |node: &&NodeView| {
            from.is_empty() || node.hostname() == from || node.id.to_string() == from
        };
        let holders: Vec<&NodeView> = self
            .snapshot
            .nodes
            .iter()
            .filter(|node| self.has_volume(node, volume))
            .collect();
        let named: Vec<&NodeView> = holders.iter().copied().filter(is_named).collect();
        match named[..] {
            [node] if node.id == self.to.id => Err(ApiError::invalid(format!(
                "volume {volume} is on node {} already",
                self.to.hostname()
            ))),
            [node] => Ok(node.id),
            [] => Err(ApiError::new(
                StatusCode::NOT_FOUND,
                format!("get {volume}: no such volume"),
            )),
            _ => {
                let names: Vec<&str> = holders.iter().map(|node| node.hostname()).collect();
                let text = format!(
                    "several nodes have a volume {volume}: {}; choose one with --from",
                    names.join(", ")
                );
                Err(ApiError::invalid(text))
            }
        }
    }

    /// Returns the volumes of a service's tasks that the destination lacks, by the node that has them. A task that
    /// waits for its data, as after a drain, has no node: its volumes may be on any. A stopping task without a
    /// successor still identifies their node.
    fn missing_volumes(&self, service: ServiceId) -> BTreeMap<NodeId, BTreeSet<String>> {
        let mut newest: BTreeMap<&SlotName, &TaskView> = BTreeMap::new();
        let is_desired =
            |task: &&TaskView| task.service == service && task.task.desired != TaskState::Remove;
        for task in self.snapshot.tasks.iter().filter(is_desired) {
            let current = newest.entry(&task.slot).or_insert(task);
            if task.task.created > current.task.created {
                *current = task;
            }
        }
        let mut found: BTreeMap<NodeId, BTreeSet<String>> = BTreeMap::new();
        let will_continue = |task: &&TaskView| {
            task.task.desired == TaskState::Shutdown || !task.state().is_terminal()
        };
        for task in newest.into_values().filter(will_continue) {
            let is_home = |node: &&NodeView| {
                node.id != self.to.id && task.task.node.is_none_or(|home| home == node.id)
            };
            for node in self.snapshot.nodes.iter().filter(is_home) {
                let volumes = self.volumes_on(task, node).unwrap_or_default();
                let missing = volumes
                    .into_iter()
                    .filter(|name| self.has_volume(node, name) && self.lacks(node, name));
                found.entry(node.id).or_default().extend(missing);
            }
        }
        found.retain(|_, volumes| !volumes.is_empty());
        found
    }

    /// Returns the tasks that use named volumes and have not ended, with the names of their volumes.
    fn tasks_with_volumes(&self) -> impl Iterator<Item = (&TaskView, BTreeSet<String>)> {
        self.snapshot.tasks.iter().filter_map(|task| {
            let node = self
                .snapshot
                .nodes
                .iter()
                .find(|node| Some(node.id) == task.task.node)?;
            let volumes = self.volumes_on(task, node)?;
            let is_current = task.task.desired <= TaskState::Running && !task.state().is_terminal();
            (is_current && !volumes.is_empty()).then_some((task, volumes))
        })
    }

    /// Returns the names that a task's volumes have on a node, as they may depend on it; `None` if the task cannot be
    /// read.
    fn volumes_on(&self, task: &TaskView, node: &NodeView) -> Option<BTreeSet<String>> {
        let service = self
            .snapshot
            .services
            .iter()
            .find(|service| service.id == task.service)?;
        let template = read_template(task.task.template.json()?).ok()?;
        let context = TaskContext {
            task_id: task.task.id.to_string(),
            task_name: format!("{}.{}.{}", service.spec.name, task.slot, task.task.id),
            ..template_context(service, task.slot, node)
        };
        let mut names = volume_names(&template.container_spec.mounts, &context);
        names.extend(self.image_volumes_of(task.service, task.slot));
        Some(names)
    }

    fn image_volumes_of(&self, service: ServiceId, slot: SlotName) -> BTreeSet<String> {
        match self.image_volumes.get(&service) {
            Some(names) if slot == FIRST_SLOT => names.clone(),
            Some(_) | None => BTreeSet::new(),
        }
    }

    /// Fails unless one more task of each service can be scheduled on the destination. Its current tasks count against
    /// its resources, except those of the service `replaced`.
    fn check_schedulable(
        &self,
        services: &[&ServiceView],
        replaced: Option<ServiceId>,
    ) -> Result<(), ApiError> {
        let mut cluster = self.destination(replaced);
        for service in services {
            let template = service.spec.template();
            let request = scheduler::Request::new(service.id, &template, &service.object.ports);
            if let Some(refusal) = request.refusal(self.to.id, &cluster) {
                let name = &service.spec.name;
                let to = self.to.hostname();
                let reason = scheduler::Refusals::from(refusal);
                return Err(ApiError::invalid(format!(
                    "node {to} does not take the tasks of service {name}: {reason}"
                )));
            }
            scheduler::assign(&request, self.to.id, &mut cluster);
        }
        Ok(())
    }

    /// Returns the destination as the scheduler sees it, without the tasks of one service.
    fn destination(&self, without: Option<ServiceId>) -> scheduler::Cluster {
        let node = scheduler::Node::new(&self.to.spec, self.to.status.as_ref());
        let mut cluster = scheduler::Cluster::new([(self.to.id, node)].into());
        let counts =
            |view: &&TaskView| view.task.node == Some(self.to.id) && Some(view.service) != without;
        let mut slots: BTreeMap<(ServiceId, SlotName), Slot> = BTreeMap::new();
        let mut reports = BTreeMap::new();
        for view in self.snapshot.tasks.iter().filter(counts) {
            slots
                .entry((view.service, view.slot))
                .or_default()
                .tasks
                .push(view.task.clone());
            reports.extend(view.report.iter().map(|report| (view.task.id, report)));
        }
        // A task whose template cannot be read reserves nothing that is known.
        let reservations = |task: &SlotTask| {
            let template = task
                .template
                .json()
                .and_then(|json| read_template(json).ok())
                .unwrap_or_default();
            Reservations::clone(&template.resources.reservations)
        };
        for ((service, _), slot) in &slots {
            orchestrator::occupy(
                &mut cluster,
                *service,
                slot,
                |_, task| reports.get(&task).copied(),
                reservations,
            );
        }
        cluster
    }

    /// Adds the other volumes of services that have no running task now and use one of `volumes`, as far as the
    /// destination lacks them. Their next tasks would wait if only a part of their data was moved.
    fn with_idle_service_volumes(
        &self,
        mut volumes: BTreeSet<String>,
        from: NodeId,
    ) -> BTreeSet<String> {
        let Some(node) = self.snapshot.nodes.iter().find(|node| node.id == from) else {
            return volumes;
        };
        let is_idle = |service: &&ServiceView| {
            let mut tasks = self
                .snapshot
                .tasks
                .iter()
                .filter(|task| task.service == service.id && task.task.node.is_some());
            tasks.all(|task| task.task.desired > TaskState::Running || task.state().is_terminal())
        };
        let names = |service: &ServiceView| {
            let slots = self
                .snapshot
                .tasks
                .iter()
                .filter(|task| task.service == service.id)
                .map(|task| task.slot);
            let mounts = &service.spec.task_template.container_spec.mounts;
            let names = |slot: SlotName| {
                let mut names = volume_names(mounts, &template_context(service, slot, node));
                names.extend(self.image_volumes_of(service.id, slot));
                names
            };
            slots
                .chain([SlotName::Replica(1)])
                .collect::<BTreeSet<_>>()
                .into_iter()
                .map(names)
                .collect::<Vec<_>>()
        };
        let families: Vec<BTreeSet<String>> = self
            .snapshot
            .services
            .iter()
            .filter(is_idle)
            .flat_map(names)
            .collect();
        loop {
            let related = families
                .iter()
                .filter(|family| !family.is_disjoint(&volumes))
                .flatten();
            let moves =
                |name: &&String| self.has_volume(node, name) && !self.has_volume(&self.to, name);
            let more: Vec<String> = related
                .filter(moves)
                .filter(|name| !volumes.contains(*name))
                .cloned()
                .collect();
            if more.is_empty() {
                return volumes;
            }
            volumes.extend(more);
        }
    }

    /// Adds all other volumes of the tasks that use `volumes`, and checks that all of them can be moved with their
    /// tasks.
    fn plan(&self, mut volumes: BTreeSet<String>, from: NodeId) -> Result<MovePlan, ApiError> {
        let mut moved: Vec<&ServiceView> = Vec::new();
        let mut users: Vec<_> = self
            .tasks_with_volumes()
            .filter(|(task, _)| task.task.node == Some(from))
            .collect();
        loop {
            let found = users
                .iter()
                .position(|(_, others)| !others.is_disjoint(&volumes));
            let Some((task, others)) = found.map(|position| users.swap_remove(position)) else {
                break;
            };
            if self.volumes_on(task, &self.to).as_ref() != Some(&others) {
                let to = self.to.hostname();
                let text = format!(
                    "the names of these volumes depend on the node: tasks on node {to} would not find them"
                );
                return Err(ApiError::invalid(text));
            }
            volumes.extend(others);
            let service = self
                .snapshot
                .services
                .iter()
                .find(|service| service.id == task.service);
            moved.extend(service);
            let is_global = |service: &&ServiceView| {
                matches!(
                    service.spec.mode.kind(),
                    ModeKind::Global | ModeKind::GlobalJob
                )
            };
            if let Some(service) = service.filter(is_global) {
                let name = &service.spec.name;
                return Err(ApiError::invalid(format!(
                    "service {name} has a task on each node, which cannot be moved"
                )));
            }
        }
        self.check_schedulable(&moved, None)?;
        Ok(MovePlan {
            volumes,
            from,
            to: self.to.id,
            me: self.snapshot.me,
        })
    }
}

/// Describes a volume of a node so that people can tell it from another one of the same name.
fn describe(node: &NodeVolumes, volume: &NodeVolume) -> String {
    let size = volume
        .size
        .map_or_else(|| "of unknown size".to_owned(), human_size);
    let written = match WallTime::parse(&volume.written_at) {
        Some(time) => format!(
            "last written {} UTC",
            time.to_string()[..19].replace('T', " ")
        ),
        None => "never written".to_owned(),
    };
    let users = if volume.users.is_empty() {
        String::new()
    } else {
        format!(", used by {}", volume.users.join(", "))
    };
    format!("on {} ({size}, {written}{users})", node.hostname)
}

/// Returns the values for the names of a task's volumes on a node, except those that only the task itself has.
fn template_context(service: &ServiceView, slot: SlotName, node: &NodeView) -> TaskContext {
    let status = node.status.clone().unwrap_or_default();
    TaskContext {
        service_id: service.id.to_string(),
        service_name: service.spec.name.clone(),
        service_labels: service.spec.labels.clone(),
        node_id: node.id.to_string(),
        hostname: status.hostname,
        architecture: status.architecture,
        os: status.os,
        slot: slot.to_string(),
        ..TaskContext::default()
    }
}

impl Api {
    /// Lets a service go on with the volumes of the destination. With `leave_data`, those that it lacks are created.
    async fn use_volumes_of_destination(
        &self,
        view: &MovePlanner,
        id: ServiceId,
        mut missing: BTreeSet<String>,
        leave_data: bool,
    ) -> Result<(), ApiError> {
        let node = view.to.id;
        let wanted = promotion::Request::Service {
            id,
            node,
            leave_data,
        };
        let (promotion, changes) = self.backend.plan_promotion(wanted.clone()).await?;
        missing.extend(promotion.volumes);
        for volume in missing.iter().filter(|_| leave_data) {
            self.create_volume_on(view.snapshot.me, node, volume)
                .await?;
        }
        if !changes.is_empty() {
            self.write_promotion(wanted).await?;
        }
        Ok(())
    }

    /// Fails if the destination has volumes of the same names. Only the user knows which copy is needed, so the error
    /// describes both.
    async fn check_name_conflicts(
        &self,
        view: &MovePlanner,
        plan: &MovePlan,
    ) -> Result<(), ApiError> {
        let Some(name) = plan
            .volumes
            .iter()
            .find(|volume| view.has_volume(&view.to, volume))
        else {
            return Ok(());
        };
        let nodes = self.volumes_of_nodes(true, false).await?;
        let describe_on = |node: NodeId| {
            let node = nodes.iter().find(|listed| listed.id == node.to_string())?;
            Some(describe(
                node,
                node.volumes.iter().find(|volume| volume.name == *name)?,
            ))
        };
        let found: Vec<String> = [plan.from, plan.to]
            .into_iter()
            .filter_map(describe_on)
            .collect();
        Err(ApiError::new(
            StatusCode::CONFLICT,
            format!(
                "nothing was moved: there is a volume {name} {}; each may be the only copy of its data, so keep both until you have compared them",
                found.join(" and ")
            ),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_volumes_of_one_name_can_be_told_apart() {
        let node = NodeVolumes {
            hostname: "n1".to_owned(),
            ..NodeVolumes::default()
        };
        let written = "2026-12-22T17:01:02.000000000Z".to_owned();
        let used = NodeVolume {
            size: Some(47_300_000),
            written_at: written,
            users: vec!["db.1".to_owned()],
            ..NodeVolume::default()
        };
        assert_eq!(
            describe(&node, &used),
            "on n1 (47.3MB, last written 2026-12-22 17:01:02 UTC, used by db.1)"
        );
        let empty = NodeVolume {
            size: Some(0),
            ..NodeVolume::default()
        };
        assert_eq!(describe(&node, &empty), "on n1 (0B, never written)");
    }
}
