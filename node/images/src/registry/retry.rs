//! Retries of registry requests, with exponential backoff and `Retry-After`.

use std::time::Duration;

use shoal_control::limits::backoff;
use shoal_protocol::WallTime;

use super::RegistryError;

/// The timeout and retry limits for one kind of request.
#[derive(Debug, Clone, Copy)]
pub(super) struct RetryPolicy {
    /// Timeout for the response headers.
    pub(super) response_timeout: Duration,
    /// Upper bound on retries; after them, the last error is returned.
    pub(super) retries_max: u32,
    /// Backoff before the first retry. It doubles with each further one.
    pub(super) initial_backoff: Duration,
    /// Upper bound on `Retry-After`; above it, the error is returned.
    pub(super) retry_after_max: Duration,
    /// True to retry when the registry is unreachable, too.
    pub(super) retries_unreachable: bool,
}

/// For manifests, configurations and tokens. A user may be waiting for them, perhaps on a machine that cannot reach any
/// registry.
pub(super) const DOCUMENT: RetryPolicy = RetryPolicy {
    response_timeout: Duration::from_secs(30),
    retries_max: 2,
    initial_backoff: Duration::from_millis(500),
    retry_after_max: Duration::from_secs(5),
    retries_unreachable: false,
};

/// For layers. Their registry responded a moment ago, and may have to fetch them from another one before it sends the
/// first byte.
pub(super) const LAYER: RetryPolicy = RetryPolicy {
    response_timeout: Duration::from_mins(10),
    retries_max: 5,
    initial_backoff: Duration::from_millis(500),
    retry_after_max: Duration::from_secs(60),
    retries_unreachable: true,
};

/// Parses the `Retry-After` header: seconds, or a date. Source: RFC 9110, section 10.2.3.
pub(super) fn retry_after(text: &str, now: WallTime) -> Option<Duration> {
    let seconds = text.trim().parse().ok().map(Duration::from_secs);
    seconds.or_else(|| Some(WallTime::parse_http(text.trim())?.since(now)))
}

/// The retries of one request.
pub(super) struct Retries {
    policy: RetryPolicy,
    count: u32,
}

impl Retries {
    /// Starts to count the retries of a request.
    pub(super) fn new(policy: RetryPolicy) -> Self {
        Self { policy, count: 0 }
    }

    /// Resets the count, because the request has made progress.
    pub(super) fn reset(&mut self) {
        self.count = 0;
    }

    /// Waits for the backoff, or returns the error if the request must not be retried.
    pub(super) async fn back_off(&mut self, error: RegistryError) -> Result<(), RegistryError> {
        let Some(delay) = self.next(&error) else {
            return Err(error);
        };

        tracing::debug!(%error, pause_ms = delay.as_millis(), "retrying a registry request");
        tokio::time::sleep(delay).await;
        Ok(())
    }

    fn next(&mut self, error: &RegistryError) -> Option<Duration> {
        let requested = match error {
            RegistryError::Busy { retry_after, .. } => retry_after.unwrap_or_default(),
            RegistryError::Interrupted { .. } => Duration::ZERO,
            // This is how TLS reports a rejected certificate, which a retry would not fix.
            RegistryError::Unreachable { source, .. }
                if source.kind() == std::io::ErrorKind::InvalidData =>
            {
                return None;
            }
            RegistryError::Unreachable { .. } if self.policy.retries_unreachable => Duration::ZERO,
            RegistryError::Unreachable { .. }
            | RegistryError::Name(_)
            | RegistryError::Denied(_)
            | RegistryError::Missing(_)
            | RegistryError::Invalid { .. } => return None,
        };
        if self.count == self.policy.retries_max || requested > self.policy.retry_after_max {
            return None;
        }

        let delay = backoff::exponential(self.policy.initial_backoff, Duration::MAX, self.count);
        self.count += 1;
        Some(delay.max(requested))
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[test]
    fn retry_after_is_seconds_or_a_date() {
        let now = WallTime::parse("2015-10-21T07:27:57Z").unwrap();
        for (text, want) in [
            ("7", Some(7)),
            ("Wed, 21 Oct 2015 07:28:00 GMT", Some(3)),
            ("soon", None),
        ] {
            assert_eq!(
                retry_after(text, now),
                want.map(Duration::from_secs),
                "{text}"
            );
        }
    }

    #[test]
    fn transient_failures_are_retried_a_few_times() {
        let registry = || "r".to_owned();
        let busy = |pause| RegistryError::Busy {
            registry: registry(),
            reason: String::new(),
            retry_after: pause,
        };
        let seconds = |seconds| Some(Duration::from_secs(seconds));
        let unreachable = |kind: io::ErrorKind| RegistryError::Unreachable {
            registry: registry(),
            source: io::Error::from(kind),
        };
        for (name, policy, error, want) in [
            (
                "a busy registry",
                LAYER,
                busy(None),
                Some(LAYER.initial_backoff),
            ),
            (
                "a registry that says when",
                LAYER,
                busy(seconds(7)),
                seconds(7),
            ),
            (
                "a registry that says tomorrow",
                LAYER,
                busy(seconds(86_400)),
                None,
            ),
            ("a user who waits", DOCUMENT, busy(seconds(7)), None),
            (
                "a registry that is away for a moment",
                LAYER,
                unreachable(io::ErrorKind::TimedOut),
                Some(LAYER.initial_backoff),
            ),
            (
                "a registry that never was there",
                DOCUMENT,
                unreachable(io::ErrorKind::TimedOut),
                None,
            ),
            (
                "a certificate that is not accepted",
                LAYER,
                unreachable(io::ErrorKind::InvalidData),
                None,
            ),
            (
                "a refusal",
                LAYER,
                RegistryError::Denied(String::new()),
                None,
            ),
        ] {
            assert_eq!(Retries::new(policy).next(&error), want, "{name}");
        }
        let mut retries = Retries::new(LAYER);
        let pauses: Vec<_> = std::iter::from_fn(|| retries.next(&busy(None)))
            .map(|pause| pause.as_millis())
            .collect();
        assert_eq!(pauses, [500, 1000, 2000, 4000, 8000]);
        retries.reset();
        assert_eq!(retries.next(&busy(None)), Some(LAYER.initial_backoff));
    }
}
