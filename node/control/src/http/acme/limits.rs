//! Keeps requests below the rate limits of Let's Encrypt, by the times that the records have.
//!
//! Each limit is a sliding window with a lower count than the CA's, which leaves room for a request that a former
//! holder of the lease still has under way.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_protocol::WallTime;
use shoal_protocol::tls::{Account, Issuer, Site};

use crate::http::declared::domain;
use crate::store::Store;

pub(super) const HOUR: Duration = Duration::from_secs(3600);
pub(super) const DAY: Duration = Duration::from_secs(86_400);
/// The longest window of a limit.
pub(in crate::http) const WEEK: Duration = Duration::from_secs(7 * 86_400);

/// Age after which an order is no longer validated.
pub(super) const VALIDATION_TIMEOUT: Duration = HOUR;

/// Upper bound on the times in one list of a record. No window holds more.
const TIMES_MAX: usize = 8;

/// The CA allows 10 accounts for an address in 3 hours.
const REGISTRATIONS: Limit = Limit {
    count: TIMES_MAX,
    window: HOUR.saturating_mul(3),
};
/// It allows 300 orders for an account in 3 hours.
const ORDERS: Limit = Limit {
    count: 250,
    window: HOUR.saturating_mul(3),
};
/// It allows 5 failed validations for a name in an hour, and an order may be validated late.
const ORDERS_FOR_NAME: Limit = Limit {
    count: 4,
    window: HOUR.saturating_add(VALIDATION_TIMEOUT),
};
/// A name that fails the self-check leaves half of that for when it is corrected.
const ORDERS_WHILE_UNREACHABLE: Limit = Limit {
    count: 2,
    ..ORDERS_FOR_NAME
};
/// It allows 5 certificates for a name in a week.
const CERTIFICATES_FOR_NAME: Limit = Limit {
    count: 4,
    window: WEEK,
};
/// It allows 50 certificates for a registered domain in a week, and renewals beyond that. Under a suffix such as
/// `co.uk` several domains count as one here, which errs on the safe side and needs no list of public suffixes.
const CERTIFICATES_FOR_DOMAIN: Limit = Limit {
    count: 48,
    window: WEEK,
};

#[derive(Debug, Clone, Copy)]
struct Limit {
    count: usize,
    window: Duration,
}

impl Limit {
    /// Returns when another event is allowed after these, which are in ascending order.
    fn allows_at(self, times: &[WallTime]) -> WallTime {
        times
            .iter()
            .nth_back(self.count - 1)
            .map_or(WallTime(0), |time| *time + self.window)
    }
}

/// Adds an event, and forgets those that no limit counts any more.
pub(super) fn record(times: &mut Vec<WallTime>, now: WallTime) {
    times.push(now);
    times.drain(..times.len().saturating_sub(TIMES_MAX));
}

/// Returns when another account may be registered.
pub(super) fn next_registration(account: &Account) -> WallTime {
    REGISTRATIONS.allows_at(&account.registered)
}

/// What all sites have used of one directory's limits.
#[derive(Debug, Default)]
pub(in crate::http) struct Usage<'a> {
    ordered: Vec<WallTime>,
    issued_by_domain: BTreeMap<&'a str, Vec<WallTime>>,
}

impl<'a> Usage<'a> {
    pub(in crate::http) fn new(store: &'a Store, directory: &str) -> Self {
        let mut usage = Self::default();
        // A company's own CA has all its names in one domain, and no such limit.
        let limits_domains = directory.contains(".letsencrypt.");
        let issuer = Issuer::Acme(directory.to_owned());
        for (_, site) in store.sites().filter(|(_, site)| site.issuer == issuer) {
            usage.ordered.extend(&site.ordered);
            if limits_domains {
                let open = site
                    .order
                    .as_ref()
                    .filter(|order| !order.is_counted)
                    .and(site.ordered.last());
                usage
                    .issued_by_domain
                    .entry(domain(&site.host))
                    .or_default()
                    .extend(site.issued.iter().chain(open));
            }
        }
        usage.ordered.sort();
        usage
            .issued_by_domain
            .values_mut()
            .for_each(|times| times.sort());
        usage
    }

    /// Returns when the site may place another order, and what is limited until then.
    pub(in crate::http) fn next_order(&self, site: &Site) -> (WallTime, &'static str) {
        // A CA that issues for hours expects to be asked that often.
        let lifetime = site
            .certificate
            .as_ref()
            .map_or(WEEK, |certificate| certificate.lifetime());
        let scaled = |limit: Limit| Limit {
            window: limit.window.min(lifetime),
            ..limit
        };
        let orders = if site.unreachable.is_some() {
            ORDERS_WHILE_UNREACHABLE
        } else {
            ORDERS_FOR_NAME
        };
        let of_domain = self
            .issued_by_domain
            .get(domain(&site.host))
            .filter(|_| site.certificate.is_none());
        let limits = [
            (ORDERS.allows_at(&self.ordered), "orders of the account"),
            (
                scaled(orders).allows_at(&site.ordered),
                "orders for the name",
            ),
            (
                scaled(CERTIFICATES_FOR_NAME).allows_at(&site.issued),
                "certificates for the name",
            ),
            (
                CERTIFICATES_FOR_DOMAIN.allows_at(of_domain.map_or(&[], Vec::as_slice)),
                "certificates for the domain",
            ),
        ];
        limits.into_iter().max().unwrap_or_default()
    }
}
