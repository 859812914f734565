//! Serves one client connection until it ends, times out or is evicted.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use hyper::server::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tracing::trace;

use crate::config::{BUFFER_BYTES_MAX, CONNECTION_WINDOW_BYTES, HEAD_BYTES_MAX, WINDOW_BYTES};
use crate::connections::Registration;
use crate::exchange::Session;
use crate::handler::Handler;
use crate::handshake::{Accepted, Established, handshake};
use crate::pacing::PacedStream;
use crate::stream::Stream;
use crate::worker::Worker;

/// Maximum number of concurrent streams of an HTTP/2 connection. Clients queue further requests.
const STREAMS_MAX: u32 = 128;

/// Time for which input is discarded after the last response. Closing a socket with unread input sends a reset, and a
/// client that is still uploading would lose that response (RFC 9112, 9.6).
const LINGER_TIMEOUT: Duration = Duration::from_secs(2);

/// Time for which an idle HTTP/1 connection outlives its listener. A request may be in flight, and only a response can
/// tell the client not to send another.
pub(crate) const CLOSING_GRACE: Duration = Duration::from_millis(500);

/// Serves a connection. After `closing` is cancelled, it only finishes the requests that have already started.
pub(crate) async fn serve(
    worker: Arc<Worker>,
    accepted: Accepted,
    mut registration: Registration,
    closing: CancellationToken,
) {
    let metrics = worker.shared.metrics.clone();
    let activity = registration.activity.clone();
    let peer = accepted.peer;

    // Each stage is boxed, so that a connection holds only the memory of the stage that it is in.
    let stages = async {
        let Established {
            stream,
            is_http2,
            session,
        } = handshake(worker, accepted, &mut registration, closing)
            .boxed()
            .await?;

        let handler = Handler {
            session,
            upgrade: Arc::default(),
        };
        if is_http2 {
            serve_http2(stream, handler).boxed().await
        } else {
            serve_http1(stream, handler).boxed().await
        }
    };

    metrics.connections.inc();
    tokio::select! {
        biased;
        () = activity.abort.notified() => {
            metrics.connections_dropped.inc();
        }
        result = stages => trace!(%peer, ?result, "a client connection ended"),
    }
    metrics.connections.dec();
}

async fn serve_http1(stream: Box<dyn Stream>, handler: Handler) -> io::Result<()> {
    let stream = PacedStream::new(stream, handler.session.is_bulk_upload.clone());
    let mut connection = http1::Builder::new()
        // `until_timeout` enforces this timeout, together with the others.
        .header_read_timeout(None)
        .max_header_size(HEAD_BYTES_MAX as usize)
        .max_buf_size(BUFFER_BYTES_MAX)
        .serve_connection(TokioIo::new(stream), handler.clone())
        .with_upgrades();

    let result = drive(
        &mut connection,
        |connection| connection.graceful_shutdown(),
        &handler.session,
        CLOSING_GRACE,
    )
    .await?;

    let upgrade = handler.upgrade.lock().take();
    // hyper returns the stream unless it has handed it to an upgrade.
    if let Some(mut stream) = connection.into_parts().map(|parts| parts.io.into_inner()) {
        // After other errors the response is incomplete, which the client must learn immediately.
        if result.as_ref().err().is_none_or(hyper::Error::is_parse) {
            timeout(
                LINGER_TIMEOUT,
                tokio::io::copy(&mut stream, &mut tokio::io::sink()),
            )
            .await??;
        }
    } else if let Some(upgrade) = upgrade {
        return until_timeout(Box::pin(upgrade.relay()), &handler.session).await?;
    }
    result.map_err(io::Error::other)
}

async fn serve_http2(stream: Box<dyn Stream>, handler: Handler) -> io::Result<()> {
    let mut connection = http2::Builder::new(TokioExecutor::new())
        .max_concurrent_streams(STREAMS_MAX)
        // A browser that leaves a page resets all its streams at once.
        .max_pending_accept_reset_streams(STREAMS_MAX as usize)
        .max_header_list_size(HEAD_BYTES_MAX)
        .max_send_buf_size(BUFFER_BYTES_MAX)
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .serve_connection(TokioIo::new(stream), handler.clone());

    let result = drive(
        &mut connection,
        |connection| connection.graceful_shutdown(),
        &handler.session,
        // HTTP/2 needs no grace period, as GOAWAY tells the client which requests will still be served.
        Duration::ZERO,
    )
    .await?;
    result.map_err(io::Error::other)
}

/// Polls a connection to completion. If it times out between requests, or its listener closes, it is shut down
/// gracefully: it sends what it has buffered, and with HTTP/2 still serves a request that is in flight.
async fn drive<C: Future<Output = hyper::Result<()>> + Unpin>(
    connection: &mut C,
    shut_down: fn(Pin<&mut C>),
    session: &Session,
    closing_grace: Duration,
) -> io::Result<hyper::Result<()>> {
    let activity = &session.activity;
    tokio::select! {
        biased;
        ended = until_timeout(&mut *connection, session) => {
            // A timeout during a request means that it has stalled, so a graceful shutdown would only wait longer.
            if ended.is_ok() || activity.is_busy() {
                return ended;
            }
            if !activity.has_requested() {
                // Sends GOAWAY (RFC 9113, 6.8), but does not wait for a client that has been silent so far.
                shut_down(Pin::new(connection));
                connection.now_or_never();
                return ended;
            }
        }
        () = session.closing.cancelled() => {
            if let Ok(ended) = timeout(closing_grace, &mut *connection).await {
                return Ok(ended);
            }
        }
    }

    shut_down(Pin::new(connection));
    // The deadline may have just passed, and the shutdown needs time of its own.
    activity.touch(Instant::now());
    until_timeout(connection, session).await
}

/// Polls `future` until the connection times out. One timer serves all requests, which only move the deadline.
async fn until_timeout<T>(
    mut future: impl Future<Output = T> + Unpin,
    session: &Session,
) -> io::Result<T> {
    let limits = &session.worker.shared.limits;
    loop {
        let now = Instant::now();
        let deadline = session.activity.deadline(limits, session.is_trusted);
        if deadline <= now {
            return Err(io::ErrorKind::TimedOut.into());
        }

        tokio::select! {
            biased;
            output = &mut future => return Ok(output),
            // The deadline moves earlier when the last request ends.
            () = sleep_until(deadline.min(now + limits.keep_alive_timeout)) => {}
        }
    }
}
