//! The state machine that orders and renews certificates by ACME (RFC 8555). The holder of the catalog lease runs it,
//! one step at a time.
//!
//! Everything that a successor needs is in the catalog: the account, each order with its key, and the backoff. A
//! request that counts towards a rate limit is stored before it is sent. In-memory state only paces the requests that
//! do not count. The time of day comes from the CA, so a node's wrong clock neither hastens nor delays an order.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_protocol::credentials::tls::{Account, Issuer, Registration, Site, TlsChange};
use shoal_protocol::http::AcmeSettings;
use shoal_protocol::write::Write;
use shoal_protocol::{Key, NodeId, Stamp, Time, WallTime};
use tracing::debug;

use super::declared::{Declared, check_orderable};
use crate::limits::backoff;
use crate::state::store::Store;

mod call;
mod diagnosis;
pub(super) mod dns_job;
pub(super) mod limits;
mod transition;

pub use call::{Call, Failure, Operation, Reply, Unreachable};

use dns_job::DnsJob;
use limits::{HOUR, Usage};
use transition::{MINUTE, Next, RENEWAL_INFO_INTERVAL, Transition};

/// Time after which the CA's clock is read again.
const CLOCK_MAX_AGE: Duration = HOUR.saturating_mul(6);
/// Bounds on the backoff between polls of an order, self-checks, and attempts to read the directory.
const POLL_MIN: Duration = Duration::from_secs(1);
const POLL_MAX: Duration = Duration::from_secs(120);

/// What the shell does next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Make this call, and pass its result to [`Acme::handle_reply`].
    Call(Box<Call>),
    /// Submit this write, and call [`Acme::handle_written`] if it succeeds.
    Write(Write),
    /// Wait this long, or until the catalog changes.
    Wait(Duration),
}

/// In-memory state, which lasts for one term of the catalog lease.
#[derive(Debug, Default)]
pub struct Acme {
    settings: Option<AcmeSettings>,
    /// The CA's time of day, and when it was read.
    clock: Option<(WallTime, Time)>,
    timers: BTreeMap<Key, Timer>,
    /// The changes that the last reply caused.
    changes: Vec<TlsChange>,
    /// The write that follows these changes. It is submitted once, as the next poll would cause it again.
    write: Option<Write>,
    follow_up: Option<FollowUp>,
    /// The version of the record for which a call is in flight.
    version: Option<Stamp>,
}

/// A call that may only be made once the preceding changes are stored.
#[derive(Debug)]
struct FollowUp {
    call: Call,
    are_changes_durable: bool,
}

/// The order in which sites are processed. Fields are compared from the top, and the lowest rank goes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    wait: Duration,
    /// Open orders are finished before new ones are placed.
    has_no_order: bool,
    /// Sites that need a certificate go before those that only need a revocation or a renewal window.
    is_before_renewal: bool,
    /// The site that has waited longest goes first, so that none is starved.
    waiting_since: Time,
}

/// The backoff state of the calls for one record.
#[derive(Debug, Clone, Copy, Default)]
struct Timer {
    until: Time,
    /// Number of consecutive calls that found nothing new.
    polls: u32,
    /// Time of the next call that no order depends on: for a renewal window, or a contact address.
    ask_again_at: Time,
    /// Number of consecutive such calls that got no verdict.
    unanswered: u32,
}

impl Acme {
    /// Returns the next step.
    pub fn next_step(&mut self, store: &Store, now: Time) -> Step {
        if !self.changes.is_empty() {
            return Step::Write(Write::UpdateTls {
                changes: std::mem::take(&mut self.changes),
            });
        }

        if let Some(write) = self.write.take() {
            return Step::Write(write);
        }

        // If the write failed, drop its follow-up and decide again from the stored records.
        if let Some(follow_up) = self.follow_up.take()
            && follow_up.are_changes_durable
        {
            return self.start(follow_up.call, store);
        }

        let mut declared = Declared::new(store);
        declared
            .issuers
            .retain(|host, issuer| is_orderable(host, issuer));
        if declared.issuers.is_empty() {
            return Step::Wait(HOUR);
        }

        let settings = &declared.settings.acme;
        let mut account = account(settings, store);
        let former_settings = self.settings.replace(settings.clone());
        if former_settings.is_some_and(|former| former != *settings) {
            // The user may have removed the cause of a failure.
            debug!("the ACME settings have changed; ending the account's backoff");
            account.backoff.until = WallTime(0);
            *self = Self {
                changes: Vec::from_iter(store.tls_change(account)),
                ..Self::default()
            };
            return self.next_step(store, now);
        }

        // A running backoff is kept even without a record, because a record is only stored once it has changed.
        self.timers
            .retain(|key, timer| now < timer.until || store.tls_version(*key).is_some());
        let (wait, call) = self.earliest_call(&declared, &account, store, now);
        if !wait.is_zero() {
            return Step::Wait(wait.min(HOUR));
        }

        // A registration counts towards a rate limit, so it is stored before it is sent.
        if call.operation == Operation::Register
            && let Some(time) = self.ca_time(now)
        {
            limits::record(&mut account.registered, time);
            self.follow_up = Some(FollowUp {
                call,
                are_changes_durable: false,
            });
            return Step::Write(Write::UpdateTls {
                changes: Vec::from_iter(store.tls_change(account)),
            });
        }

        self.start(call, store)
    }

    /// Records that the last [`Step::Write`] is durable.
    pub fn handle_written(&mut self) {
        if let Some(follow_up) = &mut self.follow_up {
            follow_up.are_changes_durable = true;
        }
    }

    /// Handles the result of the last [`Step::Call`]. Drops it if the record has changed in the meantime.
    pub fn handle_reply(
        &mut self,
        call: Call,
        reply: Result<Reply, Failure>,
        store: &Store,
        is_down: impl Fn(NodeId) -> bool,
        now: Time,
    ) {
        if store.tls_version(call.record) != self.version {
            debug!(host = %call.host, "dropping an ACME reply, as its record has changed");
            return;
        }

        if let Ok(Reply::Clock(time)) = reply {
            self.clock = Some((time, now));
        }
        let time = self.ca_time(now).unwrap_or_default();

        let timer = self.timers.entry(call.record).or_default();
        let account = account(&call.settings, store);
        let site = match store.site(call.record) {
            Some(site) => site.clone(),
            None => Site::new(call.host.clone(), Issuer::Acme(account.directory.clone())),
        };
        let mut transition = Transition {
            account,
            site,
            uses_dns: call.uses_dns,
            store,
            is_down: &is_down,
            now: time,
            polls: timer.polls,
        };
        let next = transition.apply(&call.operation, reply);

        self.changes.extend(store.tls_change(transition.account));
        let is_for_site = !call.host.is_empty();
        if is_for_site {
            self.changes.extend(store.tls_change(transition.site));
        }

        self.schedule(call, next, now);
    }

    /// Schedules what follows `call`: another call immediately, or a delay for its record.
    fn schedule(&mut self, call: Call, next: Next, now: Time) {
        if matches!(next, Next::Reconnect(_)) {
            // Forgetting the CA's time makes the next call read the directory.
            self.clock = None;
        }

        let timer = self.timers.entry(call.record).or_default();
        match next {
            Next::Continue => {
                *timer = Timer {
                    until: now,
                    ..Timer::default()
                }
            }
            Next::Call(operation) => {
                self.follow_up = Some(FollowUp {
                    call: Call { operation, ..call },
                    are_changes_durable: self.changes.is_empty(),
                });
            }
            Next::Write(write) => {
                self.write = Some(*write);
                self.schedule(call, Next::Poll(Duration::ZERO), now);
            }
            Next::Poll(at_least) | Next::Reconnect(at_least) => {
                timer.until =
                    now + backoff::exponential(POLL_MIN, POLL_MAX, timer.polls).max(at_least);
                timer.polls = timer.polls.saturating_add(1);
            }
            Next::AskAgain(after) => {
                timer.ask_again_at = now + after;
                timer.unanswered = 0;
            }
            Next::AskAgainSoon(at_least) => {
                let delay = backoff::exponential(MINUTE, RENEWAL_INFO_INTERVAL, timer.unanswered);
                timer.ask_again_at = now + delay.max(at_least);
                timer.unanswered = timer.unanswered.saturating_add(1);
            }
        }
    }

    fn start(&mut self, call: Call, store: &Store) -> Step {
        self.version = store.tls_version(call.record);
        Step::Call(Box::new(call))
    }

    fn ca_time(&self, now: Time) -> Option<WallTime> {
        self.clock.map(|(time, read_at)| time + now.since(read_at))
    }

    /// Returns the CA's time of day, unless its clock has to be read again.
    fn fresh_ca_time(&self, now: Time) -> Option<WallTime> {
        let (_, read_at) = self.clock?;
        if now.since(read_at) >= CLOCK_MAX_AGE {
            return None;
        }
        self.ca_time(now)
    }

    fn timer(&self, record: Key) -> Timer {
        self.timers.get(&record).copied().unwrap_or_default()
    }

    /// Returns the call that is due first, and the time until then. Calls for the clock and the account precede all
    /// calls for sites.
    fn earliest_call(
        &self,
        declared: &Declared,
        account: &Account,
        store: &Store,
        now: Time,
    ) -> (Duration, Call) {
        let settings = &declared.settings.acme;
        let timer = self.timer(Account::key_of(&account.directory));
        let Some(time) = self.fresh_ca_time(now) else {
            let call = account_call(settings, account, Operation::ReadClock);
            return (timer.until.since(now), call);
        };

        // The account's backoff delays all remaining calls.
        let backoff_until = account.backoff.until.max(account.backoff.retry_after);
        let account_wait = backoff_until.since(time);

        let Some(registration) = usable_registration(settings, account) else {
            let wait = limits::next_registration(account).since(time);
            let call = account_call(settings, account, Operation::Register);
            return (wait.max(account_wait), call);
        };
        if registration.email != settings.email && timer.ask_again_at <= now {
            let call = account_call(settings, account, Operation::UpdateContact);
            return (account_wait, call);
        }

        let usage = Usage::new(store, &account.directory);
        let job = DnsJob::find(store);
        let candidates = declared.sites(store).map(|(record, site)| {
            let (mut rank, operation) = self.rank_site(record, &site, &usage, time, now);
            if declared.dns_names.contains(&site.host) {
                let for_job = match (&job, &operation) {
                    (None, Operation::SelfCheck) => HOUR,
                    (None, Operation::Poll(order)) if !order.is_counted => HOUR,
                    (Some(job), Operation::Poll(_)) => {
                        job.wait_of(record, &site, declared, store, time)
                    }
                    _ => Duration::ZERO,
                };
                rank.wait = rank.wait.max(for_job);
            }
            (rank, record, site, operation)
        });
        let (rank, record, site, operation) = candidates
            .min_by_key(|(rank, ..)| *rank)
            .expect("the caller found a site");

        let call = Call {
            record,
            host: site.host.clone(),
            uses_dns: declared.dns_names.contains(&site.host),
            ..account_call(settings, account, operation)
        };
        (rank.wait.max(account_wait), call)
    }

    /// Returns a site's rank among all sites, and its next operation.
    fn rank_site(
        &self,
        record: Key,
        site: &Site,
        usage: &Usage<'_>,
        ca_time: WallTime,
        now: Time,
    ) -> (Rank, Operation) {
        let timer = self.timer(record);
        let renewal_info_in = timer.ask_again_at.since(now);
        let (due_in, operation) = next_operation(site, usage, renewal_info_in, ca_time);

        // A user's request skips the backoff between self-checks, but not the CA's `Retry-After`.
        let mut wait = due_in.max(site.backoff.retry_after.since(ca_time));
        let skips_backoff = operation == Operation::SelfCheck && limits::is_requested(site);
        if !skips_backoff {
            wait = wait.max(timer.until.since(now));
        }

        let rank = Rank {
            wait,
            has_no_order: site.order.is_none(),
            is_before_renewal: ca_time < site.renew_at,
            waiting_since: timer.until,
        };
        (rank, operation)
    }
}

fn is_orderable(host: &str, issuer: &Issuer) -> bool {
    matches!(issuer, Issuer::Acme(url) if check_orderable(host, url).is_ok())
}

/// Returns the stored account at the configured CA, or a new one.
fn account(settings: &AcmeSettings, store: &Store) -> Account {
    match store.acme_account(settings.directory()) {
        Some(account) => account.clone(),
        None => Account {
            directory: settings.directory().to_owned(),
            ..Account::default()
        },
    }
}

/// Returns the account's registration, unless the settings ask for a binding to another external account.
fn usable_registration<'a>(
    settings: &AcmeSettings,
    account: &'a Account,
) -> Option<&'a Registration> {
    let registration = account.registration.as_ref()?;
    if !settings.eab_id.is_empty() && settings.eab_id != registration.eab_id {
        return None;
    }
    Some(registration)
}

fn account_call(settings: &AcmeSettings, account: &Account, operation: Operation) -> Call {
    Call {
        settings: settings.clone(),
        registration: account.registration.clone(),
        record: Account::key_of(&account.directory),
        host: String::new(),
        uses_dns: false,
        operation,
    }
}

/// Returns a site's next operation, and the time until it is due.
fn next_operation(
    site: &Site,
    usage: &Usage<'_>,
    renewal_info_in: Duration,
    now: WallTime,
) -> (Duration, Operation) {
    if let Some(order) = &site.order {
        return (Duration::ZERO, Operation::Poll(order.clone()));
    }

    if let Some(certificate) = &site.certificate {
        // A certificate is revoked only once another has replaced it. A renewal that is due comes first, as the CA may
        // fail the revocation forever.
        if let Some(chain) = &site.revoke
            && *chain != certificate.chain
            && now < site.renew_at
        {
            return (Duration::ZERO, Operation::Revoke(chain.clone()));
        }
        // The CA may move the renewal window, so it is read again until the renewal is due.
        if renewal_info_in < site.renew_at.since(now) {
            let operation = Operation::RenewalInfo(certificate.chain.clone());
            return (renewal_info_in, operation);
        }
    }

    // An unreachable name is checked even during its backoff, so that a fix is noticed immediately.
    let allowed_at = if site.unreachable.is_some() && !limits::is_requested(site) {
        now
    } else {
        site.backoff.until.max(usage.next_order(site).0)
    };
    let due_in = site.renew_at.max(allowed_at).since(now);
    (due_in, Operation::SelfCheck)
}
