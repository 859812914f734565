//! Decides when the user's job sets the TXT record of a DNS-01 challenge (RFC 8555, 8.4).
//!
//! The job's record names the challenge of its last run, so a new holder of the catalog lease repeats no run and misses
//! no result. Sites take turns: a site keeps the job until its order has ended or its run has failed, since a name and
//! its wildcard need different values in one record. A failed run leaves the order open, so it uses up no limit.

use std::time::Duration;

use shoal_protocol::credentials::tls::{DnsChallenge, Site};
use shoal_protocol::spec::schedule::{Trigger, trigger_of};
use shoal_protocol::value::{Runs, ServiceObject};
use shoal_protocol::{Key, ServiceId, WallTime};

use super::limits::HOUR;
use crate::network::http::declared::Declared;
use crate::state::store::Store;

/// The job that sets the records.
pub(in crate::network::http) struct DnsJob<'a> {
    pub(super) id: ServiceId,
    name: &'a str,
    object: &'a ServiceObject,
    runs: &'a Runs,
}

/// What a site does about a challenge that the CA has not validated yet.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Decision {
    /// The job is running.
    Wait,
    Run,
    /// The run has failed in this way.
    BackOff(String),
    /// The record is set.
    Validate,
}

impl<'a> DnsJob<'a> {
    /// Returns the oldest job for challenges that is not scaled to 0.
    pub(in crate::network::http) fn find(store: &'a Store) -> Option<Self> {
        let jobs = store.services().filter(|(_, _, spec)| {
            trigger_of(spec) == Some(Trigger::DnsChallenge) && !spec.mode.kind().is_suspended()
        });
        let (id, object, spec) = jobs.min_by_key(|(_, object, _)| object.created)?;
        Some(Self {
            id,
            name: &spec.name,
            object,
            runs: object.runs.as_ref()?,
        })
    }

    /// Returns how long the order of a site has nothing to gain from asking the CA. A change of the job ends that time.
    pub(super) fn wait_of(
        &self,
        key: Key,
        site: &Site,
        declared: &Declared,
        store: &Store,
        now: WallTime,
    ) -> Duration {
        let last_site = self.object.dns_challenge.as_ref().map(|last| last.site);
        let is_taken = last_site
            .filter(|last| *last != key)
            .and_then(|last| store.site(last))
            .is_some_and(|other| self.is_kept_by(other, declared));
        if is_taken || self.runs.active().is_some() {
            return HOUR;
        }

        // A user may have corrected the job. Once it has worked again, no site has a reason to wait.
        let is_changed = self.object.run_index() < self.object.index;
        if is_changed || !self.runs.is_failing {
            return Duration::ZERO;
        }
        site.backoff.until.since(now)
    }

    pub(super) fn decide(&self, challenge: &DnsChallenge, site: &Site) -> Decision {
        if self.runs.active().is_some() {
            return Decision::Wait;
        }
        if self.object.dns_challenge.as_ref() != Some(challenge) {
            return Decision::Run;
        }

        let failure = self.runs.last_failure.as_ref();
        let Some(failure) = failure.filter(|_| self.runs.is_failing) else {
            return Decision::Validate;
        };
        // A site clears its backoff for each run, so it has one only once it has seen this failure.
        if site.backoff.until != WallTime(0) {
            return Decision::Run;
        }
        Decision::BackOff(format!(
            "job {0} failed to set the record {1}: {2}; see 'shoal service logs {0}'",
            self.name, challenge.name, failure.reason
        ))
    }

    /// Returns true while the site of the last run needs its record, or has yet to see that the run failed.
    fn is_kept_by(&self, site: &Site, declared: &Declared) -> bool {
        let is_wanted = declared.dns_names.contains(&site.host)
            && declared.issuers.get(&site.host) == Some(&site.issuer);
        let has_seen_failure = self.runs.is_failing && site.backoff.until != WallTime(0);
        is_wanted && site.order.is_some() && !has_seen_failure
    }
}
