//! `docker rm`: removes a standalone container, or the container of a task.

use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use serde::Deserialize;
use shoal_containers::driver::DriverError;
use shoal_containers::driver::inventory::ContainerState;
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
    if container.standalone.is_some() {
        let [force, volumes] = [query.force, query.v].map(|value| is_true(value.as_deref()));
        api.remove_standalone(container.plan.task, force, volumes)
            .await?;
        return Ok(StatusCode::NO_CONTENT);
    }
    let refused = |why: &str| {
        let text = format!(
            "cannot remove container \"/{}\": {why}",
            container.plan.name
        );
        Err(ApiError::new(StatusCode::CONFLICT, text))
    };
    match container.state {
        ContainerState::Created => {
            return refused("its task is about to start: scale or remove its service");
        }
        ContainerState::Running { .. } if !is_true(query.force.as_deref()) => {
            return refused(
                "container is running: stop the container before removing or force remove",
            );
        }
        ContainerState::Running { .. } => match inventory.signal(container.plan.task, "KILL").await
        {
            // It may have ended by itself meanwhile.
            Ok(()) | Err(DriverError::Refused(_) | DriverError::NoSuchTask(_)) => {}
            Err(error) => return Err(error.into()),
        },
        ContainerState::Exited { .. } => {}
    }
    api.backend.remove_container(container.plan.task).await?;
    Ok(StatusCode::NO_CONTENT)
}

impl Api {
    /// Removes a standalone container: with `force` also a running one, with `volumes` also its anonymous volumes.
    pub(crate) async fn remove_standalone(
        &self,
        task: TaskId,
        force: bool,
        volumes: bool,
    ) -> Result<(), ApiError> {
        if self
            .backend
            .container_manager()
            .await
            .is_err_and(|error| error.is_not_in_cluster())
        {
            return Ok(self
                .backend
                .inventory()
                .await?
                .remove_unmanaged(task, volumes)
                .await?);
        }
        self.run_detached(|manager| async move { manager.remove(task, force, volumes).await })
            .await
    }
}
