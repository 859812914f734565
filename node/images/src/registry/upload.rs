//! Uploads blobs and manifests to a repository. Source: OCI distribution specification 1.1, "Push".
//!
//! Uploads are monolithic, because some registries do not support chunked ones.

use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::Frame;
use hyper::header::{AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, LOCATION};
use hyper::{Method, Request, StatusCode};

use super::client::Response;
use super::request::location;
use super::retry::Retries;
use super::{Descriptor, RegistryError, Repository};
use crate::archive::stream::TarStream;

/// Timeout for uploading one blob.
const UPLOAD_TIMEOUT: Duration = Duration::from_mins(30);

impl Repository<'_> {
    /// Makes the repository request push access.
    pub fn for_push(self) -> Self {
        Self {
            is_push: true,
            ..self
        }
    }

    /// Reports whether the repository has a blob.
    pub async fn has_blob(&mut self, digest: &str) -> Result<bool, RegistryError> {
        let path = format!("/v2/{}/blobs/{digest}", self.name);
        // Some registries fail this for a repository that does not exist yet. The upload reports any real error.
        match self.send_push_request(Method::HEAD, &path, None).await {
            Err(error @ (RegistryError::Busy { .. } | RegistryError::Interrupted { .. })) => {
                tracing::debug!(digest, %error, "failed to check for a blob; uploading it");
                Ok(false)
            }
            response => Ok(response?.status.is_success()),
        }
    }

    /// Uploads a blob, and retries after transient errors. Each call of `content` must stream it from the start.
    pub async fn put_blob(
        &mut self,
        blob: &Descriptor,
        content: impl Fn() -> TarStream,
    ) -> Result<(), RegistryError> {
        let mut retries = Retries::new(self.registries.layer);
        while let Err(error) = self.upload(blob, content()).await {
            retries.back_off(error).await?;
        }
        Ok(())
    }

    async fn upload(&mut self, blob: &Descriptor, content: TarStream) -> Result<(), RegistryError> {
        let path = format!("/v2/{}/blobs/uploads/", self.name);
        let session = self.send_push_request(Method::POST, &path, None).await?;
        let location = match session.header(LOCATION) {
            Some(location) if session.status == StatusCode::ACCEPTED => location,
            _ => return Err(self.status_error(&path, session).await),
        };
        let location = location::resolve(session.scheme.as_str(), &path, &location);
        let (endpoint, target) = self
            .endpoint
            .resolve(&location)
            .map_err(|error| self.invalid(error.to_string()))?;

        let separator = if target.contains('?') { '&' } else { '?' };
        let digest = blob.digest.replace(':', "%3A");
        let mut request = Request::put(format!("{target}{separator}digest={digest}"))
            .header(CONTENT_TYPE, "application/octet-stream")
            .header(CONTENT_LENGTH, blob.size);
        if let Some(authorization) = &self.authorization
            && endpoint.is_same_origin(&self.endpoint)
        {
            request = request.header(AUTHORIZATION, authorization);
        }
        let request = request.body(StreamBody::new(content.map_ok(Frame::data)).boxed_unsync());
        let request = request.map_err(|error| self.invalid(error.to_string()))?;

        // A streamed body cannot be replayed if a pooled connection is stale, so it gets a new connection.
        let client = self.new_client(&endpoint).await?;
        let response = self.send(&client, request, UPLOAD_TIMEOUT).await?;
        if response.status.is_success() {
            Ok(())
        } else {
            Err(self.status_error(&path, response).await)
        }
    }

    pub async fn put_manifest(
        &mut self,
        tag: &str,
        media_type: &str,
        manifest: Bytes,
    ) -> Result<(), RegistryError> {
        let path = format!("/v2/{}/manifests/{tag}", self.name);
        let mut retries = Retries::new(self.registries.layer);

        loop {
            let body = Some((media_type, manifest.clone()));
            let error = match self.send_push_request(Method::PUT, &path, body).await {
                Ok(response) if response.status.is_success() => return Ok(()),
                Ok(response) => self.status_error(&path, response).await,
                Err(error) => error,
            };
            retries.back_off(error).await?;
        }
    }

    async fn send_push_request(
        &mut self,
        method: Method,
        path: &str,
        body: Option<(&str, Bytes)>,
    ) -> Result<Response, RegistryError> {
        let request = Request::builder().method(&method).uri(path);
        let request = match body {
            Some((media_type, bytes)) => request
                .header(CONTENT_TYPE, media_type)
                .body(Full::new(bytes)),
            None if method == Method::POST => {
                request.header(CONTENT_LENGTH, 0).body(Full::default())
            }
            None => request.body(Full::default()),
        };
        let request = request.map_err(|error| self.invalid(error.to_string()))?;

        self.send_with_auth(request, self.registries.document).await
    }
}
