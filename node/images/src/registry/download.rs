//! Resumable downloads of blobs. Source: RFC 9110, section 14, "Range Requests".
//!
//! Connections break, and a pull-through cache may need minutes for the first byte. A download resumes with a range
//! request; if the registry ignores ranges, the bytes that were already received are skipped. The digest is verified
//! over the whole blob.

use bytes::{Buf, Bytes};
use sha2::{Digest, Sha256};

use super::client::Response;
use super::retry::{Retries, RetryPolicy};
use super::{Descriptor, RegistryError, Repository};

/// Number of downloaded bytes that reset the retry count.
const PROGRESS_BYTES: u64 = 1 << 20;

/// The state of a partially received blob. The download can be resumed later, even with other credentials.
#[derive(Debug, Clone, Default)]
pub struct DownloadState {
    hash: Sha256,
    bytes: u64,
    /// Number of responses that contributed bytes.
    responses: u32,
}

impl DownloadState {
    /// Returns the number of bytes that have arrived.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }
}

/// A chunk of a blob.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chunk {
    /// Offset in the blob: the end of the previous chunk, or 0 if the download was restarted.
    pub offset: u64,
    pub bytes: Bytes,
}

/// A blob that is being received.
pub struct Download<'b, 'a> {
    repository: &'b mut Repository<'a>,
    descriptor: &'b Descriptor,
    received: &'b mut DownloadState,
    response: Option<OpenBody>,
    /// The last chunk returned. It counts as received when the caller requests the next one.
    last_chunk: Bytes,
    policy: RetryPolicy,
    retries: Retries,
    /// Number of bytes when the retries were last reset.
    checkpoint_bytes: u64,
    /// True if the registry refuses ranges of this blob.
    is_range_unsupported: bool,
    /// True if the download was restarted because its combined parts had the wrong digest.
    is_restarted: bool,
}

/// A response, and the number of its leading bytes that were already received.
struct OpenBody {
    response: Response,
    skip_bytes: u64,
}

impl<'b, 'a> Download<'b, 'a> {
    pub(super) fn new(
        repository: &'b mut Repository<'a>,
        descriptor: &'b Descriptor,
        received: &'b mut DownloadState,
        policy: RetryPolicy,
    ) -> Self {
        Self {
            retries: Retries::new(policy),
            checkpoint_bytes: received.bytes,
            repository,
            descriptor,
            received,
            response: None,
            last_chunk: Bytes::new(),
            policy,
            is_range_unsupported: false,
            is_restarted: false,
        }
    }

    /// Returns the next chunk; `None` once the blob is complete and verified. Each call acknowledges that the previous
    /// chunk is stored. It never returns more bytes than the descriptor states.
    pub async fn next(&mut self) -> Result<Option<Chunk>, RegistryError> {
        self.acknowledge_last_chunk();

        loop {
            if self.received.bytes == self.descriptor.size {
                if self.digest_matches() {
                    return Ok(None);
                }
                self.restart()?;
            }

            match self.chunk().await {
                Ok(bytes) => {
                    self.last_chunk = bytes.clone();
                    return Ok(Some(Chunk {
                        offset: self.received.bytes,
                        bytes,
                    }));
                }
                Err(error) => {
                    self.response = None;
                    self.retries.back_off(error).await?;
                }
            }
        }
    }

    fn acknowledge_last_chunk(&mut self) {
        let stored = std::mem::take(&mut self.last_chunk);
        self.received.hash.update(&stored);
        self.received.bytes += stored.len() as u64;

        if self.received.bytes >= self.checkpoint_bytes + PROGRESS_BYTES {
            self.checkpoint_bytes = self.received.bytes;
            self.retries.reset();
        }
    }

    /// Starts over after a digest mismatch. Fails if the blob came in one response, or was already restarted.
    fn restart(&mut self) -> Result<(), RegistryError> {
        let error = self.repository.invalid(self.mismatch());
        if self.received.responses <= 1 || self.is_restarted {
            return Err(error);
        }

        // The parts may belong to different blobs, sent by different servers behind the same name.
        tracing::debug!(%error, "restarting the download of a blob");
        *self.received = DownloadState::default();
        self.response = None;
        self.is_restarted = true;
        Ok(())
    }

    /// Returns the next bytes that have not been received before.
    async fn chunk(&mut self) -> Result<Bytes, RegistryError> {
        let mut body = match self.response.take() {
            Some(body) => body,
            None => self.open().await?,
        };
        let Descriptor { digest, size, .. } = self.descriptor;
        let bytes = self.received.bytes;

        loop {
            let mut chunk = match body.response.chunk().await {
                Ok(Some(chunk)) => chunk,
                // A range response may be short, but a full response may not.
                Ok(None) if body.response.has_length() && !body.response.is_partial() => {
                    return Err(self.repository.invalid(self.mismatch()));
                }
                Ok(None) => return Err(self.interrupted(&"the connection was closed")),
                Err(error) => return Err(self.interrupted(&error)),
            };

            let skip_bytes = chunk
                .len()
                .min(usize::try_from(body.skip_bytes).unwrap_or(usize::MAX));
            chunk.advance(skip_bytes);
            body.skip_bytes -= skip_bytes as u64;

            if bytes.saturating_add(chunk.len() as u64) > *size {
                let reason = format!("blob {digest} is larger than its {size} bytes");
                return Err(self.repository.invalid(reason));
            }
            if !chunk.is_empty() {
                self.response = Some(body);
                return Ok(chunk);
            }
        }
    }

    /// Requests the bytes that are missing.
    async fn open(&mut self) -> Result<OpenBody, RegistryError> {
        let from = if self.is_range_unsupported {
            0
        } else {
            self.received.bytes
        };
        let response = match self
            .repository
            .request_blob(&self.descriptor.digest, from, self.policy)
            .await
        {
            Err(RegistryError::Invalid { reason, .. }) if from > 0 => {
                // Some storage backends of registries reject ranges as a bad request.
                self.is_range_unsupported = true;
                return Err(self.interrupted(&reason));
            }
            response => response?,
        };

        let start = if response.is_partial() {
            response.range_start()
        } else {
            Some(0)
        };
        let Some(skip_bytes) = start.and_then(|start| self.received.bytes.checked_sub(start))
        else {
            self.is_range_unsupported = true;
            return Err(self.interrupted(&"the registry sent the wrong range"));
        };

        self.received.responses = self.received.responses.saturating_add(1);
        Ok(OpenBody {
            response,
            skip_bytes,
        })
    }

    fn digest_matches(&self) -> bool {
        let digest = format!(
            "sha256:{}",
            hex::encode(self.received.hash.clone().finalize())
        );
        digest.eq_ignore_ascii_case(&self.descriptor.digest)
    }

    fn mismatch(&self) -> String {
        format!(
            "blob {} does not match its digest or size",
            self.descriptor.digest
        )
    }

    fn interrupted(&self, reason: &dyn std::fmt::Display) -> RegistryError {
        let Descriptor { digest, size, .. } = self.descriptor;
        let bytes = self.received.bytes;
        let registry = self.repository.registry.clone();
        RegistryError::Interrupted {
            registry,
            reason: format!("{bytes} of {size} bytes of {digest} arrived: {reason}"),
        }
    }
}
