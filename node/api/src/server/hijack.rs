//! Copies bytes between a program and its client, for `exec` and `attach`.

use std::io::{self, Write};
use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::Response;
use bytes::Bytes;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use shoal_containers::driver::LogStream;
use shoal_containers::driver::exec::End;
use shoal_protocol::detach_keys::{DetachKeys, Watch};
use shoal_protocol::docker_api::MARK_END;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, WriteHalf};
use tokio::sync::Mutex;
use tokio_util::io::ReaderStream;
use tokio_util::sync::CancellationToken;

use super::frames::{content_type, frame};
use super::relay::{CLOSE_MAX, drain, write_within};
use crate::ApiError;

/// Bytes that are read at once, and the most that wait here for the slower side.
const BUFFER_BYTES: usize = 32 * 1024;

/// What ends the copying, besides the end of the program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Until {
    /// Nothing does: output for a client that has gone is dropped, as nobody else reads it.
    Ended,
    /// The client has gone.
    Gone,
    /// The client has gone, or its input has ended.
    InputEnded,
}

/// How a client gets the output.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Delivery {
    /// True to omit Docker's headers before the pieces of output.
    pub(crate) raw: bool,
    /// True if an empty piece follows the whole output: see [`MARK_END`].
    pub(crate) marks_end: bool,
    /// Time after which a client that takes no output is dropped; `None` if the program waits for it.
    pub(crate) stall_max: Option<Duration>,
}

impl Delivery {
    /// Returns the delivery that a request with these headers asks for.
    pub(crate) fn new(raw: bool, headers: &HeaderMap) -> Self {
        Self { raw, marks_end: !raw && headers.contains_key(MARK_END), stall_max: None }
    }
}

/// This node's ends of a program's standard streams.
pub(crate) struct Ends {
    pub(crate) stdin: Option<End>,
    pub(crate) stdout: Option<End>,
    pub(crate) stderr: Option<End>,
    /// Cancelled when the program has ended and its exit code is available.
    pub(crate) ended: CancellationToken,
    pub(crate) until: Until,
    /// The keys by which the client leaves; `None` if it looks for them itself.
    pub(crate) keys: Option<DetachKeys>,
}

impl Ends {
    /// Returns the streams of a program that wrote this text and ended.
    pub(crate) fn saying(text: &str) -> io::Result<Self> {
        let (stdout, mut writer) = io::pipe()?;
        writer.write_all(text.as_bytes())?; // an error is short enough to fit into the pipe
        let ended = CancellationToken::new();
        ended.cancel();
        Ok(Self {
            stdin: None,
            stdout: Some(End::new(stdout.into())?),
            stderr: None,
            ended,
            until: Until::Ended,
            keys: None,
        })
    }
}

/// The connection to a client.
pub(crate) trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// Returns the response after which a client's connection carries a program's streams, and lets `attend` serve it. A
/// client that has not asked for an upgrade gets the output as the body.
pub(crate) fn hijack<F>(
    client: Option<OnUpgrade>,
    delivery: Delivery,
    attend: impl FnOnce(Box<dyn Duplex>) -> F + Send + 'static,
) -> Response
where
    F: Future<Output = ()> + Send + 'static,
{
    let mut response = Response::new(Body::empty());
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type(delivery.raw)));
    if delivery.marks_end {
        response.headers_mut().insert(MARK_END, HeaderValue::from_static("1"));
    }
    let Some(client) = client else {
        let (ours, theirs) = tokio::io::duplex(BUFFER_BYTES);
        tokio::spawn(attend(Box::new(ours)));
        return response.map(|_| Body::from_stream(ReaderStream::new(theirs)));
    };
    // Output begins after the response's head was sent, as with Docker: docker-py drops what comes with it.
    tokio::spawn(async move {
        let client: Box<dyn Duplex> = match client.await {
            Ok(client) => Box::new(TokioIo::new(client)),
            Err(_) => Box::new(tokio::io::empty()),
        };
        attend(client).await;
    });
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    response.headers_mut().insert(header::UPGRADE, HeaderValue::from_static("tcp"));
    response
}

/// Copies bytes in both directions until the program has ended and the client has received all output. The program
/// keeps running if the client disconnects.
pub(crate) async fn carry(ends: Ends, client: impl AsyncRead + AsyncWrite, delivery: Delivery) {
    let Ends { stdin, stdout, stderr, ended, until, keys } = ends;
    let (mut from_client, to_client) = tokio::io::split(client);
    let to_client = Mutex::new(Some(to_client));
    let inbound = async {
        if let Some(stdin) = stdin {
            if pass_input(&mut from_client, stdin, keys.map(Watch::new)).await
                && let Some(mut client) = to_client.lock().await.take()
            {
                let _ = client.shutdown().await;
            }
            if until == Until::InputEnded {
                ended.cancel();
            }
        }
        // That a client behind another node has gone shows only after the end of its input.
        let _ = tokio::io::copy(&mut from_client, &mut tokio::io::sink()).await;
        std::future::pending().await
    };
    // The supervisor closes a client's pipes when the container has ended, or to make room for another client.
    let ends_with_output = until != Until::Ended && (stdout.is_some() || stderr.is_some());
    let outbound = async {
        tokio::join!(
            pass_on(stdout, LogStream::Stdout, &to_client, &ended, until, delivery),
            pass_on(stderr, LogStream::Stderr, &to_client, &ended, until, delivery)
        );
        if !ends_with_output {
            ended.cancelled().await;
        }
        if let Some(client) = to_client.lock().await.as_mut() {
            if delivery.marks_end {
                let _ = client.write_all(&frame(LogStream::Stdout, &[])).await;
            }
            let _ = client.shutdown().await;
        }
    };
    tokio::select! {
        () = inbound => {}
        () = outbound => {}
    }
    drain(&mut from_client, CLOSE_MAX).await;
}

/// Copies the client's input to the program, as fast as the program reads it. The end of the input closes the
/// program's. Returns true if the client has typed the keys that are watched for.
async fn pass_input(client: &mut (impl AsyncRead + Unpin), stdin: End, mut watch: Option<Watch>) -> bool {
    let mut buffer = vec![0; BUFFER_BYTES];
    while let Ok(count @ 1..) = client.read(&mut buffer).await {
        let watched = watch.as_mut().map(|watch| watch.feed(&buffer[..count]));
        let (typed, has_left) =
            watched.as_ref().map_or((&buffer[..count], false), |(typed, has_left)| (typed, *has_left));
        if stdin.write_all(typed).await.is_err() || has_left {
            return has_left;
        }
    }
    false
}

/// Returns the keys that detach a client from a terminal; `None` without one. An empty text means Docker's.
pub(crate) fn detach_keys(text: &str, has_terminal: bool) -> Result<Option<DetachKeys>, ApiError> {
    let keys = if text.is_empty() { Ok(DetachKeys::default()) } else { text.parse() };
    let keys =
        keys.map_err(|expected| ApiError::invalid(format!("Invalid detach keys ({text}) provided: {expected}")))?;
    Ok(has_terminal.then_some(keys))
}

/// Copies the program's output to the client, as fast as the client reads it.
async fn pass_on<C: AsyncRead + AsyncWrite>(
    end: Option<End>,
    stream: LogStream,
    client: &Mutex<Option<WriteHalf<C>>>,
    ended: &CancellationToken,
    until: Until,
    delivery: Delivery,
) {
    let Some(end) = end else { return };
    let mut buffer = vec![0; BUFFER_BYTES];
    while let count @ 1.. = end.read(&mut buffer, ended).await {
        let piece = &buffer[..count];
        let bytes = if delivery.raw { Bytes::copy_from_slice(piece) } else { frame(stream, &[piece]) };
        let mut client = client.lock().await;
        let written = match client.as_mut() {
            Some(writer) => write_within(writer, &bytes, delivery.stall_max).await,
            None => Err(io::ErrorKind::BrokenPipe.into()),
        };
        if written.is_err() {
            *client = None;
            if until != Until::Ended {
                return ended.cancel();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, pipe};

    use super::*;

    const RAW: Delivery = Delivery { raw: true, marks_end: false, stall_max: None };

    fn end(end: impl Into<std::os::fd::OwnedFd>) -> Option<End> {
        Some(End::new(end.into()).unwrap())
    }

    #[tokio::test]
    async fn both_directions_end_when_they_are_said_to() {
        let (mut input, stdin) = pipe().unwrap();
        let (stdout, mut output) = pipe().unwrap();
        let (stderr, mut errors) = pipe().unwrap();
        let ended = CancellationToken::new();
        let ends = Ends {
            stdin: end(stdin),
            stdout: end(stdout),
            stderr: end(stderr),
            ended: ended.clone(),
            until: Until::Ended,
            keys: None,
        };
        let (client, mut user) = tokio::io::duplex(64);
        let carried = tokio::spawn(carry(ends, client, Delivery::default()));
        user.write_all(b"typed").await.unwrap();
        user.shutdown().await.unwrap();
        let read = tokio::task::spawn_blocking(move || {
            let mut text = String::new();
            input.read_to_string(&mut text).map(|_| text)
        });
        assert_eq!(read.await.unwrap().unwrap(), "typed", "the program's input ends with the client's");
        errors.write_all(b"no").unwrap();
        let mut got = [0; 10];
        user.read_exact(&mut got).await.unwrap();
        assert_eq!(&got, b"\x02\0\0\0\0\0\0\x02no");
        // A process that the program left behind keeps its output open.
        output.write_all(b"last").unwrap();
        ended.cancel();
        let mut got = Vec::new();
        user.read_to_end(&mut got).await.unwrap();
        assert_eq!(got, b"\x01\0\0\0\0\0\0\x04last");
        carried.await.unwrap();
    }

    #[tokio::test]
    async fn an_attached_client_that_has_gone_is_sent_nothing_more() {
        let (stdout, mut output) = pipe().unwrap();
        let ends = Ends {
            stdin: None,
            stdout: end(stdout),
            stderr: None,
            ended: <_>::default(),
            until: Until::Gone,
            keys: None,
        };
        let (client, user) = tokio::io::duplex(64);
        drop(user);
        output.write_all(b"x").unwrap();
        carry(ends, client, RAW).await;
        assert_eq!(output.write_all(b"x").unwrap_err().kind(), io::ErrorKind::BrokenPipe);
    }

    #[tokio::test]
    async fn a_watcher_that_takes_no_output_is_dropped_without_the_mark_of_the_end() {
        for (size, is_whole) in [(10, true), (1000, false)] {
            let (stdout, mut output) = pipe().unwrap();
            let ended = CancellationToken::new();
            let ends = Ends { stdin: None, stdout: end(stdout), stderr: None, ended, until: Until::Gone, keys: None };
            output.write_all(&vec![b'x'; size]).unwrap();
            // The program goes on if it has more to say.
            let _output = (!is_whole).then_some(output);
            let (client, mut user) = tokio::io::duplex(64);
            user.shutdown().await.unwrap();
            let stall_max = Some(Duration::from_millis(20));
            carry(ends, client, Delivery { raw: false, marks_end: true, stall_max }).await;
            let mut got = Vec::new();
            user.read_to_end(&mut got).await.unwrap();
            assert_eq!(got.ends_with(&frame(LogStream::Stdout, &[])), is_whole, "{size} bytes");
        }
    }

    #[tokio::test]
    async fn an_attached_client_whose_pipe_is_closed_is_disconnected() {
        let (stdout, _) = pipe().unwrap();
        let ends = Ends {
            stdin: None,
            stdout: end(stdout),
            stderr: None,
            ended: <_>::default(),
            until: Until::Gone,
            keys: None,
        };
        let (client, mut user) = tokio::io::duplex(64);
        tokio::spawn(carry(ends, client, RAW));
        assert_eq!(user.read(&mut [0]).await.unwrap(), 0);
    }

    #[tokio::test]
    async fn a_program_goes_on_without_its_client() {
        let (stdout, mut output) = pipe().unwrap();
        let ended = CancellationToken::new();
        let ends = Ends {
            stdin: None,
            stdout: end(stdout),
            stderr: None,
            ended: ended.clone(),
            until: Until::Ended,
            keys: None,
        };
        let (client, user) = tokio::io::duplex(64);
        let carried = tokio::spawn(carry(ends, client, RAW));
        drop(user);
        // This is far more than a pipe holds.
        let written = tokio::task::spawn_blocking(move || output.write_all(&vec![b'x'; 1 << 20]));
        written.await.unwrap().unwrap();
        ended.cancel();
        carried.await.unwrap();
    }
}
