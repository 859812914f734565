//! Timestamps in the API's notation, and their age in words.

use std::time::{SystemTime, UNIX_EPOCH};

use shoal_protocol::WallTime;
pub(crate) use shoal_protocol::time::{human_duration, parse_rfc3339, utc};

use shoal_protocol::text::units::Nanos;

/// Number of nanoseconds in a second.
pub(crate) const SECOND_NANOS: i128 = 1_000_000_000;

/// Returns the current time in nanoseconds since 1970.
pub(crate) fn now_nanos() -> i128 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |elapsed| {
            i128::try_from(elapsed.as_nanos()).unwrap_or(i128::MAX)
        })
}

/// Parses a possibly incomplete RFC 3339 timestamp. The zone defaults to UTC, and missing parts of the time of day
/// to 0.
fn parse_timestamp(text: &str) -> Option<i128> {
    let (date, time) = text.split_once(['T', 't', ' ']).unwrap_or((text, "00"));
    let (time, zone) = time.split_at(time.find(['Z', 'z', '+', '-']).unwrap_or(time.len()));
    let missing = [":00:00", ":00", ""].get(time.matches(':').count())?;
    let zone = if zone.is_empty() { "Z" } else { zone };
    parse_rfc3339(&format!("{date}T{time}{missing}{zone}"))
}

/// Parses a point in time or an age such as `10m`. Returns seconds since 1970 with a fraction, as the API expects them.
pub(crate) fn api_timestamp(text: &str) -> Result<String, String> {
    wall_time(text).map(api_seconds)
}

/// Formats a time as the API expects it.
pub(crate) fn api_seconds(WallTime(nanos): WallTime) -> String {
    format!("{}.{:09}", nanos / 1_000_000_000, nanos % 1_000_000_000)
}

/// Parses a point in time or an age such as `10m`.
pub(crate) fn wall_time(text: &str) -> Result<WallTime, String> {
    let nanos = if let Ok(age) = text.parse::<Nanos>() {
        now_nanos() - i128::from(age.0)
    } else if let Some(moment) = parse_timestamp(text) {
        moment
    } else if let Ok(secs) = text.parse::<u32>() {
        i128::from(secs) * SECOND_NANOS
    } else {
        return Err(
            "expected a timestamp such as 2026-11-23T01:52:00Z or a relative time such as 10m"
                .to_owned(),
        );
    };
    Ok(WallTime(nanos.max(0).try_into().unwrap_or(u64::MAX)))
}

/// Parses the value of `--since` as [`api_timestamp`] does. As with Docker, `0` means the Unix epoch, not an age of
/// zero.
pub(crate) fn api_since(text: &str) -> Result<String, String> {
    api_timestamp(if text == "0" {
        "1970-01-01T00:00:00Z"
    } else {
        text
    })
}

/// Converts RFC 3339 to the human-readable format of Docker's client.
pub(crate) fn go_time(moment: &str) -> String {
    moment.trim_end_matches('Z').replacen('T', " ", 1) + " +0000 utc"
}

/// Returns the age of an RFC 3339 timestamp in words; an empty string if it is malformed.
pub(crate) fn ago(moment: &str, now: i128) -> String {
    let Some(then) = parse_rfc3339(moment) else {
        return String::new();
    };
    let age = human_duration(now.saturating_sub(then));
    format!("{} ago", age.to_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timestamp_may_lack_its_zone_and_time_of_day() {
        for (text, want) in [
            ("2000-02-29T00:00:00.5+00:00", Some(951_782_400_500_000_000)),
            ("2000-02-29T00:00:00.5", Some(951_782_400_500_000_000)),
            ("2000-02-29 00:00", Some(951_782_400_000_000_000)),
            ("2000-02-29T01", Some(951_786_000_000_000_000)),
            ("2000-02-29T01:00+01:00", Some(951_782_400_000_000_000)),
            ("2000-02-29", Some(951_782_400_000_000_000)),
            ("2000-02-2", None),
            ("2000", None),
            ("", None),
        ] {
            assert_eq!(parse_timestamp(text), want, "{text}");
        }
    }

    #[test]
    fn timestamps_are_sent_as_seconds() {
        assert_eq!(
            api_timestamp("2026-11-23T01:51:42.5Z").unwrap(),
            "1795398702.500000000"
        );
        assert_eq!(api_timestamp("1795398702").unwrap(), "1795398702.000000000");
        assert!(api_timestamp("10m").is_ok());
        assert_eq!(api_since("0").unwrap(), "0.000000000");
        assert!(api_timestamp("yesterday").is_err());
    }

    #[test]
    fn an_age_is_a_duration_in_small_letters() {
        assert_eq!(ago("1970-01-01T00:00:00Z", 0), "less than a second ago");
    }
}
