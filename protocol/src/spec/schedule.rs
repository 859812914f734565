//! The schedule of a job: its labels, and the times that they stand for.
//!
//! croner parses the expression. The zones are those that jiff bundles, so all managers of a version agree on them.

use std::collections::BTreeMap;
use std::time::Duration;

use croner::Cron;
use croner::parser::{CronParser, FixedTimeRule, Seconds, Year};
use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};

use super::{ServiceSpec, SpecError};
use crate::labels::{self, Label, table};
use crate::time::WallTime;

/// Label with the cron expression.
pub const SCHEDULE: &str = table::SCHEDULE.name;

/// Label with the IANA time zone of the expression; UTC if there is none.
pub const ZONE: &str = table::SCHEDULE_ZONE.name;

/// Label with the time after which a run is stopped and counts as failed; `0s` means never.
pub const TIMEOUT: &str = table::SCHEDULE_TIMEOUT.name;

/// Label with the longest delay with which a run may still start, as after an outage; `0s` means no limit.
pub const DEADLINE: &str = table::SCHEDULE_DEADLINE.name;

/// All labels of a schedule.
pub const LABELS: [&str; 4] = [SCHEDULE, ZONE, TIMEOUT, DEADLINE];

/// Environment variable that tells tasks the time for which their run was scheduled.
pub const TIME_VARIABLE: &str = "SHOAL_SCHEDULED_TIME";

/// Label of a job that has a [`Trigger`] instead of fixed times.
pub const ON: &str = table::ON.name;

/// Environment variable with the ingress nodes' addresses for [`Trigger::IngressNodes`], separated by spaces.
pub const INGRESS_NODES_VARIABLE: &str = "SHOAL_FRONT_DOORS";

/// Environment variable with the name of the TXT record for [`Trigger::DnsChallenge`].
pub const DNS_NAME_VARIABLE: &str = "SHOAL_DNS_NAME";

/// Environment variable with the text of that record.
pub const DNS_VALUE_VARIABLE: &str = "SHOAL_DNS_VALUE";

/// The default timeout of a job with a trigger. It is short, because a run that hangs delays the next change.
const ON_TIMEOUT_DEFAULT: Duration = Duration::from_secs(300);

/// Less than a day, so that a nightly run that hangs does not cause the next one to be skipped.
const TIMEOUT_DEFAULT: Duration = Duration::from_hours(12);
const DEADLINE_DEFAULT: Duration = Duration::from_hours(6);

/// Lower bound on the deadline, so that no run is missed when the lease holder changes.
const DEADLINE_MIN: Duration = Duration::from_secs(10);

/// Upper bound on the bytes of an expression.
const EXPRESSION_BYTES_MAX: usize = 256;

const SECOND_NANOS: u64 = 1_000_000_000;

/// The event that starts the runs of a job without fixed times.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Trigger {
    /// The healthy ingress nodes have changed.
    IngressNodes,
    /// A certificate needs a DNS record.
    DnsChallenge,
}

/// Returns the trigger that a service's label [`ON`] names.
pub fn trigger_of(spec: &ServiceSpec) -> Option<Trigger> {
    match spec.labels.get(ON)?.as_str() {
        "front-doors" => Some(Trigger::IngressNodes),
        "dns-challenge" => Some(Trigger::DnsChallenge),
        _ => None,
    }
}

/// The times at which a job runs, and the limits of a run.
#[derive(Debug, Clone)]
pub struct Schedule {
    /// `None` for a job with a [`Trigger`].
    cron: Option<Cron>,
    zone: TimeZone,
    /// Time after which a run is stopped; `None` means never.
    pub timeout: Option<Duration>,
    /// Longest delay with which a run may still start; `None` means no limit.
    pub deadline: Option<Duration>,
}

impl Schedule {
    /// Reads the schedule of a service; `None` if it has none.
    pub fn of(spec: &ServiceSpec) -> Result<Option<Self>, SpecError> {
        refuse_unknown_labels(spec)?;
        if table::ON.choice(&spec.labels)?.is_some() {
            return Self::on_trigger(spec).map(Some);
        }
        if let Some(expression) = spec.labels.get(SCHEDULE) {
            return Self::from_expression(spec, expression).map(Some);
        }

        match labels_of(spec).next() {
            Some((label, _)) => Err(invalid(
                label,
                &format!("it has no effect without {SCHEDULE}"),
            )),
            None => Ok(None),
        }
    }

    fn from_expression(spec: &ServiceSpec, expression: &str) -> Result<Self, SpecError> {
        if !spec.mode.is_job() {
            return Err(invalid(
                SCHEDULE,
                "only a job can have a schedule: use the mode replicated-job or global-job",
            ));
        }

        let schedule = Self {
            cron: Some(parse_expression(expression)?),
            zone: match spec.labels.get(ZONE) {
                Some(name) => parse_zone(name)?,
                None => TimeZone::UTC,
            },
            timeout: limit(&spec.labels, &table::SCHEDULE_TIMEOUT, TIMEOUT_DEFAULT)?,
            deadline: limit(&spec.labels, &table::SCHEDULE_DEADLINE, DEADLINE_DEFAULT)?,
        };

        if let Some(deadline) = schedule.deadline
            && deadline < DEADLINE_MIN
        {
            return Err(invalid(
                DEADLINE,
                &format!("expected at least {DEADLINE_MIN:?}, or 0s for no deadline"),
            ));
        }
        if schedule.next_after(WallTime(0)).is_none() {
            return Err(invalid(
                SCHEDULE,
                &format!("no date matches '{expression}'"),
            ));
        }
        Ok(schedule)
    }

    fn on_trigger(spec: &ServiceSpec) -> Result<Self, SpecError> {
        if !spec.mode.is_job() {
            return Err(invalid(
                ON,
                "only a job can have this label: use the mode replicated-job",
            ));
        }
        if let Some((label, _)) = labels_of(spec).find(|(label, _)| *label != TIMEOUT) {
            return Err(invalid(
                label,
                &format!("it cannot be combined with {ON}; remove one"),
            ));
        }

        Ok(Self {
            cron: None,
            zone: TimeZone::UTC,
            timeout: limit(&spec.labels, &table::SCHEDULE_TIMEOUT, ON_TIMEOUT_DEFAULT)?,
            deadline: None,
        })
    }

    /// Returns the first scheduled time after `time`.
    pub fn next_after(&self, time: WallTime) -> Option<WallTime> {
        let cron = self.cron.as_ref()?;
        let next = cron.find_next_occurrence(&self.zoned(time)?, false).ok()?;
        wall_time(&next).filter(|next| *next > time)
    }

    /// Returns the last scheduled time that is not after `time`.
    pub fn latest_until(&self, time: WallTime) -> Option<WallTime> {
        let cron = self.cron.as_ref()?;
        let last = cron
            .find_previous_occurrence(&self.zoned(time)?, true)
            .ok()?;
        wall_time(&last).filter(|last| *last <= time)
    }

    /// Formats a time in the schedule's zone, such as `2027-03-28 03:00:00 CEST`.
    pub fn format(&self, time: WallTime) -> String {
        match self.zoned(time) {
            Some(zoned) => zoned.strftime("%Y-%m-%d %H:%M:%S %Z").to_string(),
            None => time.to_string(),
        }
    }

    fn zoned(&self, time: WallTime) -> Option<ZonedDateTime> {
        let seconds = i64::try_from(time.0 / SECOND_NANOS).ok()?;
        let timestamp = Timestamp::from_second(seconds).ok()?;
        Some(ZonedDateTime::new(timestamp, self.zone.clone()))
    }
}

/// Returns true if a write adds or changes the schedule labels of a service. Only such a write is refused because of
/// them, since versions before 0.3 stored any label.
pub fn is_changed(spec: &ServiceSpec, before: Option<&ServiceSpec>) -> bool {
    let on = spec.labels.get(ON);
    if on.is_some() && on != before.and_then(|before| before.labels.get(ON)) {
        return true;
    }

    let labels_before = before.into_iter().flat_map(labels_of);
    labels_of(spec).next().is_some() && !labels_of(spec).eq(labels_before)
}

/// Returns the label [`SCHEDULE`] and all labels below it, whether they are known or not.
fn labels_of(spec: &ServiceSpec) -> impl Iterator<Item = (&String, &String)> {
    spec.labels.iter().filter(|(label, _)| {
        let suffix = label.strip_prefix(SCHEDULE);
        suffix.is_some_and(|suffix| suffix.is_empty() || suffix.starts_with('.'))
    })
}

fn refuse_unknown_labels(spec: &ServiceSpec) -> Result<(), SpecError> {
    let unknown = labels_of(spec).find(|(label, _)| !LABELS.contains(&label.as_str()));
    let Some((label, _)) = unknown else {
        return Ok(());
    };

    let remedy = match labels::suggest(label) {
        Some(suggestion) => format!("did you mean {suggestion}?"),
        None => format!("expected one of {}", LABELS.join(", ")),
    };
    Err(invalid(
        label,
        &format!("this label is not known: {remedy}"),
    ))
}

fn parse_expression(text: &str) -> Result<Cron, SpecError> {
    if text.len() > EXPRESSION_BYTES_MAX || !text.is_ascii() {
        return Err(invalid(
            SCHEDULE,
            &format!("an expression has at most {EXPRESSION_BYTES_MAX} ASCII characters"),
        ));
    }

    let parser = CronParser::builder()
        // With this rule `30 2,14 * * *` names fixed times, which daylight saving time neither skips nor repeats.
        .fixed_time_rule(FixedTimeRule::NoWildcard)
        .seconds(Seconds::Optional)
        .dom_and_dow(needs_both_days(text))
        .year(Year::Disallowed)
        .build();

    parser.parse(text).map_err(|error| {
        let cause = error.to_string();
        let cause = cause.trim_end_matches('.');
        invalid(
            SCHEDULE,
            &format!(
                "'{text}' is not MINUTE HOUR DAY MONTH WEEKDAY, such as '30 2 * * *' ({cause})"
            ),
        )
    })
}

/// Returns true if a date has to match both the day and the weekday. One is enough only if neither field begins with
/// `*`. Source: Vixie cron, `DOM_STAR` in `entry.c`.
fn needs_both_days(expression: &str) -> bool {
    let fields: Vec<&str> = expression.split_whitespace().collect();
    match fields[..] {
        [.., day, _month, weekday] => day.starts_with('*') || weekday.starts_with('*'),
        _ => false,
    }
}

fn parse_zone(name: &str) -> Result<TimeZone, SpecError> {
    let zone = TimeZone::get(name).ok().filter(|zone| !zone.is_unknown());
    zone.ok_or_else(|| {
        invalid(
            ZONE,
            &format!("'{name}' is not the name of a time zone, such as Europe/Berlin"),
        )
    })
}

/// Reads a time limit from a label, where zero means no limit.
fn limit(
    labels: &BTreeMap<String, String>,
    label: &Label,
    default: Duration,
) -> Result<Option<Duration>, SpecError> {
    let limit = label.duration(labels)?.unwrap_or(default);
    Ok((!limit.is_zero()).then_some(limit))
}

fn wall_time(zoned: &ZonedDateTime) -> Option<WallTime> {
    u64::try_from(zoned.timestamp().as_second())
        .ok()?
        .checked_mul(SECOND_NANOS)
        .map(WallTime)
}

fn invalid(label: &str, reason: &str) -> SpecError {
    SpecError::Invalid(format!("label {label}: {reason}"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn job(labels: &[(&str, &str)]) -> ServiceSpec {
        let labels = labels
            .iter()
            .map(|(label, value)| ((*label).to_owned(), (*value).to_owned()))
            .collect();
        ServiceSpec {
            labels,
            ..ServiceSpec::read(r#"{"Mode":{"ReplicatedJob":{}}}"#).unwrap()
        }
    }

    #[test]
    fn summer_time_neither_skips_nor_repeats_a_fixed_time() {
        for (expression, from, want) in [
            (
                "30 2 * * *",
                "2027-03-27T12:00:00Z",
                ["03-28 03:00:00 CEST", "03-29 02:30:00 CEST"],
            ),
            (
                "30 2 * * *",
                "2027-10-30T12:00:00Z",
                ["10-31 02:30:00 CEST", "11-01 02:30:00 CET"],
            ),
            (
                "30 2,14 * * *",
                "2027-03-27T20:00:00Z",
                ["03-28 03:00:00 CEST", "03-28 14:30:00 CEST"],
            ),
            (
                "30 2,14 * * *",
                "2027-10-30T20:00:00Z",
                ["10-31 02:30:00 CEST", "10-31 14:30:00 CET"],
            ),
            (
                "@hourly",
                "2027-10-30T23:30:00Z",
                ["10-31 02:00:00 CEST", "10-31 02:00:00 CET"],
            ),
        ] {
            let schedule = Schedule::of(&job(&[(SCHEDULE, expression), (ZONE, "Europe/Berlin")]))
                .unwrap()
                .unwrap();
            let first = schedule.next_after(WallTime::parse(from).unwrap()).unwrap();
            let second = schedule.next_after(first).unwrap();
            assert_eq!(
                [first, second].map(|time| schedule.format(time)),
                want.map(|time| format!("2027-{time}"))
            );
            for between in (first.0..second.0).step_by(601_000_000_007) {
                assert_eq!(
                    schedule.latest_until(WallTime(between)),
                    Some(first),
                    "{expression} at {between}"
                );
                assert_eq!(
                    schedule.next_after(WallTime(between)),
                    Some(second),
                    "{expression} at {between}"
                );
            }
        }
    }

    #[test]
    fn a_day_field_that_begins_with_a_star_makes_both_count() {
        let friday = WallTime::parse("2027-01-01T12:00:00Z").unwrap();
        for (expression, want) in [
            ("0 3 1-7 * */7", ["01-03", "02-07"]),
            ("0 0 3 */2 * MON", ["01-11", "01-25"]),
            ("0 3 2 * MON", ["01-02", "01-04"]),
            ("0 3 * * MON", ["01-04", "01-11"]),
        ] {
            let schedule = Schedule::of(&job(&[(SCHEDULE, expression)]))
                .unwrap()
                .unwrap();
            let first = schedule.next_after(friday).unwrap();
            let second = schedule.next_after(first).unwrap();
            assert_eq!(
                [first, second].map(|time| schedule.format(time)),
                want.map(|day| format!("2027-{day} 03:00:00 UTC")),
                "{expression}"
            );
        }
    }

    #[test]
    fn invalid_labels_are_refused_with_the_cause() {
        for (label, value, want) in [
            (SCHEDULE, "", "is not MINUTE HOUR"),
            (SCHEDULE, "61 * * * *", "is not MINUTE HOUR"),
            (SCHEDULE, "*/0 * * * *", "is not MINUTE HOUR"),
            (SCHEDULE, "@reboot", "is not MINUTE HOUR"),
            (SCHEDULE, "0 0 30 2 *", "no date matches"),
            (ZONE, "../etc/passwd", "is not the name of a time zone"),
            (TIMEOUT, "soon", "label shoal.schedule.timeout: "),
            (DEADLINE, "1s", "at least 10s"),
            ("shoal.schedule.timezone", "UTC", "is not known"),
        ] {
            let error = Schedule::of(&job(&[(SCHEDULE, "@daily"), (label, value)]))
                .unwrap_err()
                .to_string();
            assert!(error.contains(want), "{value}: {error}");
        }
        assert!(Schedule::of(&job(&[(ZONE, "UTC")])).is_err());
        assert!(
            Schedule::of(&ServiceSpec {
                mode: Default::default(),
                ..job(&[(SCHEDULE, "@daily")])
            })
            .is_err()
        );
    }

    proptest! {
        #[test]
        fn times_move_forward_for_any_expression_and_clock(
            expression in r"((\*|\*|\*|[1-7]|[1-3]-[4-6]|\*/[0-9]|[0-9LW#?,/+-]{1,3}) ){5,6}",
            now: u64,
        ) {
            if let Ok(Some(schedule)) = Schedule::of(&job(&[(SCHEDULE, &expression), (ZONE, "Australia/Lord_Howe")]))
                && let Some(next) = schedule.next_after(WallTime(now))
            {
                prop_assert!(next.0 > now);
                prop_assert_eq!(schedule.latest_until(next), Some(next));
            }
        }
    }
}
