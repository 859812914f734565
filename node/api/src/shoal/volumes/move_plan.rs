//! Validates and plans a move of volumes to another node, together with the tasks that use them.
//! [`super::move_coordinator`] executes the plan.

use std::collections::{BTreeMap, BTreeSet};

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde::Deserialize;
use shoal_control::scheduler;
use shoal_control::scheduling::orchestrator;
use shoal_control::storage::data::FIRST_SLOT;
use shoal_control::storage::volumes::promotion;
use shoal_protocol::docker_api::{NodeVolume, NodeVolumes};
use shoal_protocol::record::SlotName;
use shoal_protocol::spec::templates::{TaskContext, volume_names};
use shoal_protocol::spec::validate::read_template;
use shoal_protocol::spec::{ModeKind, Reservations};
use shoal_protocol::text::units::human_size;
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
    let planner = MovePlanner::read(&api, &request.to).await?;

    let from = planner.source_node(&name, &request.from)?;
    let volumes = planner.with_idle_service_volumes([name].into(), from);
    let plan = planner.plan(volumes, from)?;
    api.check_name_conflicts(&planner, &plan).await?;

    Ok(api.start_move(plan))
}

/// `POST /shoal/services/{name}/move`: moves the volumes of a service's tasks that the destination lacks, and the tasks
/// with them. Responds with 204 if there are none, in which case updating the service's placement is enough to move its
/// tasks.
pub(super) async fn move_service(
    State(api): State<Api>,
    Path(name): Path<String>,
    body: String,
) -> Result<Response, ApiError> {
    let request: MoveRequest = query::json_body(&body)?;
    let (_, service) = api.service(&name, false).await?;
    let planner = MovePlanner::read(&api, &request.to).await?;
    planner.check_schedulable(&[&service], Some(service.id))?;
    let missing = planner.missing_volumes(service.id);

    if request.leave_data && service.spec.standby().is_some() {
        return Err(ApiError::invalid(
            "a service with a standby never starts without its data; run 'shoal volume promote' to fail over to the \
             standby, or remove the service's label shoal.standby",
        ));
    }
    if request.leave_data || missing.is_empty() {
        let volumes = missing.into_values().flatten().collect();
        api.use_volumes_of_destination(&planner, service.id, volumes, request.leave_data)
            .await?;
        return Ok(StatusCode::NO_CONTENT.into_response());
    }

    let mut sources = missing.into_iter();
    let (Some((from, volumes)), None) = (sources.next(), sources.next()) else {
        return Err(ApiError::invalid(format!(
            "the volumes of {name} are on several nodes; run 'shoal volume move' to move them one by one"
        )));
    };
    let plan = planner.plan(volumes, from)?;
    api.check_name_conflicts(&planner, &plan).await?;

    Ok(api.start_move(plan))
}

/// The state of the cluster before a move, from which the move is checked and planned.
struct MovePlanner {
    snapshot: Snapshot,
    to: NodeView,
    /// Names of the volumes of each node that responded, by the node's identifier.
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
                "node {} is not responding",
                to.hostname()
            )));
        }

        let nodes = api.volumes_of_nodes(false, false).await?;
        let volumes = nodes
            .into_iter()
            .filter(|node| node.error.is_empty())
            .map(|node| (node.id, movable_names(node.volumes)))
            .collect();

        let selection = SnapshotQuery {
            nodes: Selector::All,
            services: Selector::All,
            tasks: TaskSelector::Filtered {
                services: Vec::new(),
                nodes: Vec::new(),
            },
            ..SnapshotQuery::default()
        };
        Ok(Self {
            snapshot: api.backend.snapshot(selection).await?,
            to,
            volumes,
            image_volumes: api.backend.image_volumes().await?,
        })
    }

    fn node(&self, id: NodeId) -> Option<&NodeView> {
        self.snapshot.nodes.iter().find(|node| node.id == id)
    }

    fn service(&self, id: ServiceId) -> Option<&ServiceView> {
        self.snapshot
            .services
            .iter()
            .find(|service| service.id == id)
    }

    fn tasks_of(&self, service: ServiceId) -> impl Iterator<Item = &TaskView> {
        self.snapshot
            .tasks
            .iter()
            .filter(move |task| task.service == service)
    }

    /// Returns whether a node has a volume. For a node that did not respond, its last status is used.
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
        if !self.has_volume(&self.to, volume) {
            return true;
        }

        let has_standby = self.snapshot.services.iter().any(|service| {
            let mut mounts = service.spec.common_mounts();
            service.spec.standby().is_some() && mounts.any(|mount| mount.source == volume)
        });
        has_standby && has_identity(node, volume) && !has_identity(&self.to, volume)
    }

    /// Returns the node that has a volume. Fails if there is none, if it is the destination, or if there are several
    /// and `from` names none.
    fn source_node(&self, volume: &str, from: &str) -> Result<NodeId, ApiError> {
        let holders: Vec<&NodeView> = self
            .snapshot
            .nodes
            .iter()
            .filter(|node| self.has_volume(node, volume))
            .collect();
        let named: Vec<&NodeView> = holders
            .iter()
            .copied()
            .filter(|node| {
                from.is_empty() || node.hostname() == from || node.id.to_string() == from
            })
            .collect();

        match named[..] {
            [node] if node.id == self.to.id => Err(ApiError::invalid(format!(
                "volume {volume} is already on node {}",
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
                    "several nodes have a volume {volume}: {}; select one with --from",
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
        let mut missing: BTreeMap<NodeId, BTreeSet<String>> = BTreeMap::new();
        for task in self.newest_tasks(service).into_values() {
            let will_continue =
                task.task.desired == TaskState::Shutdown || !task.state().is_terminal();
            if !will_continue {
                continue;
            }

            for node in &self.snapshot.nodes {
                let is_source =
                    node.id != self.to.id && task.task.node.is_none_or(|id| id == node.id);
                if !is_source {
                    continue;
                }
                for name in self.volumes_on(task, node).unwrap_or_default() {
                    if self.has_volume(node, &name) && self.lacks(node, &name) {
                        missing.entry(node.id).or_default().insert(name);
                    }
                }
            }
        }
        missing
    }

    /// Returns the newest task in each slot of a service, ignoring tasks that are being removed.
    fn newest_tasks(&self, service: ServiceId) -> BTreeMap<SlotName, &TaskView> {
        let mut newest = BTreeMap::new();
        for task in self.tasks_of(service) {
            if task.task.desired == TaskState::Remove {
                continue;
            }
            let current = newest.entry(task.slot).or_insert(task);
            if task.task.created > current.task.created {
                *current = task;
            }
        }
        newest
    }

    /// Returns the active tasks that use named volumes, with the names of their volumes.
    fn tasks_with_volumes(&self) -> impl Iterator<Item = (&TaskView, BTreeSet<String>)> {
        self.snapshot.tasks.iter().filter_map(|task| {
            let node = self.node(task.task.node?)?;
            let volumes = self.volumes_on(task, node)?;
            (is_active(task) && !volumes.is_empty()).then_some((task, volumes))
        })
    }

    /// Returns the names of a task's volumes on a node, since templates can make them depend on the node; `None` if the
    /// task cannot be read.
    fn volumes_on(&self, task: &TaskView, node: &NodeView) -> Option<BTreeSet<String>> {
        let service = self.service(task.service)?;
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
                    "node {to} cannot accept the tasks of service {name}: {reason}"
                )));
            }

            scheduler::assign(&request, self.to.id, &mut cluster);
        }
        Ok(())
    }

    /// Returns the destination as the scheduler sees it, without the tasks of one service.
    fn destination(&self, without: Option<ServiceId>) -> scheduler::Cluster {
        let mut slots: BTreeMap<(ServiceId, SlotName), Slot> = BTreeMap::new();
        let mut reports = BTreeMap::new();
        for view in &self.snapshot.tasks {
            if view.task.node != Some(self.to.id) || Some(view.service) == without {
                continue;
            }
            let slot = slots.entry((view.service, view.slot)).or_default();
            slot.tasks.push(view.task.clone());
            if let Some(report) = &view.report {
                reports.insert(view.task.id, report);
            }
        }

        let node = scheduler::Node::new(&self.to.spec, self.to.status.as_ref());
        let mut cluster = scheduler::Cluster::new([(self.to.id, node)].into());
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

    /// Adds the other volumes of the idle services that use one of `volumes`, if the destination lacks them. The next
    /// tasks of such a service would wait if only a part of its data was moved.
    fn with_idle_service_volumes(
        &self,
        mut volumes: BTreeSet<String>,
        from: NodeId,
    ) -> BTreeSet<String> {
        let Some(node) = self.node(from) else {
            return volumes;
        };
        let groups: Vec<BTreeSet<String>> = self
            .snapshot
            .services
            .iter()
            .filter(|service| self.is_idle(service.id))
            .flat_map(|service| self.volumes_by_slot(service, node))
            .collect();

        // An added volume may belong to further groups, so repeat until nothing is added.
        loop {
            let related = groups
                .iter()
                .filter(|group| !group.is_disjoint(&volumes))
                .flatten();
            let added: Vec<String> = related
                .filter(|name| self.has_volume(node, name) && !self.has_volume(&self.to, name))
                .filter(|name| !volumes.contains(*name))
                .cloned()
                .collect();
            if added.is_empty() {
                return volumes;
            }
            volumes.extend(added);
        }
    }

    /// Returns true if a service has no active task on any node.
    fn is_idle(&self, service: ServiceId) -> bool {
        !self
            .tasks_of(service)
            .any(|task| task.task.node.is_some() && is_active(task))
    }

    /// Returns, for each slot of a service, the names of its volumes on a node. The first slot is always included.
    fn volumes_by_slot(&self, service: &ServiceView, node: &NodeView) -> Vec<BTreeSet<String>> {
        let mut slots: BTreeSet<SlotName> =
            self.tasks_of(service.id).map(|task| task.slot).collect();
        slots.insert(SlotName::Replica(1));

        let mounts = &service.spec.task_template.container_spec.mounts;
        let mut groups = Vec::new();
        for slot in slots {
            let mut names = volume_names(mounts, &template_context(service, slot, node));
            names.extend(self.image_volumes_of(service.id, slot));
            groups.push(names);
        }
        groups
    }

    /// Adds all other volumes of the tasks that use `volumes`, and checks that all of them can be moved with their
    /// tasks.
    fn plan(&self, mut volumes: BTreeSet<String>, from: NodeId) -> Result<MovePlan, ApiError> {
        if let Some(status) = &self.to.status
            && !volumes.iter().all(|volume| status.can_report(volume))
        {
            return Err(ApiError::invalid(format!(
                "node {} has as many volumes as it can report; remove unused ones there",
                self.to.hostname()
            )));
        }

        let mut moved: Vec<&ServiceView> = Vec::new();
        let mut users: Vec<_> = self
            .tasks_with_volumes()
            .filter(|(task, _)| task.task.node == Some(from))
            .collect();

        while let Some(position) = users
            .iter()
            .position(|(_, others)| !others.is_disjoint(&volumes))
        {
            let (task, others) = users.swap_remove(position);
            if self.volumes_on(task, &self.to).as_ref() != Some(&others) {
                let to = self.to.hostname();
                let text = format!(
                    "the names of these volumes depend on the node: tasks on node {to} would not find them"
                );
                return Err(ApiError::invalid(text));
            }
            volumes.extend(others);

            let Some(service) = self.service(task.service) else {
                continue;
            };
            if matches!(
                service.spec.mode.kind(),
                ModeKind::Global | ModeKind::GlobalJob
            ) {
                let name = &service.spec.name;
                return Err(ApiError::invalid(format!(
                    "service {name} is global, so its tasks cannot be moved to another node"
                )));
            }
            moved.push(service);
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

/// Returns the names of the volumes that can be moved. A volume with mount options has its files on a server, so there
/// is nothing to move. Standby copies are omitted too.
fn movable_names(volumes: Vec<NodeVolume>) -> BTreeSet<String> {
    volumes
        .into_iter()
        .filter(|volume| volume.options.is_empty() && volume.copy_age_seconds.is_none())
        .map(|volume| volume.name)
        .collect()
}

/// Returns true if a node's status reports an identity for the volume.
fn has_identity(node: &NodeView, volume: &str) -> bool {
    node.status
        .as_ref()
        .and_then(|status| status.standby.get(volume)?.identity)
        .is_some()
}

/// Returns true if a task should run and has not terminated.
fn is_active(task: &TaskView) -> bool {
    task.task.desired <= TaskState::Running && !task.state().is_terminal()
}

/// Returns the resources that a task reserves; none if its template cannot be read.
fn reservations(task: &SlotTask) -> Reservations {
    let template = task
        .template
        .json()
        .and_then(|json| read_template(json).ok())
        .unwrap_or_default();
    Reservations::clone(&template.resources.reservations)
}

/// Describes a volume of a node so that users can tell it from another one of the same name.
fn describe(node: &NodeVolumes, volume: &NodeVolume) -> String {
    let size = match volume.size {
        Some(bytes) => human_size(bytes),
        None => "of unknown size".to_owned(),
    };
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

/// Returns the template context for the names of a task's volumes on a node, without the task's own ID and name.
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
    /// Switches a service to the volumes of the destination. With `leave_data`, those that it lacks are created.
    async fn use_volumes_of_destination(
        &self,
        planner: &MovePlanner,
        id: ServiceId,
        mut missing: BTreeSet<String>,
        leave_data: bool,
    ) -> Result<(), ApiError> {
        let node = planner.to.id;
        let request = promotion::Request::Service {
            id,
            node,
            leave_data,
        };
        let (promotion, changes) = self.backend.plan_promotion(request.clone()).await?;

        if leave_data {
            missing.extend(promotion.volumes);
            for volume in &missing {
                self.create_volume_on(planner.snapshot.me, node, volume)
                    .await?;
            }
        }
        if !changes.is_empty() {
            self.write_promotion(request).await?;
        }
        Ok(())
    }

    /// Fails if the destination has volumes of the same names. Only the user knows which copy is needed, so the error
    /// describes both.
    async fn check_name_conflicts(
        &self,
        planner: &MovePlanner,
        plan: &MovePlan,
    ) -> Result<(), ApiError> {
        let Some(name) = plan
            .volumes
            .iter()
            .find(|volume| planner.has_volume(&planner.to, volume))
        else {
            return Ok(());
        };

        let nodes = self.volumes_of_nodes(true, false).await?;
        let mut descriptions = Vec::new();
        for id in [plan.from, plan.to] {
            if let Some(node) = nodes.iter().find(|node| node.id == id.to_string())
                && let Some(volume) = node.volumes.iter().find(|volume| volume.name == *name)
            {
                descriptions.push(describe(node, volume));
            }
        }

        Err(ApiError::new(
            StatusCode::CONFLICT,
            format!(
                "nothing was moved: there is a volume {name} {}; each may be the only copy of its data, so keep both \
                 until you have compared them",
                descriptions.join(" and ")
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
