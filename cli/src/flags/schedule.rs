//! Flags for the schedule of a job. They set labels, which is all that Docker's API can carry.

use std::collections::BTreeMap;

use shoal_protocol::spec::schedule::{DEADLINE, LABELS, SCHEDULE, TIMEOUT, ZONE};
use shoal_protocol::text::units::{Nanos, go_duration};

/// Schedule flags of `service create` and `service update`.
#[derive(Debug, Default, PartialEq, clap::Args)]
pub(crate) struct ScheduleArgs {
    /// Run a job on a cron schedule, such as "30 2 * * *", instead of when it changes ("" removes it)
    #[arg(long, value_name = "EXPRESSION")]
    schedule: Option<String>,
    /// Time zone of the schedule, such as Europe/Berlin (default UTC)
    #[arg(long, value_name = "ZONE")]
    schedule_zone: Option<String>,
    /// Time after which a scheduled run is stopped and counts as failed (ns|us|ms|s|m|h) (default 12h; 0s for no limit)
    #[arg(long, value_name = "DURATION")]
    schedule_timeout: Option<Nanos>,
    /// Maximum delay with which a run still starts after an outage (ns|us|ms|s|m|h) (default 6h; 0s for no limit)
    #[arg(long, value_name = "DURATION")]
    schedule_deadline: Option<Nanos>,
}

impl ScheduleArgs {
    /// Applies the flags to the labels of a service.
    pub(crate) fn apply(&self, labels: &mut BTreeMap<String, String>) {
        if self.schedule.as_deref() == Some("") {
            labels.retain(|label, _| !LABELS.contains(&label.as_str()));
        }

        let schedule = self
            .schedule
            .clone()
            .filter(|expression| !expression.is_empty());
        let timeout = self.schedule_timeout.map(|timeout| go_duration(timeout.0));
        let deadline = self
            .schedule_deadline
            .map(|deadline| go_duration(deadline.0));
        for (label, value) in [
            (SCHEDULE, schedule),
            (ZONE, self.schedule_zone.clone()),
            (TIMEOUT, timeout),
            (DEADLINE, deadline),
        ] {
            if let Some(value) = value {
                labels.insert(label.to_owned(), value);
            }
        }
    }
}
