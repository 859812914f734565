//! The state machine that orders and renews certificates by ACME (RFC 8555). The holder of the catalog lease runs it,
//! one step at a time.
//!
//! All that a successor needs is in the catalog: the account, each order with its key, and the backoff. A request that
//! counts towards a rate limit is stored before it is sent. The machine's own memory only spaces out requests that are
//! free. Its time of day is the CA's, so a node's wrong clock neither hastens nor delays an order.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_protocol::http::AcmeSettings;
use shoal_protocol::tls::{Account, Issuer, Site, TlsChange};
use shoal_protocol::write::Write;
use shoal_protocol::{Key, NodeId, Stamp, Time, WallTime};

use super::declared::{Declared, check_orderable};
use crate::backoff;
use crate::store::Store;

mod call;
mod diagnosis;
pub(super) mod limits;
mod transition;

pub use call::{Call, Failure, Operation, Reply, Unreachable};

use limits::{HOUR, Usage};
use transition::{MINUTE, Next, RENEWAL_INFO_INTERVAL, Transition};

/// Time after which the CA's clock is read again.
const CLOCK_MAX_AGE: Duration = HOUR.saturating_mul(6);
/// Bounds on the pause between polls of an order, self-checks, and attempts to read the directory.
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

/// The memory of one term of the catalog lease.
#[derive(Debug, Default)]
pub struct Acme {
    settings: Option<AcmeSettings>,
    /// The CA's time of day, and when it was read.
    clock: Option<(WallTime, Time)>,
    timers: BTreeMap<Key, Timer>,
    /// The changes that the last reply caused.
    changes: Vec<TlsChange>,
    /// The call that follows them, and whether they are durable.
    follow_up: Option<(Call, bool)>,
    /// The version of the record for which a call is under way.
    version: Option<Stamp>,
}

/// The pauses after the last calls for a record.
#[derive(Debug, Clone, Copy, Default)]
struct Timer {
    until: Time,
    /// Number of calls in a row that found nothing new.
    polls: u32,
    /// Time of the next call that no order depends on: for a renewal window, or a contact address.
    ask_again_at: Time,
    /// Number of such calls in a row that got no verdict.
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
        if let Some((call, true)) = self.follow_up.take() {
            return self.start(call, store);
        }
        let mut declared = Declared::new(store);
        declared
            .issuers
            .retain(|host, issuer| matches!(issuer, Issuer::Acme(url) if check_orderable(host, url).is_ok()));
        if declared.issuers.is_empty() {
            return Step::Wait(HOUR);
        }
        let settings = &declared.settings.acme;
        let mut account = account(settings, store);
        if self
            .settings
            .replace(settings.clone())
            .is_some_and(|before| before != *settings)
        {
            // The user may have removed the cause of a failure.
            account.backoff.until = WallTime(0);
            *self = Self {
                changes: Vec::from_iter(store.tls_change(account)),
                ..Self::default()
            };
            return self.next_step(store, now);
        }
        self.timers
            .retain(|key, timer| now < timer.until || store.tls_version(*key).is_some());
        let (wait, call) = self.earliest_call(&declared, &account, store, now);
        if !wait.is_zero() {
            return Step::Wait(wait.min(HOUR));
        }
        if let (Operation::Register, Some(time)) = (&call.operation, self.ca_time(now)) {
            limits::record(&mut account.registered, time);
            self.follow_up = Some((call, false));
            return Step::Write(Write::UpdateTls {
                changes: Vec::from_iter(store.tls_change(account)),
            });
        }
        self.start(call, store)
    }

    /// Notes that the last [`Step::Write`] is durable.
    pub fn handle_written(&mut self) {
        if let Some((_, is_durable)) = &mut self.follow_up {
            *is_durable = true;
        }
    }

    /// Takes the result of the last [`Step::Call`]. It is dropped if the record has changed meanwhile.
    pub fn handle_reply(
        &mut self,
        call: Call,
        reply: Result<Reply, Failure>,
        store: &Store,
        is_down: impl Fn(NodeId) -> bool,
        now: Time,
    ) {
        if store.tls_version(call.record) != self.version {
            return;
        }
        if let Ok(Reply::Clock(time)) = reply {
            self.clock = Some((time, now));
        }
        let time = self.ca_time(now).unwrap_or_default();
        let timer = self.timers.entry(call.record).or_default();
        let account = account(&call.settings, store);
        let new_site = || Site::new(call.host.clone(), Issuer::Acme(account.directory.clone()));
        let site = store.site(call.record).cloned().unwrap_or_else(new_site);
        let mut transition = Transition {
            account,
            site,
            store,
            is_down: &is_down,
            now: time,
            polls: timer.polls,
        };
        let next = transition.apply(&call.operation, reply);
        self.changes.extend(store.tls_change(transition.account));
        if !call.host.is_empty() {
            self.changes.extend(store.tls_change(transition.site));
        }
        if matches!(next, Next::Reconnect(_)) {
            self.clock = None;
        }
        match next {
            Next::Continue => {
                *timer = Timer {
                    until: now,
                    ..Timer::default()
                }
            }
            Next::Call(operation) => {
                self.follow_up = Some((Call { operation, ..call }, self.changes.is_empty()))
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
                let pause = backoff::exponential(MINUTE, RENEWAL_INFO_INTERVAL, timer.unanswered);
                timer.ask_again_at = now + pause.max(at_least);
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

    /// Returns the call that is due first, and the time until then.
    fn earliest_call(
        &self,
        declared: &Declared,
        account: &Account,
        store: &Store,
        now: Time,
    ) -> (Duration, Call) {
        let timer = |key| self.timers.get(&key).copied().unwrap_or_default();
        let settings = &declared.settings.acme;
        let record = Account::key_of(&account.directory);
        let call = |operation| {
            let registration = account.registration.clone();
            Call {
                settings: settings.clone(),
                registration,
                record,
                host: String::new(),
                operation,
            }
        };
        let is_fresh = self
            .clock
            .is_some_and(|(_, read_at)| now.since(read_at) < CLOCK_MAX_AGE);
        let Some(time) = self.ca_time(now).filter(|_| is_fresh) else {
            return (timer(record).until.since(now), call(Operation::ReadClock));
        };
        let paused = account
            .backoff
            .until
            .max(account.backoff.retry_after)
            .since(time);
        let is_bound = |eab_id: &str| settings.eab_id.is_empty() || settings.eab_id == eab_id;
        let Some(registration) = account
            .registration
            .as_ref()
            .filter(|it| is_bound(&it.eab_id))
        else {
            return (
                paused.max(limits::next_registration(account).since(time)),
                call(Operation::Register),
            );
        };
        if registration.email != settings.email && timer(record).ask_again_at <= now {
            return (paused, call(Operation::UpdateContact));
        }
        let usage = Usage::new(store, &account.directory);
        let candidates = declared.sites(store).map(|(key, site)| {
            let timer = timer(key);
            let (wait, operation) =
                next_operation(&site, &usage, timer.ask_again_at.since(now), time);
            let mut wait = wait.max(site.backoff.retry_after.since(time));
            if operation != Operation::SelfCheck || !limits::is_requested(&site) {
                wait = wait.max(timer.until.since(now));
            }
            // Open orders go first, then what is due. Among equals, the site that has waited longest does.
            (
                (
                    wait,
                    site.order.is_none(),
                    time < site.renew_at,
                    timer.until,
                ),
                key,
                site,
                operation,
            )
        });
        let ((wait, ..), record, site, operation) = candidates
            .min_by_key(|(rank, ..)| *rank)
            .expect("the caller found a site");
        (
            wait.max(paused),
            Call {
                record,
                host: site.host.clone(),
                ..call(operation)
            },
        )
    }
}

fn account(settings: &AcmeSettings, store: &Store) -> Account {
    let new = || Account {
        directory: settings.directory().to_owned(),
        ..Account::default()
    };
    store
        .acme_account(settings.directory())
        .cloned()
        .unwrap_or_else(new)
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
        if let Some(chain) = site
            .revoke
            .as_ref()
            .filter(|chain| **chain != certificate.chain)
        {
            return (Duration::ZERO, Operation::Revoke(chain.clone()));
        }
        if renewal_info_in < site.renew_at.since(now) {
            return (
                renewal_info_in,
                Operation::RenewalInfo(certificate.chain.clone()),
            );
        }
    }
    // An unreachable name is checked during its backoff too, to notice at once when it is corrected.
    let allowed_at = if site.unreachable.is_some() && !limits::is_requested(site) {
        now
    } else {
        site.backoff.until.max(usage.next_order(site).0)
    };
    (
        site.renew_at.max(allowed_at).since(now),
        Operation::SelfCheck,
    )
}
