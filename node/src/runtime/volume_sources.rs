//! Volume migration: downloads the volumes that other nodes offer to this one.

use std::io;
use std::time::Duration;

use async_trait::async_trait;
use axum::body::Body;
use axum::extract::Request;
use axum::http::{Method, StatusCode, header};
use axum::response::Response;
use futures::{StreamExt, TryStreamExt};
use serde::de::DeserializeOwned;
use shoal_api::{COPY_HEADER, read_error_message};
use shoal_protocol::NodeId;
use shoal_protocol::docker_api::NodeVolumes;
use shoal_protocol::volume::Identity;
use shoal_volumes::VolumeError;
use shoal_volumes::moves::{Pass, SourceClient, TarStream};

use super::peer_api::call_peer;
use crate::transport::TransportHandle;

/// Timeout for a node to begin its response. Before that, the node checks who uses the volume, or writes to its disk.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The same for a request that uploads the hashes of a volume's blocks, a thousandth of its size, and for one that
/// waits for a whole replication cycle.
const UPLOAD_TIMEOUT: Duration = Duration::from_mins(15);

/// Upper bound on the JSON of a volume's identity in bytes.
const IDENTITY_BYTES_MAX: usize = 1024;

/// Upper bound on the JSON of a node's volumes in bytes.
const LISTING_BYTES_MAX: usize = 16 << 20;

/// Requests volumes from other nodes.
pub(super) struct TransportSources(pub(super) TransportHandle);

impl TransportSources {
    async fn request(&self, node: NodeId, path: String) -> Result<Response, VolumeError> {
        self.send(node, Method::POST, path, Body::empty(), RESPONSE_TIMEOUT)
            .await
    }

    async fn send(
        &self,
        node: NodeId,
        method: Method,
        path: String,
        body: Body,
        limit: Duration,
    ) -> Result<Response, VolumeError> {
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(header::HOST, "shoal")
            .body(body);
        let request = request.map_err(|error| VolumeError::Refused(error.to_string()))?;

        let response = tokio::time::timeout(limit, call_peer(&self.0, node, request)).await;
        let response = response
            .map_err(|_| VolumeError::Unreachable(format!("node {node} does not respond")))?;
        let response = response.map_err(|error| VolumeError::Unreachable(error.message))?;

        match response.status() {
            status if status.is_success() => Ok(response),
            StatusCode::NOT_FOUND => Err(VolumeError::Unknown),
            StatusCode::CONFLICT => Err(VolumeError::InUse(read_error_message(response).await)),
            StatusCode::SERVICE_UNAVAILABLE => {
                Err(VolumeError::Unreachable(read_error_message(response).await))
            }
            _ => Err(VolumeError::Refused(read_error_message(response).await)),
        }
    }
}

async fn read_json<T: DeserializeOwned>(
    response: Response,
    bytes_max: usize,
) -> Result<T, VolumeError> {
    let body = axum::body::to_bytes(response.into_body(), bytes_max);
    let json = tokio::time::timeout(RESPONSE_TIMEOUT, body).await;
    let json = json.map_err(io::Error::from)?.map_err(io::Error::other)?;
    Ok(serde_json::from_slice(&json).map_err(io::Error::from)?)
}

fn into_stream(response: Response) -> TarStream {
    let body = response.into_body().into_data_stream();
    body.map_err(io::Error::other).boxed()
}

#[async_trait]
impl SourceClient for TransportSources {
    async fn files(
        &self,
        node: NodeId,
        ticket: &str,
        have: u64,
        pass: Pass,
    ) -> Result<(u64, TarStream), VolumeError> {
        let last = u8::from(pass == Pass::Final);
        let path = format!("/shoal/moves/{ticket}/files?have={have}&last={last}");
        let response = self.request(node, path).await?;

        let copy = response
            .headers()
            .get(COPY_HEADER)
            .and_then(|copy| copy.to_str().ok()?.parse().ok());
        let copy = copy.ok_or_else(|| {
            VolumeError::Refused(format!("node {node} sent the volume without a copy number"))
        })?;
        Ok((copy, into_stream(response)))
    }

    async fn hand_over(&self, node: NodeId, ticket: &str) -> Result<(), VolumeError> {
        self.request(node, format!("/shoal/moves/{ticket}/give"))
            .await
            .map(drop)
    }

    async fn confirm(&self, node: NodeId, ticket: &str) -> Result<(), VolumeError> {
        self.request(node, format!("/shoal/moves/{ticket}/confirm"))
            .await
            .map(drop)
    }

    async fn decline(&self, node: NodeId, ticket: &str) -> Result<(), VolumeError> {
        self.request(node, format!("/shoal/moves/{ticket}/decline"))
            .await
            .map(drop)
    }

    async fn set_base(
        &self,
        node: NodeId,
        ticket: &str,
        snapshot: TarStream,
    ) -> Result<(), VolumeError> {
        let path = format!("/shoal/moves/{ticket}/base");
        let body = Body::from_stream(snapshot);
        let response = self.send(node, Method::POST, path, body, UPLOAD_TIMEOUT);
        response.await.map(drop)
    }

    async fn identity(&self, node: NodeId, ticket: &str) -> Result<Option<Identity>, VolumeError> {
        let path = format!("/shoal/moves/{ticket}/identity");
        read_json(self.request(node, path).await?, IDENTITY_BYTES_MAX).await
    }

    async fn has_volume(&self, node: NodeId, name: &str) -> Result<bool, VolumeError> {
        let path = "/shoal/volumes".to_owned();
        let response = self.send(node, Method::GET, path, Body::empty(), RESPONSE_TIMEOUT);
        let nodes: Vec<NodeVolumes> = read_json(response.await?, LISTING_BYTES_MAX).await?;
        let mut volumes = nodes.iter().flat_map(|node| &node.volumes);
        Ok(volumes.any(|volume| volume.name == name))
    }

    async fn flush(&self, node: NodeId) -> Result<(), VolumeError> {
        let path = "/shoal/standby/flush".to_owned();
        let response = self.send(node, Method::POST, path, Body::empty(), UPLOAD_TIMEOUT);
        response.await.map(drop)
    }

    async fn cycle(&self, node: NodeId, request: TarStream) -> Result<TarStream, VolumeError> {
        let path = "/shoal/standby/round".to_owned();
        let body = Body::from_stream(request);
        let response = self.send(node, Method::POST, path, body, UPLOAD_TIMEOUT);
        Ok(into_stream(response.await?))
    }
}
