//! Monotonic and wall-clock time types, with parsing and formatting. Nothing here reads a clock.

use std::fmt;
use std::ops::{Add, Sub};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use time::OffsetDateTime;
use time::format_description::well_known::{Rfc2822, Rfc3339};

/// A point in time on this machine's monotonic clock, which also counts while the machine sleeps (`CLOCK_BOOTTIME`).
///
/// In milliseconds since an origin that only this process knows. Never compared between nodes and never stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Time(pub u64);

impl Time {
    /// Returns the time since `earlier`, or zero if it lies in the future.
    pub fn since(self, earlier: Time) -> Duration {
        Duration::from_millis(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for Time {
    type Output = Time;
    fn add(self, duration: Duration) -> Time {
        let millis = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        Time(self.0.saturating_add(millis))
    }
}

impl Sub<Duration> for Time {
    type Output = Time;
    fn sub(self, duration: Duration) -> Time {
        let millis = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        Time(self.0.saturating_sub(millis))
    }
}

/// A wall-clock time in nanoseconds since 1970, UTC. For display and schedules: no lease depends on it.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub struct WallTime(pub u64);

impl WallTime {
    /// Parses a time in RFC 3339 format. Also returns `None` for times before 1970, such as Docker's zero time, and
    /// after 2554.
    pub fn parse(text: &str) -> Option<Self> {
        u64::try_from(parse_rfc3339(text)?).ok().map(Self)
    }

    /// Parses an HTTP date, such as `Wed, 21 Oct 2015 07:28:00 GMT`.
    pub fn parse_http(text: &str) -> Option<Self> {
        let time = OffsetDateTime::parse(text, &Rfc2822).ok()?;
        u64::try_from(time.unix_timestamp_nanos()).ok().map(Self)
    }

    /// Parses a time as Docker's client does: RFC 3339, in which everything after the date is optional, or seconds
    /// since 1970. A time without a zone is in UTC. Source: moby, `GetTimestamp`.
    pub fn parse_loosely(text: &str) -> Option<Self> {
        let (seconds, fraction) = text.split_once('.').unwrap_or((text, "0"));
        let fraction = format!("{fraction:0<9}");
        if let Ok(seconds) = seconds.parse::<u64>()
            && let Some(Ok(nanos)) = fraction.get(..9).map(str::parse)
        {
            return seconds
                .checked_mul(1_000_000_000)?
                .checked_add(nanos)
                .map(Self);
        }

        let (date, rest) = text.split_at_checked("2006-01-02".len())?;
        let (clock, zone) = rest.split_at(rest.find(['Z', '+', '-']).unwrap_or(rest.len()));
        let missing = "T00:00:00".get(clock.len()..).unwrap_or_default();
        let zone = if zone.is_empty() { "Z" } else { zone };
        Self::parse(&format!("{date}{clock}{missing}{zone}"))
    }

    /// Returns the time since `earlier`, or zero if it lies in the future.
    pub fn since(self, earlier: WallTime) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for WallTime {
    type Output = WallTime;

    fn add(self, duration: Duration) -> WallTime {
        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        WallTime(self.0.saturating_add(nanos))
    }
}

impl fmt::Display for WallTime {
    /// Formats the time as RFC 3339 with nanoseconds, as Docker's API does.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = OffsetDateTime::UNIX_EPOCH + Duration::from_nanos(self.0);
        write!(f, "{}.{:09}Z", date_and_clock(time, 'T'), time.nanosecond())
    }
}

/// Parses a time in RFC 3339 format and returns nanoseconds since 1970, negative for earlier times.
pub fn parse_rfc3339(text: &str) -> Option<i128> {
    OffsetDateTime::parse(text, &Rfc3339)
        .ok()
        .map(OffsetDateTime::unix_timestamp_nanos)
}

/// Formats seconds since 1970 as Docker's client does in the UTC zone. Returns an empty string for years of more than
/// four digits.
pub fn utc(secs: i64) -> String {
    OffsetDateTime::from_unix_timestamp(secs)
        .map(|time| date_and_clock(time, ' ') + " +0000 UTC")
        .unwrap_or_default()
}

fn date_and_clock(time: OffsetDateTime, separator: char) -> String {
    let (year, month, day) = time.to_calendar_date();
    let (hour, minute, second) = time.to_hms();
    format!(
        "{year:04}-{:02}-{day:02}{separator}{hour:02}:{minute:02}:{second:02}",
        u8::from(month)
    )
}

/// Formats a duration as Docker's client does. Source: docker/go-units, `HumanDuration`.
pub fn human_duration(nanos: i128) -> String {
    let secs = nanos.max(0) / 1_000_000_000;
    let minutes = secs / 60;
    let hours = (secs + 1800) / 3600;

    match (secs, minutes, hours) {
        (0, ..) => "Less than a second".to_owned(),
        (1, ..) => "1 second".to_owned(),
        (2..60, ..) => format!("{secs} seconds"),
        (_, 1, _) => "About a minute".to_owned(),
        (_, 2..60, _) => format!("{minutes} minutes"),
        (.., 1) => "About an hour".to_owned(),
        (.., ..48) => format!("{hours} hours"),
        (.., ..336) => format!("{} days", hours / 24),
        (.., ..1440) => format!("{} weeks", hours / 24 / 7),
        (.., ..17_520) => format!("{} months", hours / 24 / 30),
        _ => format!("{} years", hours / 24 / 365),
    }
}

/// The current time on both clocks, read once per event by the runtime.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Now {
    /// Monotonic time, for decisions.
    pub time: Time,
    /// Wall-clock time, for records that users see.
    pub wall: WallTime,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_of_a_time_may_be_left_out() {
        for (text, want) in [
            ("2001-02-03", Some("2001-02-03T00:00:00Z")),
            ("2001-02-03+02:00", Some("2001-02-02T22:00:00Z")),
            ("2001-02-03T04", Some("2001-02-03T04:00:00Z")),
            ("2001-02-03T04:05:06.5", Some("2001-02-03T04:05:06.5Z")),
            ("60.25", Some("1970-01-01T00:01:00.25Z")),
            ("1.5h", None),
            ("yesterday at noon", None),
        ] {
            assert_eq!(
                WallTime::parse_loosely(text),
                want.and_then(WallTime::parse),
                "{text}"
            );
        }
    }

    #[test]
    fn times_are_read() {
        for (text, want) in [
            ("1970-01-01T00:00:00Z", Some(0)),
            (
                "2000-02-29T00:00:00.000000001Z",
                Some(951_782_400_000_000_001),
            ),
            ("2026-11-23T01:51:42.5Z", Some(1_795_398_702_500_000_000)),
            (
                "2026-11-23T02:51:42.5+01:00",
                Some(1_795_398_702_500_000_000),
            ),
            ("0001-01-01T00:00:00Z", None),
            ("9999-12-31T23:59:59Z", None),
            ("2026-02-29T00:00:00Z", None),
            ("2026-13-23T01:51:42Z", None),
            ("2026-11-23T01:51:42.x5Z", None),
            ("2026-11-23T01:51:42", None),
            ("2026-11-23", None),
            ("2000-01-01T00:00:00+é", None),
            ("", None),
        ] {
            assert_eq!(WallTime::parse(text), want.map(WallTime), "{text}");
        }
        assert_eq!(
            parse_rfc3339("0001-01-01T00:00:00Z"),
            Some(-62_135_596_800_000_000_000)
        );
    }

    #[test]
    fn times_are_written_as_docker_writes_them() {
        assert_eq!(WallTime(0).to_string(), "1970-01-01T00:00:00.000000000Z");
        assert_eq!(
            WallTime(951_782_400_000_000_001).to_string(),
            "2000-02-29T00:00:00.000000001Z"
        );
        for (secs, want) in [
            (1_795_398_702, "2026-11-23 01:51:42 +0000 UTC"),
            (-62_135_596_800, "0001-01-01 00:00:00 +0000 UTC"),
            (i64::MAX, ""),
        ] {
            assert_eq!(utc(secs), want, "{secs}");
        }
    }

    proptest::proptest! {
        #[test]
        fn a_printed_time_is_parsed_back(nanos: u64) {
            proptest::prop_assert_eq!(WallTime::parse(&WallTime(nanos).to_string()), Some(WallTime(nanos)));
        }

        #[test]
        fn any_text_is_parsed_or_refused(text in "[0-9]{4}-[0-9]{2}-[0-9]{2}.[0-9]{2}:[0-9]{2}:[0-9]{2}.*") {
            let _ = parse_rfc3339(&text);
        }
    }

    #[test]
    fn durations_are_formatted_as_docker_formats_them() {
        for (secs, want) in [
            (0, "Less than a second"),
            (1, "1 second"),
            (59, "59 seconds"),
            (60, "About a minute"),
            (119, "About a minute"),
            (120, "2 minutes"),
            (3599, "59 minutes"),
            (3600, "About an hour"),
            (7200, "2 hours"),
            (47 * 3600, "47 hours"),
            (49 * 3600, "2 days"),
            (15 * 86_400, "2 weeks"),
            (70 * 86_400, "2 months"),
            (800 * 86_400, "2 years"),
        ] {
            assert_eq!(human_duration(secs * 1_000_000_000), want, "{secs}");
        }
    }

    #[test]
    fn subtraction_stops_at_zero() {
        assert_eq!(Time(3).since(Time(5)), Duration::ZERO);
        assert_eq!(Time(3) - Duration::from_secs(1), Time(0));
    }
}
