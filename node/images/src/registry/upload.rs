//! Sends blobs and manifests to a repository. Source: OCI distribution specification 1.1, "Push".
//!
//! A blob goes in one request: every registry takes that, and some take no chunks.

use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt;
use http_body_util::{Full, StreamBody};
use hyper::body::Frame;
use hyper::header::{AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, LOCATION};
use hyper::{Method, Request, StatusCode};

use super::connection::Answer;
use super::retry::{Patience, Retries};
use super::{Descriptor, RegistryError, Repository};
use crate::archive::stream::Files;

/// Timeout for uploading one blob.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(30 * 60);

impl Repository<'_> {
    /// Returns the repository for a user who wants to push.
    pub fn for_pushing(self) -> Self {
        Self { writes: true, ..self }
    }

    /// Returns true if the repository has a blob.
    pub async fn has_blob(&mut self, digest: &str) -> Result<bool, RegistryError> {
        let path = format!("/v2/{}/blobs/{digest}", self.name);
        // Some registries refuse to say that of a repository that does not exist yet. An upload tells the reason.
        match self.send_change(Method::HEAD, &path, None).await {
            Err(RegistryError::Busy { .. } | RegistryError::Interrupted { .. }) => Ok(false),
            answer => Ok(answer?.status.is_success()),
        }
    }

    /// Uploads a blob, and begins again after an error that may pass. `content` returns it from its start each time.
    pub async fn put_blob(&mut self, blob: &Descriptor, content: impl Fn() -> Files) -> Result<(), RegistryError> {
        let mut retries = Retries::new(self.registries.layer);
        while let Err(error) = self.upload(blob, content()).await {
            retries.pause(error).await?;
        }
        Ok(())
    }

    async fn upload(&mut self, blob: &Descriptor, content: Files) -> Result<(), RegistryError> {
        let path = format!("/v2/{}/blobs/uploads/", self.name);
        let begun = self.send_change(Method::POST, &path, None).await?;
        let Some(location) = begun.header(LOCATION).filter(|_| begun.status == StatusCode::ACCEPTED) else {
            return Err(self.refused(&path, begun).await);
        };
        let (place, target) = self.place.resolve(&location).map_err(|reason| self.invalid(reason))?;
        let mark = if target.contains('?') { '&' } else { '?' };
        let mut request = Request::put(format!("{target}{mark}digest={}", blob.digest.replace(':', "%3A")))
            .header(CONTENT_TYPE, "application/octet-stream")
            .header(CONTENT_LENGTH, blob.size);
        if let Some(authorization) = self.authorization.as_ref().filter(|_| place.is_same(&self.place)) {
            request = request.header(AUTHORIZATION, authorization);
        }
        let request = request.body(StreamBody::new(content.map_ok(Frame::data)));
        let request = request.map_err(|error| self.invalid(error.to_string()))?;
        // The answer comes after the last byte.
        let answer =
            self.send(&place, request, Patience { answer_max: UPLOAD_TIMEOUT, ..self.registries.layer }).await?;
        if answer.status.is_success() { Ok(()) } else { Err(self.refused(&path, answer).await) }
    }

    pub async fn put_manifest(&mut self, tag: &str, media_type: &str, manifest: Bytes) -> Result<(), RegistryError> {
        let path = format!("/v2/{}/manifests/{tag}", self.name);
        let mut retries = Retries::new(self.registries.layer);
        loop {
            let error = match self.send_change(Method::PUT, &path, Some((media_type, manifest.clone()))).await {
                Ok(answer) if answer.status.is_success() => return Ok(()),
                Ok(answer) => self.refused(&path, answer).await,
                Err(error) => error,
            };
            retries.pause(error).await?;
        }
    }

    async fn send_change(
        &mut self,
        method: Method,
        path: &str,
        body: Option<(&str, Bytes)>,
    ) -> Result<Answer, RegistryError> {
        let request = Request::builder().method(&method).uri(path);
        let request = match body {
            Some((media_type, bytes)) => request.header(CONTENT_TYPE, media_type).body(Full::new(bytes)),
            None if method == Method::POST => request.header(CONTENT_LENGTH, 0).body(Full::default()),
            None => request.body(Full::default()),
        };
        let request = request.map_err(|error| self.invalid(error.to_string()))?;
        self.call(request, self.registries.document).await
    }
}
