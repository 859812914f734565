//! Adapts the daemon's HTTP client to instant-acme, and keeps the parts of responses that the library does not expose.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http_body_util::BodyExt;
use hyper::header::{DATE, HeaderName, RETRY_AFTER};
use hyper::http::uri::Scheme;
use hyper::{HeaderMap, Request, StatusCode};
use instant_acme::{BodyWrapper, BytesResponse, Error};
use parking_lot::Mutex;
use shoal_http::HttpClient;
use shoal_protocol::WallTime;

/// Timeout for one request, including the connection and the whole response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// An HTTP client for one CA. Its clones share the last response.
#[derive(Clone)]
pub(super) struct Transport {
    client: HttpClient,
    last: Arc<Mutex<LastResponse>>,
}

/// The status and relevant headers of the last response.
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
            return Err(Error::Other("the CA's URL does not use https".into()));
        }

        let response = self
            .client
            .send(request, REQUEST_TIMEOUT)
            .await
            .map_err(|error| Error::Other(error.into()))?;

        let (mut parts, body) = response.into_parts();
        *self.last.lock() = LastResponse::new(parts.status, &parts.headers);

        // Bypass the library's parsing: it requires the header for renewal windows, and panics on a huge number.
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
        let date = header_text(headers, DATE).and_then(WallTime::parse_http);
        let retry_after =
            header_text(headers, RETRY_AFTER).and_then(|text| parse_retry_after(text, date));
        Self {
            status: Some(status),
            date,
            retry_after,
        }
    }
}

fn header_text(headers: &HeaderMap, name: HeaderName) -> Option<&str> {
    headers.get(name)?.to_str().ok()
}

/// Parses a `Retry-After` header: a number of seconds, or a time that is compared with the response's `date`.
fn parse_retry_after(text: &str, date: Option<WallTime>) -> Option<Duration> {
    match text.parse() {
        Ok(seconds) => Some(Duration::from_secs(seconds)),
        Err(_) => Some(WallTime::parse_http(text)?.since(date?)),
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
