//! Connects the user's streams and terminal with those of a program on any node, for `exec`, `attach` and `run`.

use std::io::{self, IsTerminal};
use std::os::fd::AsFd;
use std::time::Duration;

use serde_json::Value;
use shoal_protocol::detach_keys::{DetachDetector, DetachKeys};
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
/// Number of attempts to set the size of a new terminal, because an engine may answer before the program has started.
const RESIZE_ATTEMPTS: u32 = 100;
/// Time by which the wait between two attempts grows. Together they take 100 s, as a busy engine starts slowly.
const RESIZE_RETRY_DELAY: Duration = Duration::from_millis(20);

const TRUNCATED_OUTPUT: &str =
    "the output broke off before its end: a connection failed, or it was read too slowly";

/// The user's connection with a program.
pub(crate) struct Session<'a> {
    pub(crate) client: &'a Client,
    /// Path of the program in the daemon's API, below which its terminal is resized.
    pub(crate) path: String,
    /// True if the program has a terminal.
    pub(crate) tty: bool,
    /// The keys by which the user leaves the program; `None` if the program gets no input.
    pub(crate) keys: Option<DetachKeys>,
}

/// Fails if a program with a terminal is to get input that does not come from one.
pub(crate) fn check_input(is_typed: bool, tty: bool) -> Result<(), CliError> {
    match is_typed && tty && !io::stdin().is_terminal() {
        true => Err(CliError::Failed("the input device is not a TTY".to_owned())),
        false => Ok(()),
    }
}

impl Session<'_> {
    /// Forwards the program's output from an upgraded connection until it ends, and the user's input to it. Calls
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
        let is_typed = self.keys.is_some();
        if !self.tty {
            return tokio::select! {
                output = show(from, false, marks_end, on_output) => output,
                never = forward_input(to, is_typed, None) => never,
            };
        }
        let failed = |error| {
            CliError::Failed(format!(
                "failed to switch the terminal to raw mode: {error}"
            ))
        };
        // Restores the terminal when it is dropped, however this function ends.
        let _raw = if is_typed {
            Some(RawTerminal::open().map_err(failed)?)
        } else {
            None
        };
        tokio::select! {
            output = show(from, true, false, on_output) => output,
            left = forward_input(to, is_typed, self.keys.clone().map(DetachDetector::new)) => left,
            ended = signalled() => ended,
            never = self.follow_size() => never,
        }
    }

    /// Sets the size of the program's terminal to that of the user's, now and after each change.
    async fn follow_size(&self) -> Result<(), CliError> {
        let mut changes = signal(SignalKind::window_change()).map_err(no_signals)?;
        let mut attempts = RESIZE_ATTEMPTS;
        loop {
            for attempt in 1..=attempts {
                let Some((rows, columns)) = terminal::size() else {
                    break;
                };
                let path = format!("{}/resize?h={rows}&w={columns}", self.path);
                if self
                    .client
                    .post::<_, Value>(&path, &Value::Null)
                    .await
                    .is_ok()
                {
                    break;
                }
                sleep(RESIZE_RETRY_DELAY * attempt).await;
            }
            changes.recv().await;
            attempts = 1;
        }
    }
}

/// Copies the program's output to the streams of this process until the output ends.
async fn show(
    mut from: impl AsyncRead + Unpin,
    is_raw: bool,
    marks_end: bool,
    on_output: impl Fn(),
) -> Result<(), CliError> {
    let mut is_whole = !marks_end;
    let mut buffer = vec![0; BUFFER_BYTES];
    let mut frames = FrameDecoder::default();
    loop {
        let count = from.read(&mut buffer).await;
        match count.map_err(|error| CliError::Failed(format!("the output ended early: {error}")))? {
            0 if is_whole => return frames.finish(),
            0 => return Err(CliError::Failed(TRUNCATED_OUTPUT.to_owned())),
            count if is_raw => Stream::Stdout.write(&buffer[..count])?,
            count => {
                frames.feed(&buffer[..count]);
                while let Some((stream, bytes)) = frames.next()? {
                    is_whole |= bytes.is_empty();
                    stream.write(&bytes)?;
                }
            }
        }
        on_output();
    }
}

/// Forwards standard input to the program if `is_typed` is set. Only returns if the user presses the detach keys.
async fn forward_input(
    mut to: impl AsyncWrite + Unpin,
    is_typed: bool,
    mut watch: Option<DetachDetector>,
) -> Result<(), CliError> {
    let stdin = io::stdin().as_fd().try_clone_to_owned();
    let stdin = stdin
        .map_err(|error| CliError::Failed(format!("failed to open standard input: {error}")))?;
    let mut stdin = File::from_std(stdin.into());
    let mut buffer = vec![0; BUFFER_BYTES];
    // An input that cannot be read counts as ended. A program that stops reading is no failure either: its output tells
    // when it ends.
    while is_typed && let Ok(count @ 1..) = stdin.read(&mut buffer).await {
        let (bytes, leaves) = match &mut watch {
            Some(watch) => watch.feed(&buffer[..count]),
            None => (buffer[..count].to_vec(), false),
        };
        if to.write_all(&bytes).await.and(to.flush().await).is_err() {
            break;
        }
        if leaves {
            return Err(CliError::Detached);
        }
    }
    let _ = to.shutdown().await;
    std::future::pending().await
}

fn no_signals(error: io::Error) -> CliError {
    CliError::Failed(format!("failed to listen for signals: {error}"))
}
