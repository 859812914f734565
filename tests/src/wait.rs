//! Waits for conditions with a timeout, so that tests need no fixed pauses.
//!
//! A condition can fail in two ways. An ordinary error means "not yet", as what the test waits for may not exist, and
//! the condition is asked again. A [`Violation`] is what must never happen, and no later result excuses it.

use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};

/// Pause between two checks of a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// An observation that must never be made, not even for a moment. It ends a wait at once.
#[derive(Debug)]
pub struct Violation(pub String);

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Violation {}

/// Like `ensure!`, for what has to hold at every moment of a wait: fails with [`Violation`].
#[macro_export]
macro_rules! always {
    ($condition:expr, $($message:tt)+) => {
        ::anyhow::ensure!($condition, $crate::wait::Violation(format!($($message)+)))
    };
}

/// Returns a timeout for this machine: `SHOAL_PATIENCE` times as long, for emulated ones.
pub fn scaled_timeout(limit: Duration) -> Duration {
    let factor = std::env::var("SHOAL_PATIENCE")
        .ok()
        .and_then(|text| text.parse().ok());
    limit * factor.unwrap_or(1)
}

/// Waits until `condition` returns a value, and returns that with the time it took. Fails at once with a
/// [`Violation`], and otherwise after `limit` with the last error.
pub fn wait_for<T>(
    what: &str,
    limit: Duration,
    mut condition: impl FnMut() -> Result<Option<T>>,
) -> Result<(T, Duration)> {
    let start = Instant::now();
    let limit = scaled_timeout(limit);

    loop {
        let reason = match condition() {
            Ok(Some(value)) => return Ok((value, start.elapsed())),
            Ok(None) => None,
            Err(error) if error.is::<Violation>() => return Err(error.context(what.to_owned())),
            Err(error) => Some(error),
        };

        if start.elapsed() > limit {
            match reason {
                None => bail!("{what}: timed out after {:.1} s", limit.as_secs_f64()),
                Some(error) => bail!(
                    "{what}: timed out after {:.1} s: {error:#}",
                    limit.as_secs_f64()
                ),
            }
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Waits until `condition` returns true, and returns the time it took. Fails as [`wait_for`] does.
pub fn wait_until(
    what: &str,
    limit: Duration,
    mut condition: impl FnMut() -> Result<bool>,
) -> Result<Duration> {
    wait_for(what, limit, || Ok(condition()?.then_some(()))).map(|((), took)| took)
}

/// Parses a duration such as `120s`, `500ms` or `2m`, for command lines. A number without a unit is in seconds.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let digits = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let number: u64 = digits
        .parse()
        .map_err(|_| format!("'{text}' is not a duration such as 120s"))?;
    match &text[digits.len()..] {
        "s" | "" => Ok(Duration::from_secs(number)),
        "ms" => Ok(Duration::from_millis(number)),
        "m" => Ok(Duration::from_secs(number * 60)),
        unit => Err(format!("'{unit}' is not a unit of time: use ms, s or m")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_condition_is_asked_again_until_it_holds() {
        let mut asked = 0;
        let ((), took) = wait_for("third time", Duration::from_secs(10), || {
            asked += 1;
            match asked {
                1 => bail!("not there"),
                2 => Ok(None),
                _ => Ok(Some(())),
            }
        })
        .unwrap();
        assert!(took >= POLL_INTERVAL);
    }

    #[test]
    fn a_later_answer_does_not_excuse_a_wrong_one_even_in_a_nested_wait() {
        let limit = Duration::from_secs(10);
        let mut answers = ["front", "back"].into_iter();
        let result = wait_until("outer", limit, || {
            wait_until("inner", limit, || {
                let answer = answers.next().unwrap();
                always!(answer == "back", "{answer} answered");
                Ok(true)
            })?;
            Ok(true)
        });
        let error = result.unwrap_err();
        assert_eq!(format!("{error:#}"), "outer: inner: front answered");
    }

    #[test]
    fn the_deadline_tells_the_last_reason() {
        let error = wait_until("never", Duration::ZERO, || bail!("because"))
            .unwrap_err()
            .to_string();
        assert_eq!(error, "never: timed out after 0.0 s: because");
    }

    #[test]
    fn durations_are_read_or_refused() {
        assert_eq!(parse_duration("120s"), Ok(Duration::from_secs(120)));
        assert_eq!(parse_duration("2m"), Ok(Duration::from_secs(120)));
        assert_eq!(parse_duration("250ms"), Ok(Duration::from_millis(250)));
        assert!(parse_duration("2h").is_err());
        assert!(parse_duration("soon").is_err());
    }
}
