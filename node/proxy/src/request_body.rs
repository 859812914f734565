//! The body of a request on its way to a backend. It records its progress, so that timeouts count only idle time.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::header::{EXPECT, HeaderValue};
use hyper::{Request, StatusCode, Version};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use crate::budget::{Grant, Share};
use crate::clock::AtomicInstant;
use crate::connections::Activity;
use crate::forwarded;
use crate::pacing::Pacer;

/// Time after which a body is sent although the backend has not asked for it, as curl and Go do.
const CONTINUE_TIMEOUT: Duration = Duration::from_secs(1);

/// The body of a request; the default is empty.
#[derive(Default)]
pub(crate) struct RequestBody(Option<Box<Upload>>);

struct Upload {
    body: Incoming,
    version: Version,
    progress: Arc<Progress>,
    activity: Arc<Activity>,
    /// Holds the body back until the backend asks for it.
    awaiting_continue: Option<BoxFuture<'static, ()>>,
    memory: UploadMemory,
    read_bytes: u64,
}

/// The state that bounds the memory of an upload.
pub(crate) struct UploadMemory {
    pub(crate) pacer: Pacer,
    pub(crate) buffers: Arc<Share>,
    /// Covers the window of an HTTP/2 connection.
    pub(crate) _window: Option<Arc<Grant>>,
}

/// The progress of an upload.
pub(crate) struct Progress {
    pub(crate) last_frame: AtomicInstant,
    /// True while the backend would accept more than the client has sent.
    pub(crate) awaits_client: AtomicBool,
}

impl RequestBody {
    /// Wraps a body that has not ended.
    pub(crate) fn new(
        body: Incoming,
        version: Version,
        memory: UploadMemory,
        activity: &Arc<Activity>,
        now: Instant,
    ) -> Self {
        let progress = Progress {
            last_frame: AtomicInstant::new(now),
            awaits_client: AtomicBool::new(false),
        };

        Self(Some(Box::new(Upload {
            body,
            version,
            progress: Arc::new(progress),
            activity: activity.clone(),
            awaiting_continue: None,
            memory,
            read_bytes: 0,
        })))
    }

    /// Returns `None` if there is no body.
    pub(crate) fn progress(&self) -> Option<Arc<Progress>> {
        self.0.as_ref().map(|upload| upload.progress.clone())
    }
}

/// Lets the backend decide whether the client sends its body (RFC 9110, 10.1.1). hyper sends the client `100 Continue`
/// when the body is first read.
pub(crate) fn expect_continue(request: &mut Request<RequestBody>) {
    let Some(upload) = &mut request.body_mut().0 else {
        return;
    };

    let continued = Arc::new(Notify::new());
    let waiter = continued.clone();
    upload.awaiting_continue = Some(Box::pin(async move {
        let _ = timeout(CONTINUE_TIMEOUT, waiter.notified()).await;
    }));

    request
        .headers_mut()
        .insert(EXPECT, HeaderValue::from_static("100-continue"));
    hyper::ext::on_informational(request, move |response| {
        if response.status() == StatusCode::CONTINUE {
            continued.notify_one();
        }
    });
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let Some(upload) = &mut self.0 else {
            return Poll::Ready(None);
        };
        if let Some(awaiting_continue) = &mut upload.awaiting_continue {
            ready!(awaiting_continue.as_mut().poll(cx));
            upload.awaiting_continue = None;
        }

        ready!(upload.memory.pacer.poll_ready(cx));
        let polled = poll_complete(&mut upload.body, upload.version, cx);
        upload
            .progress
            .awaits_client
            .store(polled.is_pending(), Relaxed);
        let mut frame = ready!(polled?);

        if let Some(data) = frame.as_mut().and_then(Frame::data_mut) {
            upload.read_bytes += data.len() as u64;
            let UploadMemory { pacer, buffers, .. } = &mut upload.memory;
            pacer.track(data, upload.read_bytes, buffers);
        }
        // A backend may merge trailers into the headers, so they must not carry forged ones either.
        if let Some(trailers) = frame.as_mut().and_then(Frame::trailers_mut) {
            forwarded::remove_forged(trailers, false);
        }

        let now = Instant::now();
        upload.progress.last_frame.set(now);
        upload.activity.touch(now);
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        self.0
            .as_ref()
            .is_none_or(|upload| upload.body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        self.0
            .as_ref()
            .map_or(SizeHint::with_exact(0), |upload| upload.body.size_hint())
    }
}

/// Polls a body, and fails if it is truncated. hyper reports an HTTP/2 stream that was reset with `NO_ERROR` as
/// complete, and the next hop would mistake the partial body for the whole.
pub(crate) fn poll_complete(
    body: &mut Incoming,
    version: Version,
    cx: &mut Context<'_>,
) -> Poll<Option<io::Result<Frame<Bytes>>>> {
    Poll::Ready(match ready!(Pin::new(&mut *body).poll_frame(cx)) {
        None if version == Version::HTTP_2 && !body.is_end_stream() => {
            Some(Err(io::ErrorKind::UnexpectedEof.into()))
        }
        frame => frame.map(|frame| frame.map_err(io::Error::other)),
    })
}
