//! A CA without cryptography, which panics as soon as one of Let's Encrypt's rate limits is reached.

use std::net::IpAddr;
use std::time::Duration;

use shoal_control::http::acme::{Call, Failure, Operation, Reply, Unreachable};
use shoal_protocol::WallTime;
use shoal_protocol::object::Sealed;
use shoal_protocol::tls::{Certificate, Order, Registration, digest};

pub const HOUR: Duration = Duration::from_secs(3600);
pub const DAY: Duration = Duration::from_secs(86_400);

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
    /// Number of orders that named the certificate which they replace.
    pub replacements: usize,
    pub orders: Log,
    pub certificates: Log,
    accounts: Log,
    failed_validations: Log,
    /// What a poll of each order returns.
    states: Vec<Result<Reply, Failure>>,
}

impl ModelCa {
    pub fn answer(&mut self, call: &Call, now: WallTime) -> Result<Reply, Failure> {
        let reply = self.perform(call, now);
        let host = call.host.as_str();
        let domain = host
            .rmatch_indices('.')
            .nth(1)
            .map_or(host, |(dot, _)| &host[dot..]);
        let week = DAY * 7;
        let count = |log: &Log, window, counts: &dyn Fn(&str) -> bool| {
            log.iter()
                .filter(|(at, name)| now.since(*at) < window && counts(name))
                .count()
        };
        assert!(count(&self.accounts, HOUR * 3, &|_| true) < 10, "accounts");
        assert!(count(&self.orders, HOUR * 3, &|_| true) < 300, "orders");
        assert!(
            count(&self.failed_validations, HOUR, &|name| name == host) < 5,
            "failed validations of {host}"
        );
        assert!(
            count(&self.certificates, week, &|name| name == host) < 5,
            "certificates for {host}"
        );
        assert!(
            host.is_empty() || count(&self.certificates, week, &|name| name.ends_with(domain)) < 50,
            "{domain}"
        );
        reply
    }

    fn perform(&mut self, call: &Call, now: WallTime) -> Result<Reply, Failure> {
        let event = (now, call.host.clone());
        let key = Sealed {
            key_generation: 1,
            data: Vec::new(),
        };
        let number = |order: &Order| order.url.parse::<usize>().expect("this CA made the URL");
        match &call.operation {
            Operation::ReadClock => Ok(Reply::Clock(now)),
            Operation::Register => {
                self.accounts.push(event);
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
                self.orders.push(event);
                self.states.push(Ok(Reply::Pending));
                Ok(Reply::Ordered(Order {
                    url: (self.states.len() - 1).to_string(),
                    key,
                    is_counted: false,
                }))
            }
            Operation::Poll(order) => self.states[number(order)].clone(),
            Operation::Validate(order) => {
                self.failed_validations.extend(self.refusal.map(|_| event));
                let next = self
                    .refusal
                    .map_or(Ok(Reply::Ready), |problem| Err(refusal(problem)));
                assert_eq!(
                    std::mem::replace(&mut self.states[number(order)], next),
                    Ok(Reply::Pending)
                );
                Ok(Reply::Processing(None))
            }
            Operation::Finalize(order) => {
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
            Operation::RenewalInfo(chain) => {
                let age = self.window.ok_or_else(|| refusal("malformed"))?;
                let start = WallTime::parse(chain).expect("this CA made the chain") + age;
                Ok(Reply::RenewalWindow {
                    start,
                    end: start + HOUR,
                    retry_after: None,
                })
            }
            Operation::UpdateContact | Operation::Revoke(_) => {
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
