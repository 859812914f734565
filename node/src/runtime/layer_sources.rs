//! Peer-to-peer image sharing: finds the nodes that may have a layer, and downloads it from them.

use std::io;

use async_trait::async_trait;
use axum::body::Body;
use axum::extract::Request;
use axum::http::header;
use futures::{StreamExt, TryStreamExt};
use shoal_containers::driver::images::LayerPeers;
use shoal_containers::moves::TarStream;
use shoal_control::images::peers;
use shoal_protocol::NodeId;

use super::command::LoopHandle;
use super::peer_api::call_peer;

pub(super) struct LayerSources(pub(super) LoopHandle);

#[async_trait]
impl LayerPeers for LayerSources {
    async fn peers_for(&self, image: &str) -> Vec<NodeId> {
        let image = image.to_owned();
        let candidates = self.0.read_control(move |control, _| {
            control.map(|control| {
                peers::peers_for(control.store(), control.me(), &image, |node| {
                    control.nodes().health(node)
                })
            })
        });
        candidates.await.ok().flatten().unwrap_or_default()
    }

    async fn layer(&self, node: NodeId, diff_id: &str) -> Option<TarStream> {
        let transport = self
            .0
            .read_member(|member| Ok(member.shells().transport))
            .await
            .ok()?;
        let request = Request::get(format!("/shoal/layers/{diff_id}"))
            .header(header::HOST, "shoal")
            .body(Body::empty());
        let response = call_peer(&transport, node, request.ok()?)
            .await
            .ok()
            .filter(|response| response.status().is_success())?;
        Some(
            response
                .into_body()
                .into_data_stream()
                .map_err(io::Error::other)
                .boxed(),
        )
    }
}
