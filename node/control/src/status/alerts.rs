//! Decides what is sent to the cluster's webhook, and when its heartbeat is sent.
//!
//! An alert fires once its problem has lasted for the delay, and is resolved once the problem has been gone for as
//! long. Shorter gaps do not count, so a flapping problem is one alert. Firing alerts are stored in the catalog. The
//! timers here are not, so a new lease holder waits for the delay again.
//!
//! An event is sent once, without a delay. It is never resolved, and does not stop the heartbeat.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_protocol::Time;
use shoal_protocol::value::Alerts;

use crate::limits::backoff;
use crate::state::store::Store;
use crate::status::findings::{EVENT, Findings, Problem, one_line};

mod local_problems;
pub mod payload;

pub use local_problems::{LocalProblems, naming_node, of_other_node};

/// The delay of a cluster that sets none.
pub const DELAY_DEFAULT: Duration = Duration::from_secs(60);

/// Bounds of the time between two observations, which is a tenth of the delay.
const INTERVAL_MIN: Duration = Duration::from_millis(500);
const INTERVAL_MAX: Duration = Duration::from_secs(5);

/// Upper bound on the time between two attempts to deliver a message.
const RETRY_MAX: Duration = Duration::from_mins(5);

/// Time between two heartbeats, unless the delay is shorter.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(60);

/// Upper bound on the alerts that fire at once. Further problems wait until others are resolved.
const FIRING_MAX: usize = 256;

/// Upper bound on the bytes of a message; further lines go into the next one. Discord accepts 2000 characters.
const MESSAGE_BYTES_MAX: usize = 1900;

/// Returns the time between two observations.
pub fn interval(delay: Duration) -> Duration {
    (delay / 10).clamp(INTERVAL_MIN, INTERVAL_MAX)
}

/// The observations of the node that sends alerts.
#[derive(Debug, Default)]
pub struct Alerter {
    observed: BTreeMap<String, Observed>,
    failed_deliveries: u32,
    retry_at: Time,
    next_heartbeat: Time,
}

#[derive(Debug)]
struct Observed {
    since: Time,
    gone_since: Option<Time>,
    /// The cause, set once the problem has lasted for the delay. It is then reported even if the problem ends before
    /// the webhook responds.
    cause: Option<String>,
}

/// What has to be sent after an observation.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Due {
    /// The message for the webhook.
    pub message: Option<Message>,
    /// True if a heartbeat is due.
    pub heartbeat: bool,
}

/// A message for the webhook.
#[derive(Debug, PartialEq, Eq)]
pub struct Message {
    /// One line for each alert that fires or is resolved.
    pub text: String,
    /// The alerts that fire once the message is delivered.
    firing: BTreeMap<String, String>,
}

impl Alerter {
    /// Records the current problems, and returns what has to be sent because of them.
    pub fn observe(
        &mut self,
        problems: Vec<Problem>,
        alerts: &mut Alerts,
        delay: Duration,
        now: Time,
    ) -> Due {
        let mut present: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for problem in problems {
            // An alert is not resolved just because a later problem explains it.
            for consequence in &problem.consequences {
                if consequence.key != problem.key && alerts.firing.contains_key(&consequence.key) {
                    present
                        .entry(consequence.key.clone())
                        .or_default()
                        .push(consequence.message.clone());
                }
            }

            let consequences = problem.consequence_lines();
            let lines = present.entry(problem.key).or_default();
            lines.push(problem.message);
            lines.extend(consequences);
        }
        let events: BTreeMap<String, Vec<String>> =
            present.extract_if(.., |key, _| is_event(key)).collect();
        // An event is stored only so that it is not sent twice, which cannot happen once it is no longer reported.
        alerts
            .firing
            .retain(|key, _| !is_event(key) || events.contains_key(key));

        self.update_observed(&present, alerts, delay, now);

        let message = compose_events(&events, alerts.firing.clone())
            .or_else(|| self.compose_alerts(&present, alerts.firing.clone(), delay, now));
        // With nothing left to send, no successful delivery would clear the error.
        if self.observed.is_empty() && message.is_none() {
            alerts.webhook_error = None;
        }

        let heartbeat = self.is_healthy(alerts, delay, now) && now >= self.next_heartbeat;
        if heartbeat {
            self.next_heartbeat = now + HEARTBEAT_INTERVAL.min(delay);
        }

        let is_backing_off = now < self.retry_at;
        Due {
            message: if is_backing_off { None } else { message },
            heartbeat,
        }
    }

    /// Updates the timers and the cause of each problem, and forgets those that ended without becoming an alert.
    fn update_observed(
        &mut self,
        present: &BTreeMap<String, Vec<String>>,
        alerts: &Alerts,
        delay: Duration,
        now: Time,
    ) {
        // Stored alerts are observed too, so that a new holder resolves those whose problem has already ended.
        let firing = alerts.firing.keys().filter(|key| !is_event(key));
        for key in present.keys().chain(firing) {
            self.observed.entry(key.clone()).or_insert(Observed {
                since: now,
                gone_since: None,
                cause: None,
            });
        }

        // A cause keeps its entry after the problem ends. Without a limit, entries would pile up while deliveries fail.
        let has_capacity = self.observed.len() <= FIRING_MAX;
        self.observed.retain(|key, observed| {
            if let Some(causes) = present.get(key) {
                observed.gone_since = None;
                if has_capacity && now.since(observed.since) >= delay {
                    observed.cause = Some(one_line(&causes.join("; ")));
                }
            } else {
                observed.gone_since.get_or_insert(now);
            }

            let is_recent = observed
                .gone_since
                .is_none_or(|since| now.since(since) < delay);
            is_recent || observed.cause.is_some() || alerts.firing.contains_key(key)
        });
    }

    /// Reports whether no alert fires, and no current problem has lasted for the delay.
    fn is_healthy(&self, alerts: &Alerts, delay: Duration, now: Time) -> bool {
        alerts.firing.keys().all(|key| is_event(key))
            && self
                .observed
                .values()
                .all(|observed| now.since(observed.since) < delay || observed.gone_since.is_some())
    }

    /// Returns the message for the alerts that start to fire or are resolved.
    fn compose_alerts(
        &self,
        present: &BTreeMap<String, Vec<String>>,
        mut firing: BTreeMap<String, String>,
        delay: Duration,
        now: Time,
    ) -> Option<Message> {
        let mut text = String::new();
        for (key, observed) in &self.observed {
            let changed_at = observed.gone_since.unwrap_or(observed.since);
            if now.since(changed_at) < delay {
                continue;
            }

            let (status, cause) = match (present.get(key), firing.get(key), &observed.cause) {
                (None, Some(cause), _) => ("RESOLVED", cause.clone()),
                // This comes after the arm above, so that alerts are still resolved at the limit.
                _ if firing.keys().filter(|key| !is_event(key)).count() >= FIRING_MAX => continue,
                (Some(causes), None, _) => ("PROBLEM", one_line(&causes.join("; "))),
                // The problem lasted for the delay, but ended before its message was delivered.
                (None, None, Some(cause)) => ("PROBLEM", cause.clone()),
                (Some(_), Some(_), _) | (None, None, None) => continue,
            };
            let line = format!("{status}: {cause}\n");
            if text.len() + line.len() > MESSAGE_BYTES_MAX {
                break;
            }

            text.push_str(&line);
            if firing.remove(key).is_none() {
                firing.insert(key.clone(), cause);
            }
        }

        (!text.is_empty()).then_some(Message { text, firing })
    }

    /// Records the result of an attempt to deliver a message.
    pub fn handle_delivery(
        &mut self,
        message: Message,
        result: Result<(), String>,
        alerts: &mut Alerts,
        now: Time,
    ) {
        alerts.webhook_error = result.err();
        if alerts.webhook_error.is_some() {
            self.retry_at =
                now + backoff::exponential(INTERVAL_MAX, RETRY_MAX, self.failed_deliveries);
            self.failed_deliveries = self.failed_deliveries.saturating_add(1);
            return;
        }

        self.failed_deliveries = 0;
        // If a resolved problem returns, it has to last again.
        self.observed
            .retain(|key, _| message.firing.contains_key(key) || !alerts.firing.contains_key(key));
        alerts.firing = message.firing;
    }
}

fn is_event(key: &str) -> bool {
    key.starts_with(EVENT)
}

/// Returns the message for the events that were not sent yet.
fn compose_events(
    events: &BTreeMap<String, Vec<String>>,
    mut firing: BTreeMap<String, String>,
) -> Option<Message> {
    let mut text = String::new();
    for (key, causes) in events.iter().take(FIRING_MAX) {
        let line = format!("EVENT: {}\n", one_line(&causes.join("; ")));
        if !firing.contains_key(key) && text.len() + line.len() <= MESSAGE_BYTES_MAX {
            text.push_str(&line);
            firing.insert(key.clone(), String::new());
        }
    }

    (!text.is_empty()).then_some(Message { text, firing })
}

/// Reports failed deliveries.
pub(crate) fn check(store: &Store, findings: &mut Findings) {
    let Some(alerts) = store.alerts() else { return };
    for (flag, error) in [
        ("--alert-webhook", &alerts.webhook_error),
        ("--alert-heartbeat", &alerts.heartbeat_error),
    ] {
        if let Some(error) = error {
            findings.note(format!("failed to call the URL of {flag}: {error}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DELAY: Duration = Duration::from_secs(3);

    /// Plays one observation a second: `x` has the problem and `.` has not; `X` and `:` are the same at a new holder;
    /// at `!` the webhook fails; `v` and `V` have an event. Returns the initials of the messages that arrived, and `h`
    /// for heartbeats.
    fn play(seconds: &str) -> String {
        let mut alerter = Alerter::default();
        let mut alerts = Alerts::default();
        let step = |(second, state): (u64, char)| {
            let now = Time(second * 1000);
            if "X:V".contains(state) {
                alerter = Alerter::default();
            }
            let key = if "vV".contains(state) { EVENT } else { "a" };
            let problem = Problem::new(key, format!("down for {second} s"));
            let due = alerter.observe(
                Vec::from_iter("xX!vV".contains(state).then_some(problem)),
                &mut alerts,
                DELAY,
                now,
            );
            let Some(message) = due.message else {
                return if due.heartbeat { 'h' } else { ' ' };
            };
            let initial = message.text.chars().next().unwrap();
            let result = if state == '!' {
                Err("refused".to_owned())
            } else {
                Ok(())
            };
            alerter.handle_delivery(message, result, &mut alerts, now);
            if alerts.webhook_error.is_some() {
                '!'
            } else {
                initial
            }
        };
        (0..).zip(seconds.chars()).map(step).collect()
    }

    #[test]
    fn a_problem_that_lasts_gives_one_message_and_one_all_clear() {
        for (name, seconds, want) in [
            ("short", ".xx....xx.", "h  h  h  h"),
            ("lasting", "xxxxxx.....", "h  P     Rh"),
            ("flapping", "x..x..x..x....", "h  P         R"),
            ("new holders", "xxxxXxxxx.:...", "h  P         R"),
            ("an event", ".vvvVv....", "hE hh  h  "),
            ("back at once", "xxxx....xxxx", "h  P   Rh  P"),
            ("a webhook that fails", "xxx!xxxxx", "h  !    P"),
            (
                "over before the webhook is back",
                "xxx!......",
                "h  !h  hPR",
            ),
        ] {
            assert_eq!(play(seconds), want, "{name}");
        }
    }

    #[test]
    fn a_problem_is_sent_with_its_consequences_and_resolves_none_of_them() {
        let service = Problem::new("service/a", "service a is down");
        let node = Problem {
            consequences: vec![service.clone()],
            ..Problem::new("node/2", "node n2 is down")
        };

        let (mut alerter, mut alerts) = (Alerter::default(), Alerts::default());
        let mut sent = String::new();
        for second in 0..20 {
            let problem = if second < 5 { &service } else { &node };
            let now = Time(second * 1000);
            if let Some(message) = alerter
                .observe(vec![problem.clone()], &mut alerts, DELAY, now)
                .message
            {
                sent += &message.text;
                alerter.handle_delivery(message, Ok(()), &mut alerts, now);
            }
        }
        assert_eq!(
            sent,
            "PROBLEM: service a is down\nPROBLEM: node n2 is down; service a is down\n"
        );
    }

    #[test]
    fn many_long_problems_are_sent_in_bounded_messages() {
        let problem = |number: usize| Problem::new(number.to_string(), "ü\n".repeat(300));
        let mut alerter = Alerter::default();
        let mut alerts = Alerts::default();
        let mut lines = 0;
        for now in (0..100).map(|second| Time(second * 1000)) {
            if let Some(message) = alerter
                .observe((0..300).map(problem).collect(), &mut alerts, DELAY, now)
                .message
            {
                assert!(message.text.len() <= MESSAGE_BYTES_MAX);
                lines += message.text.lines().count();
                alerter.handle_delivery(message, Ok(()), &mut alerts, now);
            }
        }
        assert_eq!((lines, alerts.firing.len()), (FIRING_MAX, FIRING_MAX));
    }
}
