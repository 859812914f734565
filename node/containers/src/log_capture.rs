//! Captures log lines in tests, in the format of `--log-format json`.

#![expect(clippy::unwrap_used, reason = "what helps tests may fail as tests do")]

use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::Value;
use tracing::Level;
use tracing::subscriber::DefaultGuard;

/// Captures what the current thread logs until this is dropped.
pub struct LogCapture {
    bytes: Bytes,
    _guard: DefaultGuard,
}

#[derive(Clone, Default)]
struct Bytes(Arc<Mutex<Vec<u8>>>);

impl LogCapture {
    pub fn capture() -> Self {
        let bytes = Bytes::default();
        let writer = bytes.clone();
        let logs = tracing_subscriber::fmt()
            .json()
            .with_max_level(Level::DEBUG)
            .with_writer(move || writer.clone());
        Self {
            bytes,
            _guard: tracing::subscriber::set_default(logs.finish()),
        }
    }

    pub fn lines(&self) -> Vec<Value> {
        let text = String::from_utf8(self.bytes.0.lock().clone()).unwrap();
        text.lines()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect()
    }
}

impl io::Write for Bytes {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
