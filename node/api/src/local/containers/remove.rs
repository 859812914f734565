//! `docker rm`: removes a standalone container, or the container of a task.

use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use serde::Deserialize;
use shoal_containers::driver::DriverError;
use shoal_containers::driver::inventory::{ContainerInfo, ContainerState};
use shoal_protocol::TaskId;

use crate::local::containers;
use crate::server::query::is_true;
use crate::{Api, ApiError};

#[derive(Debug, Deserialize)]
pub(super) struct RemoveQuery {
    force: Option<String>,
    link: Option<String>,
    /// Also removes anonymous volumes.
    v: Option<String>,
}

/// `DELETE /containers/{id}`. The anonymous volumes of a task are always removed with its container.
pub(super) async fn remove(
    State(api): State<Api>,
    Path(name): Path<String>,
    Query(query): Query<RemoveQuery>,
) -> Result<StatusCode, ApiError> {
    if is_true(query.link.as_deref()) {
        return Err(ApiError::invalid(
            "a link cannot be removed on its own; remove its container",
        ));
    }

    let inventory = api.backend.inventory().await?;
    let container = containers::find(inventory.containers(false).await?, &name)?;
    let task = container.plan.task;
    let force = is_true(query.force.as_deref());
    if container.standalone.is_some() {
        let volumes = is_true(query.v.as_deref());
        api.remove_standalone(task, force, volumes).await?;
        return Ok(StatusCode::NO_CONTENT);
    }

    match container.state {
        ContainerState::Created => {
            let reason = "its task is about to start; scale or remove its service";
            return Err(cannot_remove(&container, reason));
        }
        ContainerState::Running { .. } if !force => {
            let reason = "container is running: stop the container before removing or force remove";
            return Err(cannot_remove(&container, reason));
        }
        ContainerState::Running { .. } => match inventory.signal(task, "KILL").await {
            // It may have exited in the meantime.
            Ok(()) | Err(DriverError::Refused(_) | DriverError::NoSuchTask(_)) => {}
            Err(error) => return Err(error.into()),
        },
        ContainerState::Exited { .. } => {}
    }

    api.backend.remove_container(task).await?;
    Ok(StatusCode::NO_CONTENT)
}

fn cannot_remove(container: &ContainerInfo, reason: &str) -> ApiError {
    let name = &container.plan.name;
    let text = format!("cannot remove container \"/{name}\": {reason}");
    ApiError::new(StatusCode::CONFLICT, text)
}

impl Api {
    /// Removes a standalone container. `force` allows a running one, and `volumes` also removes its anonymous volumes.
    pub(crate) async fn remove_standalone(
        &self,
        task: TaskId,
        force: bool,
        volumes: bool,
    ) -> Result<(), ApiError> {
        let manager = self.backend.container_manager().await;
        if manager.is_err_and(|error| error.is_not_in_cluster()) {
            let inventory = self.backend.inventory().await?;
            return Ok(inventory.remove_unmanaged(task, volumes).await?);
        }

        self.run_detached(|manager| async move { manager.remove(task, force, volumes).await })
            .await
    }
}
