//! Peer-to-peer image sharing: finds the nodes that may have an image, and downloads its parts from them.

use std::io;

use async_trait::async_trait;
use axum::body::Body;
use axum::extract::Request;
use axum::http::header;
use futures::{StreamExt, TryStreamExt};
use shoal_containers::driver::images::LayerPeers;
use shoal_control::membership::view::Health;
use shoal_control::storage::images::peers;
use shoal_control::storage::images::spares::Keepers;
use shoal_protocol::NodeId;
use shoal_volumes::moves::TarStream;

use super::command::LoopHandle;
use super::peer_api::call_peer;

/// Upper bound on the nodes that are asked for an image before falling back to its registry.
const HOLDERS_MAX: usize = 4;

/// Upper bound on the manifests and the configuration of an image together, in bytes.
const DOCUMENTS_BYTES_MAX: usize = 16 << 20;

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

    async fn holders(&self, digest: &str) -> Vec<NodeId> {
        let digest = digest.to_owned();
        let holders = self.0.read_member(move |member| {
            let control = member.control();
            let keepers = Keepers::new(control.store(), |node| control.nodes().health(node));
            let mut holders = keepers.holders(&digest, control.me());
            holders.retain(|node| control.nodes().health(*node) == Health::Alive);
            holders.truncate(HOLDERS_MAX);
            Ok(holders)
        });
        holders.await.unwrap_or_default()
    }

    async fn documents(&self, node: NodeId, digest: &str) -> Option<Vec<String>> {
        let body = self
            .get(node, &format!("/shoal/manifests/{digest}"))
            .await?;
        let bytes = axum::body::to_bytes(body, DOCUMENTS_BYTES_MAX).await.ok()?;
        serde_json::from_slice(&bytes).ok()
    }

    async fn layer(&self, node: NodeId, diff_id: &str) -> Option<TarStream> {
        let body = self.get(node, &format!("/shoal/layers/{diff_id}")).await?;
        Some(body.into_data_stream().map_err(io::Error::other).boxed())
    }
}

impl LayerSources {
    async fn get(&self, node: NodeId, path: &str) -> Option<Body> {
        let transport = self
            .0
            .read_member(|member| Ok(member.shells().transport))
            .await
            .ok()?;
        let request = Request::get(path)
            .header(header::HOST, "shoal")
            .body(Body::empty())
            .ok()?;

        let response = call_peer(&transport, node, request).await.ok()?;
        response.status().is_success().then(|| response.into_body())
    }
}
