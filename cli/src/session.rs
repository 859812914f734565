//! Connects the user's streams and terminal to those of a process on any node, for `exec`, `attach` and `run`.

use std::io::{self, IsTerminal};
use std::os::fd::AsFd;
use std::time::Duration;

use serde_json::Value;
use shoal_protocol::text::detach_keys::{DetachDetector, DetachKeys};
use tokio::fs::File;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use crate::client::{Client, Hijacked};
use crate::error::CliError;
use crate::multiplex::{FrameDecoder, Stream};
use crate::terminal::{self, RawTerminal, signalled};

/// Number of bytes that are read at once.
const BUFFER_BYTES: usize = 32 * 1024;
/// Number of attempts to set the size of a new terminal, because an engine may respond before the process has started.
const RESIZE_ATTEMPTS: u32 = 100;
/// Step of the linear backoff between attempts. The delays add up to 100 s, as a busy engine starts slowly.
const RESIZE_RETRY_DELAY: Duration = Duration::from_millis(20);

const TRUNCATED_OUTPUT: &str =
    "the output is truncated: a connection failed, or the output was read too slowly";

/// The user's connection to a remote process.
pub(crate) struct Session<'a> {
    pub(crate) client: &'a Client,
    /// API path of the process. Its terminal is resized at `PATH/resize`.
    pub(crate) path: String,
    /// True if the process has a terminal.
    pub(crate) tty: bool,
    /// The keys that detach the user from the process; `None` if it gets no input.
    pub(crate) keys: Option<DetachKeys>,
}

/// Fails if input is forwarded to a process with a terminal, but standard input is not a terminal.
pub(crate) fn check_input(is_interactive: bool, tty: bool) -> Result<(), CliError> {
    if is_interactive && tty && !io::stdin().is_terminal() {
        return Err(CliError::Failed("the input device is not a TTY".to_owned()));
    }
    Ok(())
}

impl Session<'_> {
    /// Forwards the output of the process from an upgraded connection until it ends, and the user's input to it. Calls
    /// `on_output` after each frame.
    pub(crate) async fn relay(
        &self,
        hijacked: Hijacked,
        on_output: impl Fn(),
    ) -> Result<(), CliError> {
        let Hijacked {
            connection,
            marks_end,
        } = hijacked;
        let (from, to) = tokio::io::split(connection);
        let is_interactive = self.keys.is_some();

        if !self.tty {
            return tokio::select! {
                output = show(from, false, marks_end, on_output) => output,
                never = forward_input(to, is_interactive, None) => never,
            };
        }

        // Restores the terminal when it is dropped, however this function returns.
        let _raw = if is_interactive {
            Some(RawTerminal::open().map_err(raw_mode_error)?)
        } else {
            None
        };
        tokio::select! {
            output = show(from, true, false, on_output) => output,
            detached = forward_input(to, is_interactive, self.keys.clone().map(DetachDetector::new)) => detached,
            interrupted = signalled() => interrupted,
            never = self.follow_size() => never,
        }
    }

    /// Keeps the remote terminal at the size of the user's terminal.
    async fn follow_size(&self) -> Result<(), CliError> {
        let mut changes = signal(SignalKind::window_change()).map_err(signal_error)?;

        self.resize(RESIZE_ATTEMPTS).await;
        loop {
            changes.recv().await;
            self.resize(1).await;
        }
    }

    /// Sets the size of the remote terminal. Gives up after `attempts` failed requests.
    async fn resize(&self, attempts: u32) {
        for attempt in 1..=attempts {
            let Some((rows, columns)) = terminal::size() else {
                return;
            };

            let path = format!("{}/resize?h={rows}&w={columns}", self.path);
            let response = self.client.post::<_, Value>(&path, &Value::Null).await;
            if response.is_ok() {
                return;
            }
            sleep(RESIZE_RETRY_DELAY * attempt).await;
        }
    }
}

/// Copies the remote output to the streams of this process until it ends.
async fn show(
    mut from: impl AsyncRead + Unpin,
    is_raw: bool,
    marks_end: bool,
    on_output: impl Fn(),
) -> Result<(), CliError> {
    let mut is_complete = !marks_end;
    let mut buffer = vec![0; BUFFER_BYTES];
    let mut frames = FrameDecoder::default();

    loop {
        let count = from
            .read(&mut buffer)
            .await
            .map_err(|error| CliError::Failed(format!("the output ended early: {error}")))?;
        match count {
            0 if is_complete => return frames.finish(),
            0 => return Err(CliError::Failed(TRUNCATED_OUTPUT.to_owned())),
            count if is_raw => Stream::Stdout.write(&buffer[..count])?,
            count => {
                frames.feed(&buffer[..count]);
                while let Some((stream, bytes)) = frames.next()? {
                    // An empty frame marks the end of the output.
                    is_complete |= bytes.is_empty();
                    stream.write(&bytes)?;
                }
            }
        }
        on_output();
    }
}

/// Forwards standard input to the process if `is_interactive` is set. Only returns if the user presses the detach keys.
async fn forward_input(
    mut to: impl AsyncWrite + Unpin,
    is_interactive: bool,
    mut detector: Option<DetachDetector>,
) -> Result<(), CliError> {
    let stdin = io::stdin().as_fd().try_clone_to_owned();
    let stdin = stdin
        .map_err(|error| CliError::Failed(format!("failed to open standard input: {error}")))?;
    let mut stdin = File::from_std(stdin.into());
    let mut buffer = vec![0; BUFFER_BYTES];

    // Unreadable input counts as EOF. A process that stops reading is not a failure either: the end of its output
    // shows when it exits.
    while is_interactive && let Ok(count @ 1..) = stdin.read(&mut buffer).await {
        let (bytes, detaches) = match &mut detector {
            Some(detector) => detector.feed(&buffer[..count]),
            None => (buffer[..count].to_vec(), false),
        };
        if to.write_all(&bytes).await.and(to.flush().await).is_err() {
            break;
        }
        if detaches {
            return Err(CliError::Detached);
        }
    }

    let _ = to.shutdown().await;
    std::future::pending().await
}

fn raw_mode_error(error: io::Error) -> CliError {
    CliError::Failed(format!(
        "failed to switch the terminal to raw mode: {error}"
    ))
}

fn signal_error(error: io::Error) -> CliError {
    CliError::Failed(format!("failed to listen for signals: {error}"))
}
