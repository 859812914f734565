//! Keeps requests below the rate limits of Let's Encrypt, based on the timestamps in the records.
//!
//! Each limit is a token bucket with the CA's rate. Most hold fewer tokens than the CA's, which leaves a margin for a
//! request that a former lease holder still has in flight. Source: <https://letsencrypt.org/docs/rate-limits/>.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_protocol::WallTime;
use shoal_protocol::credentials::tls::{Account, Certificate, Issuer, Site};

use crate::network::http::declared::domain;
use crate::state::store::Store;

pub(super) const HOUR: Duration = Duration::from_hours(1);
pub(super) const DAY: Duration = Duration::from_hours(24);
/// The longest window of a limit.
pub(in crate::network::http) const WEEK: Duration = Duration::from_hours(7 * 24);

/// Age after which an order is no longer validated.
pub(super) const VALIDATION_TIMEOUT: Duration = HOUR;

/// Sentinel for the end of a site's backoff: a user has requested an order that is not placed yet.
pub(in crate::network::http) const REQUESTED: WallTime = WallTime(1);

/// Upper bound on the timestamps in one list of a record. The oldest are dropped.
const TIMES_MAX: usize = 8;

/// The CA allows 10 accounts for an address in 3 hours.
const REGISTRATIONS: Bucket = Bucket::new(8, 18 * 60);
/// The CA allows 300 orders for an account in 3 hours, not counting renewals.
const ORDERS: Bucket = Bucket::new(250, 36);
/// The CA allows 5 failed validations for a name in an hour. The last one is reserved for a user's request.
const FAILURES_ON_REQUEST: Bucket = Bucket::new(5, 12 * 60);
const FAILURES: Bucket = Bucket {
    tokens: 4,
    ..FAILURES_ON_REQUEST
};
/// A name that fails the self-check saves more attempts for when it is fixed.
const FAILURES_WHILE_UNREACHABLE: Bucket = Bucket {
    tokens: 2,
    ..FAILURES
};
/// The CA allows 5 certificates for a name in a week.
const CERTIFICATES_FOR_NAME: Bucket = Bucket::new(4, 34 * 3600);
/// Renewals in the CA's suggested window are exempt. This only guards against a CA that constantly asks for one.
const SUGGESTED_RENEWALS: Bucket = Bucket::new(6, 12 * 3600);
/// The CA allows 50 certificates for a registered domain in a week, not counting renewals.
const CERTIFICATES_FOR_DOMAIN: Bucket = Bucket::new(48, 202 * 60);

#[derive(Debug, Clone, Copy)]
struct Bucket {
    tokens: u32,
    /// Time to refill one token.
    refill: Duration,
}

impl Bucket {
    const fn new(tokens: u32, refill_seconds: u64) -> Self {
        Self {
            tokens,
            refill: Duration::from_secs(refill_seconds),
        }
    }

    /// Shortens the refill to fit a certificate's lifetime. A CA whose certificates last for hours expects requests
    /// that often.
    fn scaled_to(self, lifetime: Duration) -> Self {
        Self {
            refill: self.refill.min(lifetime / self.tokens),
            ..self
        }
    }

    /// Returns when a token is available after the events at `times`, which are in ascending order.
    fn allows_at(self, times: &[WallTime]) -> WallTime {
        self.replay(WallTime(0), times)
    }

    /// Like [`Self::allows_at`], for a list that may have lost its oldest events. Assumes that they emptied the bucket.
    fn allows_at_truncated(self, times: &[WallTime]) -> WallTime {
        match times {
            [oldest, rest @ ..] if times.len() >= TIMES_MAX => {
                self.replay(*oldest + self.refill * self.tokens, rest)
            }
            _ => self.allows_at(times),
        }
    }

    /// Takes a token for each event from a bucket that would be full at `full_at`. Returns when the next is available.
    fn replay(self, mut full_at: WallTime, times: &[WallTime]) -> WallTime {
        for &time in times {
            // The bucket never goes negative: an event that found it empty was exempt from the limit.
            let full_at_if_empty = time + self.refill * self.tokens;
            full_at = (full_at.max(time) + self.refill).min(full_at_if_empty);
        }

        // The first token is refilled this long before the last. `since` saturates at zero.
        let lead = self.refill * (self.tokens - 1);
        WallTime(0) + full_at.since(WallTime(0) + lead)
    }
}

/// Returns true if a user has requested an order that is not placed yet.
pub(in crate::network::http) fn is_requested(site: &Site) -> bool {
    site.backoff.until == REQUESTED
}

/// Returns true if the renewal time comes from the CA's window: it is neither a user's "now" nor the default.
fn is_renewal_suggested(site: &Site) -> bool {
    let Some(certificate) = &site.certificate else {
        return false;
    };
    site.renew_at != WallTime(0) && site.renew_at != certificate.due_at()
}

/// Returns the times of the orders that produced no certificate.
fn failed_orders(site: &Site) -> Vec<WallTime> {
    let mut failed = site.ordered.clone();
    for issued in &site.issued {
        // A certificate belongs to the last order that was placed before it.
        if let Some(order) = failed.iter().rposition(|ordered| ordered <= issued) {
            failed.remove(order);
        }
    }
    failed
}

/// Appends an event, and drops the oldest beyond [`TIMES_MAX`].
pub(super) fn record(times: &mut Vec<WallTime>, now: WallTime) {
    times.push(now);
    times.drain(..times.len().saturating_sub(TIMES_MAX));
}

/// Returns when another account may be registered.
pub(super) fn next_registration(account: &Account) -> WallTime {
    REGISTRATIONS.allows_at_truncated(&account.registered)
}

/// The usage of one directory's limits by all sites.
#[derive(Debug, Default)]
pub(in crate::network::http) struct Usage<'a> {
    ordered: Vec<WallTime>,
    issued_by_domain: BTreeMap<&'a str, Vec<WallTime>>,
}

impl<'a> Usage<'a> {
    pub(in crate::network::http) fn new(store: &'a Store, directory: &str) -> Self {
        let mut usage = Self::default();
        // A corporate CA has all its names in one domain, and no per-domain limit.
        let limits_domains = directory.contains(".letsencrypt.");
        let issuer = Issuer::Acme(directory.to_owned());

        for (_, site) in store.sites().filter(|(_, site)| site.issuer == issuer) {
            usage.ordered.extend(&site.ordered);
            if limits_domains {
                // Only the first certificate of a name counts, and an open order is about to become that certificate.
                let open = site.order.as_ref().and(site.ordered.last());
                let of_domain = usage
                    .issued_by_domain
                    .entry(domain(&site.host))
                    .or_default();
                of_domain.extend(site.issued.first().or(open));
            }
        }

        usage.ordered.sort();
        for times in usage.issued_by_domain.values_mut() {
            times.sort();
        }
        usage
    }

    /// Returns when the site may place another order, and the name of the limit that applies until then.
    pub(in crate::network::http) fn next_order(&self, site: &Site) -> (WallTime, &'static str) {
        let failures = if is_requested(site) {
            FAILURES_ON_REQUEST
        } else if site.unreachable.is_some() {
            FAILURES_WHILE_UNREACHABLE
        } else {
            FAILURES
        };
        let certificates = if is_renewal_suggested(site) {
            SUGGESTED_RENEWALS
        } else {
            CERTIFICATES_FOR_NAME
        };

        let lifetime = site
            .certificate
            .as_ref()
            .map_or(WEEK, Certificate::lifetime);
        let after_failures = failures
            .scaled_to(lifetime)
            .allows_at_truncated(&failed_orders(site));
        let after_certificates = certificates
            .scaled_to(lifetime)
            .allows_at_truncated(&site.issued);
        let mut limits = vec![
            (after_failures, "failed validations of the name"),
            (after_certificates, "certificates for the name"),
        ];

        // Renewals are exempt from the limits that sites share.
        if site.certificate.is_none() {
            limits.push((ORDERS.allows_at(&self.ordered), "orders of the account"));
            if let Some(issued) = self.issued_by_domain.get(domain(&site.host)) {
                limits.push((
                    CERTIFICATES_FOR_DOMAIN.allows_at(issued),
                    "certificates for the domain",
                ));
            }
        }
        limits.into_iter().max().unwrap_or_default()
    }
}
