//! Receives a blob in as many requests as that takes. Source: RFC 9110, section 14, "Range Requests".
//!
//! Connections break off, and registries that fetch a blob from elsewhere may need minutes for its first byte. What has
//! arrived is not sent again by registries that know ranges, and passed over otherwise. The digest is that of the
//! whole, however many answers it came from.

use bytes::{Buf, Bytes};
use sha2::{Digest, Sha256};

use super::connection::Answer;
use super::retry::{Patience, Retries};
use super::{Descriptor, RegistryError, Repository};

/// Number of bytes that count as progress. A registry that delivers less in all repetitions of a request is given up.
const PROGRESS_BYTES: u64 = 1 << 20;

/// The state of a blob that was received in part. It can be continued later, and with other credentials.
#[derive(Debug, Clone, Default)]
pub struct Received {
    hash: Sha256,
    bytes: u64,
    /// Number of answers that the bytes are from.
    answers: u32,
}

impl Received {
    /// Returns the number of bytes that have arrived.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }
}

/// A piece of a blob.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Piece {
    /// The place in the blob that the piece belongs to. It is where the last piece ended, or 0 if the blob had to be
    /// begun again.
    pub at: u64,
    pub bytes: Bytes,
}

/// A blob that is being received.
pub struct Download<'b, 'a> {
    repository: &'b mut Repository<'a>,
    descriptor: &'b Descriptor,
    received: &'b mut Received,
    answer: Option<Rest>,
    /// The piece that was returned last. It counts when the caller asks for the next one, and so has stored it.
    given: Bytes,
    patience: Patience,
    retries: Retries,
    /// Number of bytes when the repetitions were last reset.
    reached: u64,
    /// True if the registry refuses ranges of this blob.
    is_whole_only: bool,
    /// True if the blob was begun again because its parts did not fit together.
    is_begun_again: bool,
}

/// An answer, and how much of it is already there.
struct Rest {
    answer: Answer,
    known: u64,
}

impl<'b, 'a> Download<'b, 'a> {
    pub(super) fn new(
        repository: &'b mut Repository<'a>,
        descriptor: &'b Descriptor,
        received: &'b mut Received,
        patience: Patience,
    ) -> Self {
        Self {
            retries: Retries::new(patience),
            reached: received.bytes,
            repository,
            descriptor,
            received,
            answer: None,
            given: Bytes::new(),
            patience,
            is_whole_only: false,
            is_begun_again: false,
        }
    }

    /// Returns the next piece; `None` once the blob is whole and has the right digest. To ask for the next piece
    /// confirms that the last one is stored. There are never more bytes than the descriptor says.
    pub async fn next(&mut self) -> Result<Option<Piece>, RegistryError> {
        let stored = std::mem::take(&mut self.given);
        self.received.hash.update(&stored);
        self.received.bytes += stored.len() as u64;
        if self.received.bytes >= self.reached + PROGRESS_BYTES {
            self.reached = self.received.bytes;
            self.retries.reset();
        }
        loop {
            if self.received.bytes == self.descriptor.size {
                if self.is_right() {
                    return Ok(None);
                }
                let error = self.repository.invalid(self.mismatch());
                if self.received.answers <= 1 || self.is_begun_again {
                    return Err(error);
                }
                // The parts may be of different blobs, each sent by a server that answers for the same name.
                tracing::debug!(%error, "receiving a blob from the start");
                *self.received = Received::default();
                (self.answer, self.is_begun_again) = (None, true);
            }
            match self.piece().await {
                Ok(bytes) => {
                    self.given = bytes.clone();
                    return Ok(Some(Piece { at: self.received.bytes, bytes }));
                }
                Err(error) => {
                    self.answer = None;
                    self.retries.pause(error).await?;
                }
            }
        }
    }

    /// Returns the next bytes that are new.
    async fn piece(&mut self) -> Result<Bytes, RegistryError> {
        let mut rest = match self.answer.take() {
            Some(rest) => rest,
            None => self.open().await?,
        };
        let Descriptor { digest, size, .. } = self.descriptor;
        let bytes = self.received.bytes;
        loop {
            match rest.answer.piece().await {
                Ok(Some(mut piece)) => {
                    let known = piece.len().min(usize::try_from(rest.known).unwrap_or(usize::MAX));
                    piece.advance(known);
                    rest.known -= known as u64;
                    if bytes.saturating_add(piece.len() as u64) > *size {
                        return Err(self.repository.invalid(format!("blob {digest} is larger than its {size} bytes")));
                    }
                    if !piece.is_empty() {
                        self.answer = Some(rest);
                        return Ok(piece);
                    }
                }
                // A part may be shorter than what was asked for; a whole may not.
                Ok(None) if rest.answer.has_length() && !rest.answer.is_partial() => {
                    return Err(self.repository.invalid(self.mismatch()));
                }
                Ok(None) => return Err(self.interrupted(&"the connection ended")),
                Err(error) => return Err(self.interrupted(&error)),
            }
        }
    }

    /// Asks for the bytes that are missing.
    async fn open(&mut self) -> Result<Rest, RegistryError> {
        let from = if self.is_whole_only { 0 } else { self.received.bytes };
        let answer = match self.repository.ask_for_blob(&self.descriptor.digest, from, self.patience).await {
            Err(RegistryError::Invalid { reason, .. }) if from > 0 => {
                // Some storage behind registries refuses ranges as a bad request.
                self.is_whole_only = true;
                return Err(self.interrupted(&reason));
            }
            answer => answer?,
        };
        let begin = if answer.is_partial() { answer.range_start() } else { Some(0) };
        let Some(known) = begin.and_then(|begin| self.received.bytes.checked_sub(begin)) else {
            self.is_whole_only = true;
            return Err(self.interrupted(&"the registry sent another part than it was asked for"));
        };
        self.received.answers = self.received.answers.saturating_add(1);
        Ok(Rest { answer, known })
    }

    fn is_right(&self) -> bool {
        let digest = format!("sha256:{}", hex::encode(self.received.hash.clone().finalize()));
        digest.eq_ignore_ascii_case(&self.descriptor.digest)
    }

    fn mismatch(&self) -> String {
        format!("blob {} does not match its digest or size", self.descriptor.digest)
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
