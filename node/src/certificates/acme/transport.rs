//! Gives instant-acme the daemon's HTTP client, and keeps the parts of responses that the library does not pass on.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http_body_util::BodyExt;
use hyper::header::{DATE, RETRY_AFTER};
use hyper::http::uri::Scheme;
use hyper::{HeaderMap, Request, StatusCode};
use instant_acme::{BodyWrapper, BytesResponse, Error};
use parking_lot::Mutex;
use shoal_http::HttpClient;
use shoal_protocol::WallTime;

/// Timeout for one request, with its connection and its whole response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// An HTTP client for one CA. Its clones share the last response.
#[derive(Clone)]
pub(super) struct Transport {
    client: HttpClient,
    last: Arc<Mutex<LastResponse>>,
}

/// What is kept of the response to the last request.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct LastResponse {
    pub(super) status: Option<StatusCode>,
    pub(super) date: Option<WallTime>,
    pub(super) retry_after: Option<Duration>,
}

impl Transport {
    pub(super) fn new(client: HttpClient) -> Self {
        Self {
            client,
            last: Arc::default(),
        }
    }

    pub(super) fn take_last(&self) -> LastResponse {
        std::mem::take(&mut self.last.lock())
    }

    pub(super) async fn send(&self, request: Request<Bytes>) -> Result<BytesResponse, Error> {
        self.take_last();
        if request.uri().scheme() != Some(&Scheme::HTTPS) {
            return Err(Error::Other("the CA names a URL without https".into()));
        }
        let response = self
            .client
            .send(request, REQUEST_TIMEOUT)
            .await
            .map_err(|error| Error::Other(error.into()))?;
        let (mut parts, body) = response.into_parts();
        *self.last.lock() = LastResponse::new(parts.status, &parts.headers);
        // The library's own reading is not used. It needs the header for renewal windows, and panics on a huge number.
        parts.headers.insert(RETRY_AFTER, 0.into());
        Ok(BytesResponse {
            parts,
            body: Box::new(body),
        })
    }
}

impl instant_acme::HttpClient for Transport {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> BoxFuture<'static, Result<BytesResponse, Error>> {
        let transport = self.clone();
        Box::pin(async move {
            let (parts, body) = request.into_parts();
            let Ok(body) = body.collect().await;
            transport
                .send(Request::from_parts(parts, body.to_bytes()))
                .await
        })
    }
}

impl LastResponse {
    fn new(status: StatusCode, headers: &HeaderMap) -> Self {
        let text = |name| headers.get(name)?.to_str().ok();
        let date = text(DATE).and_then(WallTime::parse_http);
        let retry_after = text(RETRY_AFTER).and_then(|text| {
            text.parse()
                .ok()
                .map(Duration::from_secs)
                .or_else(|| Some(WallTime::parse_http(text)?.since(date?)))
        });
        Self {
            status: Some(status),
            date,
            retry_after,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_seconds_or_a_date_by_the_servers_clock() {
        for (header, seconds) in [
            ("90", Some(90)),
            ("Wed, 21 Oct 2015 07:30:00 GMT", Some(120)),
            ("soon", None),
        ] {
            let headers = [
                (DATE, "Wed, 21 Oct 2015 07:28:00 GMT"),
                (RETRY_AFTER, header),
            ];
            let headers =
                HeaderMap::from_iter(headers.map(|(name, value)| (name, value.parse().unwrap())));
            assert_eq!(
                LastResponse::new(StatusCode::OK, &headers).retry_after,
                seconds.map(Duration::from_secs)
            );
        }
    }
}
