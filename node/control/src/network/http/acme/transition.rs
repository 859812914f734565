//! Applies the result of one ACME operation to the records of the account and the site.

use std::time::Duration;

use shoal_protocol::credentials::tls::{Account, Backoff, DnsChallenge, Site};
use shoal_protocol::write::Write;
use shoal_protocol::{NodeId, WallTime};
use tracing::debug;

use super::call::{Failure, Operation, Reply, Unreachable};
use super::diagnosis;
use super::dns_job::{Decision, DnsJob};
use super::limits::{self, DAY, HOUR, Usage, VALIDATION_TIMEOUT, WEEK};
use crate::limits::backoff;
use crate::state::store::Store;

pub(super) const MINUTE: Duration = Duration::from_secs(60);

/// Bounds on the backoff after the CA refused a name or the account.
const AFTER_REFUSAL: (Duration, Duration) = (MINUTE, DAY);
/// Bounds on the backoff after the job for DNS records failed.
const AFTER_FAILED_JOB: (Duration, Duration) = (Duration::from_secs(10), HOUR);
/// Bounds on the backoff after the CA gave no verdict.
const AFTER_OUTAGE: (Duration, Duration) = (Duration::from_secs(1), MINUTE.saturating_mul(15));
/// Added to each `Retry-After`, since the CA's clock is only known to the second.
const CLOCK_ERROR: Duration = Duration::from_secs(2);
/// How long a failing self-check delays an order. Behind NAT, the CA may reach an address that the cluster cannot.
const SELF_CHECK_GRACE: Duration = MINUTE;
/// Default interval between reads of the renewal window, if the CA specifies none.
pub(super) const RENEWAL_INFO_INTERVAL: Duration = HOUR.saturating_mul(6);

/// The longest `Retry-After` that may come from the account's rate limit, which refills one order every 36 s.
const ACCOUNT_PAUSE_MAX: Duration = MINUTE.saturating_mul(2);

/// What follows an operation, once the changed records are stored.
#[derive(Debug)]
pub(super) enum Next {
    /// Decide again from the records.
    Continue,
    /// Perform this operation immediately.
    Call(Operation),
    /// Submit this write, and then do as for [`Next::Poll`].
    Write(Box<Write>),
    /// Repeat the operation after an exponential backoff of at least this long.
    Poll(Duration),
    /// Repeat the operation after this time. Orders continue meanwhile.
    AskAgain(Duration),
    /// Repeat it after an exponential backoff of at least this long. Orders continue meanwhile (RFC 9773, 4.3.3).
    AskAgainSoon(Duration),
    /// Like [`Next::Poll`], but read the directory first, so that no order is wasted on a CA that is down.
    Reconnect(Duration),
}

/// The records that an operation changes.
pub(super) struct Transition<'a> {
    pub(super) account: Account,
    pub(super) site: Site,
    pub(super) uses_dns: bool,
    pub(super) store: &'a Store,
    pub(super) is_down: &'a dyn Fn(NodeId) -> bool,
    /// The time according to the CA's clock.
    pub(super) now: WallTime,
    /// Number of consecutive calls before this one that found nothing new.
    pub(super) polls: u32,
}

impl Transition<'_> {
    pub(super) fn apply(&mut self, operation: &Operation, reply: Result<Reply, Failure>) -> Next {
        let reply = match reply {
            Ok(reply) => reply,
            Err(failure) => return self.fail(operation, &failure),
        };

        // These replies prove that the CA accepts the account.
        if matches!(
            reply,
            Reply::Registered(_) | Reply::Ordered(_) | Reply::Issued(_) | Reply::Revoked
        ) {
            self.account.backoff = Backoff::default();
            // The error of a refused name stays until it gets a certificate. Others, such as an outage, are obsolete.
            if self.site.backoff.failures == 0 {
                self.site.backoff.error.clear();
            }
        }

        match reply {
            Reply::Clock(_) => self.account.unreachable.clear(),
            Reply::Registered(registration) => self.account.registration = Some(registration),
            Reply::Checked(outcome) => return self.order_if_allowed(outcome),
            Reply::Ordered(order) => self.site.order = Some(order),
            Reply::Pending => return self.validate(),
            Reply::NeedsRecord(value) => return self.set_record(value),
            Reply::Ready => return self.finalize(),
            Reply::Processing(_) if self.order_age() >= DAY => {
                self.refuse_site(
                    "the CA did not finish the order in a day; wait, or use another CA".to_owned(),
                );
            }
            Reply::Processing(retry_after) => {
                return Next::Poll(retry_after.unwrap_or_default().min(DAY));
            }
            Reply::Issued(certificate) => self.site.install(certificate),
            Reply::RenewalWindow {
                start,
                end,
                retry_after,
            } => {
                self.schedule_renewal(start, end);
                let interval = retry_after.unwrap_or(RENEWAL_INFO_INTERVAL);
                return Next::AskAgain(interval.clamp(MINUTE, DAY));
            }
            Reply::Revoked => self.site.revoke = None,
        }
        Next::Continue
    }

    /// Records the result of a self-check, and places an order unless a backoff or a rate limit delays it.
    fn order_if_allowed(&mut self, self_check: Result<(), Unreachable>) -> Next {
        let site = &mut self.site;
        let is_requested = limits::is_requested(site);
        match self_check {
            Ok(()) if site.unreachable.is_some() => {
                debug!(host = %site.host, "a name passes the self-check again");
                site.unreachable = None;
                // The cause of earlier failures may be fixed, so the backoff ends. For a user's request the field
                // holds the sentinel `REQUESTED`, which has to stay.
                if !is_requested {
                    site.backoff.until = WallTime(0);
                }
            }
            Ok(()) => {}
            // The ingress nodes may not have received the route or the account yet.
            Err(_) if self.polls == 0 => return Next::Poll(Duration::ZERO),
            Err(cause) => {
                let (_, text) = site.unreachable.get_or_insert((self.now, String::new()));
                *text = diagnosis::of_self_check(&site.host, &cause, self.store, self.is_down);
            }
        }

        let held_until = match &site.unreachable {
            Some((since, _)) if !is_requested => *since + SELF_CHECK_GRACE,
            Some(_) | None => self.now,
        };
        let (allowed_at, _) = Usage::new(self.store, &self.account.directory).next_order(site);
        if self.now < allowed_at.max(held_until).max(site.backoff.until) {
            return Next::Poll(Duration::ZERO);
        }

        // This also clears the sentinel of a user's request, which this order fulfils.
        site.backoff.until = WallTime(0);
        limits::record(&mut site.ordered, self.now);
        if site.unreachable.is_some() {
            debug!(host = %site.host, is_requested, "ordering although the self-check fails");
        }

        let replaced = site.certificate.as_ref().map(|old| old.chain.clone());
        Next::Call(Operation::NewOrder(replaced))
    }

    /// Has the user's job set the record of a challenge, and asks for the validation once it has succeeded.
    fn set_record(&mut self, value: String) -> Next {
        if self.order_age() >= VALIDATION_TIMEOUT {
            return self.validate();
        }
        let Some(job) = DnsJob::find(self.store) else {
            return Next::Poll(Duration::ZERO);
        };

        let host = &self.site.host;
        let challenge = DnsChallenge::new(Site::key_of(host, &self.site.issuer), host, value);
        match job.decide(&challenge, &self.site) {
            Decision::Wait => Next::Poll(Duration::ZERO),
            Decision::Run => {
                debug!(%host, record = challenge.name, "running the job that sets a DNS record");
                self.site.backoff.until = WallTime(0);
                Next::Write(Box::new(Write::RunForDnsChallenge {
                    id: job.id,
                    challenge,
                }))
            }
            Decision::BackOff(error) => {
                debug!(%host, error, "pausing an order, as its DNS record was not set");
                back_off(&mut self.site.backoff, AFTER_FAILED_JOB, error, self.now);
                Next::Continue
            }
            Decision::Validate => self.validate(),
        }
    }

    fn validate(&mut self) -> Next {
        if self.order_age() >= VALIDATION_TIMEOUT {
            debug!(host = %self.site.host, "giving up an order that is too old to validate");
            self.site.order = None;
            return Next::Continue;
        }

        match &self.site.order {
            Some(order) => Next::Call(Operation::Validate(order.clone())),
            None => Next::Continue,
        }
    }

    fn finalize(&mut self) -> Next {
        let Some(order) = &mut self.site.order else {
            return Next::Continue;
        };

        // The certificate is counted before it is requested. If a counted order is still ready, that request had no
        // effect, and this one takes its place in the count.
        if order.is_counted {
            self.site.issued.pop();
        }
        order.is_counted = true;
        limits::record(&mut self.site.issued, self.now);

        Next::Call(Operation::Finalize(order.clone()))
    }

    /// Chooses a time in the CA's window. The jitter derives from the certificate's ID, so all lease holders agree.
    fn schedule_renewal(&mut self, start: WallTime, end: WallTime) {
        let Some(certificate) = &self.site.certificate else {
            return;
        };
        if end <= start {
            debug!(host = %self.site.host, "ignoring an empty renewal window");
            return;
        }

        // Whatever the CA suggests, leave an eighth of the lifetime for failed attempts.
        let latest = certificate.not_before + certificate.lifetime() / 8 * 7;
        let jitter = certificate.id as u64 % (end.0 - start.0);
        self.site.renew_at = WallTime(start.0 + jitter).min(latest);
        debug!(host = %self.site.host, at = %self.site.renew_at, "scheduled a renewal");
    }

    fn fail(&mut self, operation: &Operation, failure: &Failure) -> Next {
        let error = diagnosis::of_failure(failure, self.uses_dns);
        let retry_after = failure
            .retry_after
            .map(|delay| delay.min(WEEK) + CLOCK_ERROR);
        let asked = retry_after.unwrap_or_default();

        // A problem of `None` means that the CA gave no verdict, so the same request may succeed later.
        match (operation, failure.problem.as_deref()) {
            (Operation::ReadClock, _) => {
                self.account.unreachable = error;
                return Next::Poll(asked);
            }
            (Operation::RenewalInfo(_) | Operation::UpdateContact, None) => {
                return Next::AskAgainSoon(asked);
            }
            (Operation::RenewalInfo(_) | Operation::UpdateContact, Some(_)) => {
                return Next::AskAgain(RENEWAL_INFO_INTERVAL.max(asked));
            }
            (Operation::Register, None) => {
                self.account.backoff.retry_after = self.now + asked;
                back_off(&mut self.account.backoff, AFTER_OUTAGE, error, self.now);
                return Next::Reconnect(asked);
            }
            // Only this site backs off, as its name may be the cause. Reading the directory shows if the CA is down.
            (_, None) => {
                if self.order_age() >= DAY {
                    self.site.order = None;
                }
                self.site.backoff.retry_after = self.now + asked;
                self.site.backoff.error = error;
                return Next::Reconnect(asked);
            }
            (Operation::Register, Some(_)) => {
                // No account was created, so the attempt does not count towards the limit.
                self.account.registered.pop();
                self.account.backoff.retry_after = self.now + asked;
                back_off(&mut self.account.backoff, AFTER_REFUSAL, error, self.now);
            }
            (_, Some("accountDoesNotExist")) => {
                debug!("the CA does not know the account; registering another");
                self.account.registration = None;
                self.site.order = None;
            }
            (_, Some("rateLimited")) => self.obey_rate_limit(retry_after.unwrap_or(HOUR), error),
            (Operation::Revoke(_), Some("alreadyRevoked")) => self.site.revoke = None,
            (Operation::Revoke(_), Some(_)) => {
                self.site.revoke = None;
                self.site.backoff.error =
                    format!("failed to revoke the former certificate: {error}");
            }
            // The validation is running: Let's Encrypt shows its challenge as pending until it has a result. Or a former
            // holder has advanced the order in the meantime. A later poll will show either.
            (Operation::Validate(_), Some("conflict" | "malformed"))
            | (Operation::Finalize(_), Some("orderNotReady")) => {
                return Next::Poll(asked);
            }
            (Operation::Finalize(_), Some(_)) => {
                // The certificate that `finalize` counted was not issued.
                self.site.issued.pop();
                self.site.backoff.retry_after = self.now + asked;
                self.refuse_site(error);
            }
            (
                Operation::SelfCheck
                | Operation::NewOrder(_)
                | Operation::Poll(_)
                | Operation::Validate(_),
                Some(_),
            ) => {
                self.site.backoff.retry_after = self.now + asked;
                self.refuse_site(error);
            }
        }
        Next::Continue
    }

    /// Pauses the site, and the account too if the pause is short. The CA does not say which limit was hit. Account
    /// limits are short, and a long limit on one name must not block the renewal of others.
    fn obey_rate_limit(&mut self, pause: Duration, error: String) {
        let pauses_account = pause <= ACCOUNT_PAUSE_MAX;
        debug!(host = %self.site.host, ?pause, pauses_account, "pausing for the CA's rate limit");

        self.site.backoff.retry_after = self.now + pause;
        self.site.backoff.error.clone_from(&error);
        if pauses_account {
            self.account.backoff.retry_after = self.now + pause;
            self.account.backoff.error = error;
        }
    }

    /// Gives up the site's order after a refusal, and backs off before the next one.
    fn refuse_site(&mut self, error: String) {
        self.site.order = None;
        back_off(&mut self.site.backoff, AFTER_REFUSAL, error, self.now);
        debug!(host = %self.site.host, until = %self.site.backoff.until, "pausing the orders of a name");
    }

    fn order_age(&self) -> Duration {
        self.now
            .since(self.site.ordered.last().copied().unwrap_or_default())
    }
}

/// Counts a failure, and starts the backoff after it.
fn back_off(backoff: &mut Backoff, (min, max): (Duration, Duration), error: String, now: WallTime) {
    let delay = backoff::exponential(min, max, backoff.failures);
    backoff.failures = backoff.failures.saturating_add(1);
    backoff.until = now + delay;
    backoff.error = error;
}
