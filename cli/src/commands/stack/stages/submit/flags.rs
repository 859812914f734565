//! The flags of the commands that submit a release.

use std::time::Duration;

use shoal_plan::Settings;
use shoal_protocol::text::units::{Nanos, UnitError};

/// Flags of the commands that submit a release.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct ReleaseArgs {
    /// Exit once the services are written, instead of waiting for the result
    #[arg(short, long, num_args = 0..=1, require_equals = true, default_value = "false", default_missing_value = "true")]
    pub(crate) detach: bool,
    /// Show what would change, and change nothing
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Suppress progress output
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Replace tasks without checking their responses, watching them, or undoing the release
    #[arg(long)]
    pub(crate) skip_checks: bool,
    /// Fail if the services have not converged in this time (e.g. 90s or 5m; 0 for no limit)
    #[arg(long, value_parser = duration, default_value = "0", value_name = "DURATION")]
    timeout: Duration,
    /// Send registry authentication details to Swarm agents
    #[arg(long)]
    pub(crate) with_registry_auth: bool,
}

impl ReleaseArgs {
    /// Returns the user's limit for a wait, if there is one.
    pub(crate) fn limit(&self) -> Option<Duration> {
        Some(self.timeout).filter(|timeout| !timeout.is_zero())
    }

    pub(super) fn settings(&self) -> Settings {
        Settings {
            skips_checks: self.skip_checks,
            sends_logins: self.with_registry_auth,
            timeout: self.limit(),
        }
    }
}

/// Parses a duration. A number alone means seconds, as for Compose's timeouts.
fn duration(text: &str) -> Result<Duration, UnitError> {
    match text.parse::<u32>() {
        Ok(seconds) => Ok(Duration::from_secs(seconds.into())),
        Err(_) => text.parse().map(|Nanos(nanos)| Duration::from_nanos(nanos)),
    }
}
