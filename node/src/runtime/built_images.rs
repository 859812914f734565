//! Downloads the built or loaded image of a task from a manager.
//!
//! Workers are not asked: an archive names its own tags, so its sender could replace any image of this node.

use std::io;

use async_trait::async_trait;
use axum::body::Body;
use axum::extract::Request;
use axum::http::header;
use futures::{StreamExt, TryStreamExt};
use shoal_api::{ApiError, read_error_message};
use shoal_control::membership::view::Health;
use shoal_protocol::credentials::token::Role;
use shoal_protocol::image::is_built;
use shoal_protocol::{NodeId, TaskId};
use shoal_volumes::moves::TarStream;

use super::command::LoopHandle;
use super::peer_api::call_peer;
use crate::agent::BuiltImages;

pub(super) struct FromManagers {
    pub(super) event_loop: LoopHandle,
    /// The setting `image-sharing`. A built image has no other source, so it is downloaded regardless.
    pub(super) shares_images: bool,
}

#[async_trait]
impl BuiltImages for FromManagers {
    async fn download(&self, task: TaskId, image: &str) -> Result<TarStream, String> {
        if !self.shares_images && !is_built(image) {
            return Err("image-sharing is off".to_owned());
        }

        let mut cause = "no other manager is reachable".to_owned();
        for manager in self.managers().await {
            match self.request(manager, task, image).await {
                Ok(archive) => return Ok(archive),
                Err(error) => {
                    tracing::debug!(%manager, %task, %error, "failed to get a built image from a manager");
                    cause = error.message;
                }
            }
        }
        Err(cause)
    }
}

impl FromManagers {
    /// Returns the other managers that are alive.
    async fn managers(&self) -> Vec<NodeId> {
        let managers = self.event_loop.read_control(|control, _| {
            let control = control?;
            let managers = control
                .store()
                .nodes()
                .filter(|(_, _, spec)| spec.role == Role::Manager)
                .map(|(node, ..)| node);
            let reachable = managers.filter(|node| {
                *node != control.me() && control.nodes().health(*node) == Health::Alive
            });
            Some(reachable.collect())
        });
        managers.await.ok().flatten().unwrap_or_default()
    }

    async fn request(
        &self,
        manager: NodeId,
        task: TaskId,
        image: &str,
    ) -> Result<TarStream, ApiError> {
        let transport = self
            .event_loop
            .read_member(|member| Ok(member.shells().transport))
            .await?;
        let request = Request::get(format!("/tasks/{task}/image?image={image}"))
            .header(header::HOST, "shoal")
            .body(Body::empty())
            .map_err(|error| ApiError::internal(error.to_string()))?;

        let response = call_peer(&transport, manager, request).await?;
        let status = response.status();
        if !status.is_success() {
            return Err(ApiError::new(status, read_error_message(response).await));
        }

        let archive = response.into_body().into_data_stream();
        Ok(archive.map_err(io::Error::other).boxed())
    }
}
