//! Reads a streaming response of the daemon line by line.

use http_body_util::BodyExt;
use hyper::body::Incoming;

use crate::error::CliError;

/// Upper bound on the length of a line in bytes.
const LINE_BYTES_MAX: usize = 4 << 20;

/// The lines of a response, read as they arrive.
#[derive(Debug)]
pub(crate) struct Lines {
    body: Incoming,
    buffer: Vec<u8>,
}

impl Lines {
    pub(crate) fn new(body: Incoming) -> Self {
        Self {
            body,
            buffer: Vec::new(),
        }
    }

    /// Returns the next complete line with its newline; `None` at the end of the response.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<u8>>, CliError> {
        loop {
            if let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
                return Ok(Some(self.buffer.drain(..=end).collect()));
            }
            if self.buffer.len() > LINE_BYTES_MAX {
                return Err(CliError::Failed(format!(
                    "a line in the daemon's response is longer than {LINE_BYTES_MAX} bytes"
                )));
            }

            let Some(frame) = self.body.frame().await else {
                return Ok(None);
            };
            let frame = frame.map_err(|error| {
                CliError::Failed(format!("the daemon's response ended early: {error}"))
            })?;
            if let Ok(data) = frame.into_data() {
                self.buffer.extend_from_slice(&data);
            }
        }
    }
}
