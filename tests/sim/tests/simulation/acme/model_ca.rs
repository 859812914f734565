//! A CA without cryptography, which panics as soon as one of Let's Encrypt's rate limits is exceeded.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use shoal_control::network::http::acme::{Call, Failure, Operation, Reply, Unreachable};
use shoal_protocol::WallTime;
use shoal_protocol::credentials::tls::{Certificate, Order, Registration, digest};
use shoal_protocol::object::Sealed;

pub const HOUR: Duration = Duration::from_hours(1);
pub const DAY: Duration = Duration::from_hours(24);

/// Time that a validation takes. Let's Encrypt shows the challenge as pending meanwhile, and refuses a second request.
const VALIDATION_TIME: Duration = Duration::from_secs(3);

/// Events, each with its host name.
type Log = Vec<(WallTime, String)>;

#[derive(Default)]
pub struct ModelCa {
    /// The problem with which validations fail.
    pub refusal: Option<&'static str>,
    /// The address at which self-checks fail.
    pub wrong_address: Option<IpAddr>,
    /// Age of a certificate at which its renewal window of an hour opens; `None` for a CA without ARI.
    pub window: Option<Duration>,
    /// End of a rate limit that another client has caused, and the orders that it refused.
    pub limited_until: WallTime,
    pub limited_requests: usize,
    /// The answer to orders for names that begin with `bad`.
    pub trouble: Option<Failure>,
    /// The answer to revocations.
    pub revocation_failure: Option<Failure>,
    /// Number of requests for a renewal window that are still to get no answer.
    pub window_outages: usize,
    /// Number of orders that named the certificate which they replace.
    pub replacements: usize,
    /// The text of the one TXT record for challenges.
    pub record: Option<String>,
    pub orders: Log,
    pub certificates: Log,
    /// The tokens that were taken from each bucket and had not come back at that time.
    buckets: BTreeMap<String, (f64, WallTime)>,
    /// The orders that replace a certificate in its window, which no limit counts.
    exempt: BTreeSet<usize>,
    /// What a poll of each order returns.
    states: Vec<Result<Reply, Failure>>,
    /// The end of each running validation, by its order.
    validations: BTreeMap<usize, WallTime>,
}

impl ModelCa {
    /// Takes a token from a bucket that allows `count` events in `period`.
    fn spend(&mut self, bucket: String, count: f64, period: Duration, now: WallTime) {
        let (taken, at) = self.buckets.entry(bucket.clone()).or_default();
        *taken = (*taken - count * now.since(*at).div_duration_f64(period)).max(0.0) + 1.0;
        *at = now;
        assert!(*taken <= count + 0.001, "too many {bucket}");
    }

    fn finish_validations(&mut self, now: WallTime) {
        for (order, _) in self.validations.extract_if(.., |_, end| *end <= now) {
            self.states[order] = self
                .refusal
                .map_or(Ok(Reply::Ready), |problem| Err(refusal(problem)));
        }
    }

    pub fn response(&mut self, call: &Call, now: WallTime) -> Result<Reply, Failure> {
        let host = call.host.as_str();
        if let (Operation::NewOrder(_), Some(trouble)) = (&call.operation, &self.trouble)
            && host.starts_with("bad")
        {
            return Err(trouble.clone());
        }

        let is_renewal = self.certificates.iter().any(|(_, name)| name == host);
        let event = (now, call.host.clone());
        let key = Sealed {
            key_generation: 1,
            data: Vec::new(),
        };
        let number = |order: &Order| order.url.parse::<usize>().expect("this CA made the URL");
        self.finish_validations(now);
        match &call.operation {
            Operation::ReadClock => Ok(Reply::Clock(now)),
            Operation::Register => {
                self.spend("accounts".to_owned(), 10.0, HOUR * 3, now);
                let [url, thumbprint, email, eab_id] = Default::default();
                Ok(Reply::Registered(Registration {
                    url,
                    key,
                    thumbprint,
                    email,
                    eab_id,
                }))
            }
            Operation::SelfCheck => {
                Ok(Reply::Checked(self.wrong_address.map_or(Ok(()), |it| {
                    Err(Unreachable::Address(it, String::new()))
                })))
            }
            Operation::NewOrder(_) if now < self.limited_until => {
                self.limited_requests += 1;
                Err(Failure {
                    retry_after: Some(self.limited_until.since(now)),
                    ..refusal("rateLimited")
                })
            }
            Operation::NewOrder(replaced) => {
                self.replacements += usize::from(replaced.is_some());
                if let Some((chain, age)) = replaced.as_ref().zip(self.window)
                    && WallTime::parse(chain).expect("this CA made the chain") + age <= now
                {
                    self.exempt.insert(self.states.len());
                }
                if !is_renewal {
                    self.spend("orders".to_owned(), 300.0, HOUR * 3, now);
                }
                self.orders.push(event);
                self.states.push(Ok(Reply::Pending));
                Ok(Reply::Ordered(Order {
                    url: (self.states.len() - 1).to_string(),
                    key,
                    is_counted: false,
                }))
            }
            Operation::Poll(order) => match &self.states[number(order)] {
                Ok(Reply::Pending) if call.uses_dns => Ok(Reply::NeedsRecord(order.url.clone())),
                state => state.clone(),
            },
            Operation::Validate(order) => {
                assert!(
                    !call.uses_dns || self.record.as_ref() == Some(&order.url),
                    "the record is not set"
                );
                if self.validations.contains_key(&number(order)) {
                    return Err(refusal("conflict"));
                }
                // The validation has ended since the client's last poll.
                if self.states[number(order)] != Ok(Reply::Pending) {
                    return Ok(Reply::Processing(None));
                }

                if self.refusal.is_some() {
                    self.spend(format!("failed validations of {host}"), 5.0, HOUR, now);
                }
                self.validations
                    .insert(number(order), now + VALIDATION_TIME);
                Ok(Reply::Processing(None))
            }
            Operation::Finalize(order) => {
                if !self.exempt.contains(&number(order)) {
                    self.spend(format!("certificates for {host}"), 5.0, DAY * 7, now);
                }
                if !is_renewal {
                    let labels = if host.ends_with(".co.uk") { 3 } else { 2 };
                    let domain: Vec<_> = host.rsplit('.').take(labels).collect();
                    self.spend(format!("certificates in {domain:?}"), 50.0, DAY * 7, now);
                }
                self.certificates.push(event);
                let chain = now.to_string();
                let issuer_name = "model".to_owned();
                let not_after = now + DAY * 90;
                let issued = Certificate {
                    id: digest(&chain),
                    chain,
                    key,
                    issuer_name,
                    not_before: now,
                    not_after,
                };
                let before =
                    std::mem::replace(&mut self.states[number(order)], Ok(Reply::Issued(issued)));
                assert_eq!(before, Ok(Reply::Ready));
                Ok(Reply::Processing(None))
            }
            Operation::RenewalInfo(_) if self.window_outages > 0 => {
                self.window_outages -= 1;
                Err(Failure {
                    problem: None,
                    ..refusal("timeout")
                })
            }
            Operation::RenewalInfo(chain) => {
                let age = self.window.ok_or_else(|| refusal("malformed"))?;
                let start = WallTime::parse(chain).expect("this CA made the chain") + age;
                Ok(Reply::RenewalWindow {
                    start,
                    end: start + HOUR,
                    retry_after: None,
                })
            }
            Operation::Revoke(_) => Err(self
                .revocation_failure
                .clone()
                .expect("nobody asked for a revocation")),
            Operation::UpdateContact => {
                panic!("nobody asked for {:?}", call.operation)
            }
        }
    }
}

fn refusal(problem: &str) -> Failure {
    Failure {
        problem: Some(problem.to_owned()),
        detail: problem.to_owned(),
        retry_after: None,
    }
}
