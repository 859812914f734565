//! Connection hijacking for `exec` and `attach`: copies the standard streams between a process and its client.

use std::io::{self, Write};
use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::Response;
use bytes::Bytes;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use shoal_containers::driver::LogStream;
use shoal_containers::driver::exec::StdioStream;
use shoal_protocol::docker_api::MARK_END;
use shoal_protocol::text::detach_keys::{DetachDetector, DetachKeys};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, WriteHalf};
use tokio::sync::Mutex;
use tokio_util::io::ReaderStream;
use tokio_util::sync::CancellationToken;

use super::frames::{content_type, frame};
use super::linger::drain;
use super::relay::{CLOSE_TIMEOUT, write_with_timeout};
use crate::ApiError;

/// Size of the copy buffer, which is all that is buffered for the slower side.
const BUFFER_BYTES: usize = 32 * 1024;

/// When copying stops. It always stops when the process exits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CopyUntil {
    /// Only when the process exits. After the client disconnects, output is read and discarded, as it has no other
    /// reader.
    ProcessExit,
    /// Also when the client disconnects.
    Disconnect,
    /// Also when the client disconnects or closes its input.
    StdinEof,
}

/// How output is sent to a client.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct OutputOptions {
    /// True to omit Docker's frame headers.
    pub(crate) raw: bool,
    /// True to send an empty frame after the complete output: see [`MARK_END`].
    pub(crate) marks_end: bool,
    /// Timeout after which a client that does not read is dropped; `None` blocks the process instead.
    pub(crate) write_timeout: Option<Duration>,
}

impl OutputOptions {
    /// Returns the options that a request with these headers asks for.
    pub(crate) fn new(raw: bool, headers: &HeaderMap) -> Self {
        Self {
            raw,
            marks_end: !raw && headers.contains_key(MARK_END),
            write_timeout: None,
        }
    }
}

/// This node's ends of a process's standard streams.
pub(crate) struct ProcessStreams {
    pub(crate) stdin: Option<StdioStream>,
    pub(crate) stdout: Option<StdioStream>,
    pub(crate) stderr: Option<StdioStream>,
    /// Cancelled when the process has exited and its exit code is available.
    pub(crate) exited: CancellationToken,
    pub(crate) until: CopyUntil,
    /// The detach keys; `None` if the client detects them itself.
    pub(crate) detach_keys: Option<DetachKeys>,
}

impl ProcessStreams {
    /// Returns the streams of a process that wrote this text and exited.
    pub(crate) fn from_message(text: &str) -> io::Result<Self> {
        let (stdout, mut writer) = io::pipe()?;
        writer.write_all(text.as_bytes())?; // an error is short enough to fit into the pipe
        let exited = CancellationToken::new();
        exited.cancel();

        Ok(Self {
            stdin: None,
            stdout: Some(StdioStream::new(stdout.into())?),
            stderr: None,
            exited,
            until: CopyUntil::ProcessExit,
            detach_keys: None,
        })
    }
}

/// The connection to a client.
pub(crate) trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// Returns the response that hijacks the connection, and spawns `serve` with it. A client that did not request an
/// upgrade gets the output as the response body.
pub(crate) fn hijack<F>(
    client: Option<OnUpgrade>,
    options: OutputOptions,
    serve: impl FnOnce(Box<dyn Duplex>) -> F + Send + 'static,
) -> Response
where
    F: Future<Output = ()> + Send + 'static,
{
    let mut response = Response::new(Body::empty());
    let headers = response.headers_mut();
    headers.insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static(content_type(options.raw)),
    );
    if options.marks_end {
        headers.insert(MARK_END, HeaderValue::from_static("1"));
    }

    let Some(client) = client else {
        let (server_side, client_side) = tokio::io::duplex(BUFFER_BYTES);
        tokio::spawn(serve(Box::new(server_side)));
        return response.map(|_| Body::from_stream(ReaderStream::new(client_side)));
    };

    // As with Docker, output begins only after the response's head was sent: docker-py drops what arrives with it.
    tokio::spawn(async move {
        let client: Box<dyn Duplex> = match client.await {
            Ok(client) => Box::new(TokioIo::new(client)),
            Err(_) => Box::new(tokio::io::empty()),
        };
        serve(client).await;
    });

    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let headers = response.headers_mut();
    headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(header::UPGRADE, HeaderValue::from_static("tcp"));
    response
}

/// Copies bytes in both directions until the process has exited and the client has received all output. The process
/// keeps running if the client disconnects.
pub(crate) async fn copy_streams(
    streams: ProcessStreams,
    client: impl AsyncRead + AsyncWrite,
    options: OutputOptions,
) {
    let ProcessStreams {
        stdin,
        stdout,
        stderr,
        exited,
        until,
        detach_keys,
    } = streams;
    let (mut from_client, to_client) = tokio::io::split(client);
    let to_client = Mutex::new(Some(to_client));

    let inbound = async {
        if let Some(stdin) = stdin {
            let detector = detach_keys.map(DetachDetector::new);
            let has_detached = copy_input(&mut from_client, stdin, detector).await;
            if has_detached && let Some(mut client) = to_client.lock().await.take() {
                let _ = client.shutdown().await;
            }
            if until == CopyUntil::StdinEof {
                exited.cancel();
            }
        }

        // For a client proxied by another node, a disconnect is only seen after its input has been read to the end.
        let _ = tokio::io::copy(&mut from_client, &mut tokio::io::sink()).await;
        std::future::pending().await
    };

    // The supervisor closes a client's pipes when the container has exited, or to make way for another client.
    let ends_with_output =
        until != CopyUntil::ProcessExit && (stdout.is_some() || stderr.is_some());
    let outbound = async {
        tokio::join!(
            copy_output(
                stdout,
                LogStream::Stdout,
                &to_client,
                &exited,
                until,
                options
            ),
            copy_output(
                stderr,
                LogStream::Stderr,
                &to_client,
                &exited,
                until,
                options
            )
        );
        if !ends_with_output {
            exited.cancelled().await;
        }

        if let Some(client) = to_client.lock().await.as_mut() {
            if options.marks_end {
                let _ = client.write_all(&frame(LogStream::Stdout, &[])).await;
            }
            let _ = client.shutdown().await;
        }
    };

    tokio::select! {
        () = inbound => {}
        () = outbound => {}
    }
    drain(&mut from_client, CLOSE_TIMEOUT).await;
}

/// Copies the client's input to the process, with backpressure, and closes stdin at EOF. Returns true if the client
/// typed the detach keys.
async fn copy_input(
    client: &mut (impl AsyncRead + Unpin),
    stdin: StdioStream,
    mut detector: Option<DetachDetector>,
) -> bool {
    let mut buffer = vec![0; BUFFER_BYTES];
    while let Ok(count @ 1..) = client.read(&mut buffer).await {
        let input = &buffer[..count];
        let (written, has_detached) = match &mut detector {
            Some(detector) => {
                let (typed, has_detached) = detector.feed(input);
                (stdin.write_all(&typed).await, has_detached)
            }
            None => (stdin.write_all(input).await, false),
        };

        if written.is_err() || has_detached {
            return has_detached;
        }
    }
    false
}

/// Parses the detach keys; `None` without a terminal. An empty string means Docker's default.
pub(crate) fn detach_keys(text: &str, has_terminal: bool) -> Result<Option<DetachKeys>, ApiError> {
    let detach_keys = if text.is_empty() {
        DetachKeys::default()
    } else {
        text.parse().map_err(|expected| {
            ApiError::invalid(format!("Invalid detach keys ({text}) provided: {expected}"))
        })?
    };
    Ok(has_terminal.then_some(detach_keys))
}

/// Copies the process's output to the client, as fast as the client reads it.
async fn copy_output<C: AsyncRead + AsyncWrite>(
    output: Option<StdioStream>,
    stream: LogStream,
    client: &Mutex<Option<WriteHalf<C>>>,
    exited: &CancellationToken,
    until: CopyUntil,
    options: OutputOptions,
) {
    let Some(output) = output else { return };

    let mut buffer = vec![0; BUFFER_BYTES];
    while let count @ 1.. = output.read(&mut buffer, exited).await {
        let chunk = &buffer[..count];
        let bytes = if options.raw {
            Bytes::copy_from_slice(chunk)
        } else {
            frame(stream, &[chunk])
        };

        let mut client = client.lock().await;
        let written = match client.as_mut() {
            Some(writer) => write_with_timeout(writer, &bytes, options.write_timeout).await,
            None => Err(io::ErrorKind::BrokenPipe.into()),
        };
        if let Err(error) = written {
            if client.is_some() {
                tracing::debug!(%error, "failed to write output; dropping the client");
            }
            *client = None;
            if until != CopyUntil::ProcessExit {
                exited.cancel();
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, pipe};

    use super::*;

    const RAW: OutputOptions = OutputOptions {
        raw: true,
        marks_end: false,
        write_timeout: None,
    };

    fn end(end: impl Into<std::os::fd::OwnedFd>) -> Option<StdioStream> {
        Some(StdioStream::new(end.into()).unwrap())
    }

    #[tokio::test]
    async fn eof_is_propagated_in_both_directions() {
        let (mut input, stdin) = pipe().unwrap();
        let (stdout, mut output) = pipe().unwrap();
        let (stderr, mut errors) = pipe().unwrap();
        let exited = CancellationToken::new();
        let streams = ProcessStreams {
            stdin: end(stdin),
            stdout: end(stdout),
            stderr: end(stderr),
            exited: exited.clone(),
            until: CopyUntil::ProcessExit,
            detach_keys: None,
        };
        let (client, mut user) = tokio::io::duplex(64);
        let copying = tokio::spawn(copy_streams(streams, client, OutputOptions::default()));
        user.write_all(b"typed").await.unwrap();
        user.shutdown().await.unwrap();
        let read = tokio::task::spawn_blocking(move || {
            let mut text = String::new();
            input.read_to_string(&mut text).map(|_| text)
        });
        assert_eq!(
            read.await.unwrap().unwrap(),
            "typed",
            "the program's input ends with the client's"
        );
        errors.write_all(b"no").unwrap();
        let mut got = [0; 10];
        user.read_exact(&mut got).await.unwrap();
        assert_eq!(&got, b"\x02\0\0\0\0\0\0\x02no");
        // A child of the exited process keeps the output open.
        output.write_all(b"last").unwrap();
        exited.cancel();
        let mut got = Vec::new();
        user.read_to_end(&mut got).await.unwrap();
        assert_eq!(got, b"\x01\0\0\0\0\0\0\x04last");
        copying.await.unwrap();
    }

    #[tokio::test]
    async fn copying_stops_when_an_attached_client_disconnects() {
        let (stdout, mut output) = pipe().unwrap();
        let streams = ProcessStreams {
            stdin: None,
            stdout: end(stdout),
            stderr: None,
            exited: <_>::default(),
            until: CopyUntil::Disconnect,
            detach_keys: None,
        };
        let (client, user) = tokio::io::duplex(64);
        drop(user);
        output.write_all(b"x").unwrap();
        copy_streams(streams, client, RAW).await;
        assert_eq!(
            output.write_all(b"x").unwrap_err().kind(),
            io::ErrorKind::BrokenPipe
        );
    }

    #[tokio::test]
    async fn a_stalled_client_is_dropped_without_the_end_marker() {
        for (size, is_complete) in [(10, true), (1000, false)] {
            let (stdout, mut output) = pipe().unwrap();
            let exited = CancellationToken::new();
            let streams = ProcessStreams {
                stdin: None,
                stdout: end(stdout),
                stderr: None,
                exited,
                until: CopyUntil::Disconnect,
                detach_keys: None,
            };
            output.write_all(&vec![b'x'; size]).unwrap();
            // In the stalled case, the process keeps its output open.
            let _output = (!is_complete).then_some(output);
            let (client, mut user) = tokio::io::duplex(64);
            user.shutdown().await.unwrap();
            let write_timeout = Some(Duration::from_millis(20));
            copy_streams(
                streams,
                client,
                OutputOptions {
                    raw: false,
                    marks_end: true,
                    write_timeout,
                },
            )
            .await;
            let mut got = Vec::new();
            user.read_to_end(&mut got).await.unwrap();
            assert_eq!(
                got.ends_with(&frame(LogStream::Stdout, &[])),
                is_complete,
                "{size} bytes"
            );
        }
    }

    #[tokio::test]
    async fn an_attached_client_whose_pipe_is_closed_is_disconnected() {
        let (stdout, _) = pipe().unwrap();
        let streams = ProcessStreams {
            stdin: None,
            stdout: end(stdout),
            stderr: None,
            exited: <_>::default(),
            until: CopyUntil::Disconnect,
            detach_keys: None,
        };
        let (client, mut user) = tokio::io::duplex(64);
        tokio::spawn(copy_streams(streams, client, RAW));
        assert_eq!(user.read(&mut [0]).await.unwrap(), 0);
    }

    #[tokio::test]
    async fn a_process_outlives_its_client() {
        let (stdout, mut output) = pipe().unwrap();
        let exited = CancellationToken::new();
        let streams = ProcessStreams {
            stdin: None,
            stdout: end(stdout),
            stderr: None,
            exited: exited.clone(),
            until: CopyUntil::ProcessExit,
            detach_keys: None,
        };
        let (client, user) = tokio::io::duplex(64);
        let copying = tokio::spawn(copy_streams(streams, client, RAW));
        drop(user);
        // This is far more than a pipe holds.
        let written = tokio::task::spawn_blocking(move || output.write_all(&vec![b'x'; 1 << 20]));
        written.await.unwrap().unwrap();
        exited.cancel();
        copying.await.unwrap();
    }
}
