//! Guarded updates: the old version serves until the new one has proved itself. Docker's API has no field for this, so
//! it is a label.

use std::time::Duration;

use super::data_class::{Event, Outcome};
use super::{FailureAction, ServiceSpec, SpecError};
use crate::labels::table;

/// Label whose value is [`GUARDED`] or [`SWARM`], the default.
pub const UPDATE: &str = table::UPDATE.name;

/// Label that marks the order `start-first` as a default rather than the user's choice. Its value is
/// [`ORDER_ONLY`], or `true` if the guard may be a default too.
pub const IMPLIED_ORDER: &str = table::IMPLIED_ORDER.name;

/// Value of [`IMPLIED_ORDER`]: the user has asked for the guard.
pub const ORDER_ONLY: &str = "only";

/// Label for [`Guard::start_timeout`].
pub const START_TIMEOUT: &str = table::UPDATE_START_TIMEOUT.name;

/// Value of [`UPDATE`]: updates are guarded.
pub const GUARDED: &str = "guarded";

/// Value of [`UPDATE`]: updates behave as in Swarm.
pub const SWARM: &str = "swarm";

/// Default of [`Guard::start_timeout`]. The old version serves meanwhile, so it is generous.
const START_TIMEOUT_DEFAULT: Duration = Duration::from_secs(90);

/// Default of [`Guard::canary_period`].
const CANARY_PERIOD_DEFAULT: Duration = Duration::from_secs(30);

/// The settings of a guarded update.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Guard {
    /// Timeout for a new task to accept connections, and then again for it to give healthy responses.
    pub start_timeout: Duration,
    /// Time for which the first new task runs before any old task stops.
    pub canary_period: Duration,
    /// True if a task is stopped first when its successor does not fit next to it.
    pub may_stop_first: bool,
}

impl ServiceSpec {
    /// Returns true if the service has the label for guarded updates.
    pub fn is_guarded(&self) -> bool {
        let value = self.labels.get(UPDATE);
        value.is_some_and(|value| value == GUARDED) && !self.mode.is_job()
    }

    /// Returns the settings of the service's guarded updates. An update that continues after failures has none.
    pub fn guard(&self) -> Option<Guard> {
        if !self.is_guarded() || self.update_policy().failure_action == FailureAction::Continue {
            return None;
        }

        let start_timeout = table::UPDATE_START_TIMEOUT
            .duration(&self.labels)
            .unwrap_or_default();
        Some(Guard {
            start_timeout: start_timeout.unwrap_or(START_TIMEOUT_DEFAULT),
            canary_period: self.chosen_monitor().unwrap_or(CANARY_PERIOD_DEFAULT),
            may_stop_first: self.labels.contains_key(IMPLIED_ORDER),
        })
    }

    /// Returns true if a client guards the updates of such a service by default, provided that it has a route.
    pub fn suits_default_guard(&self) -> bool {
        self.declared_class().on(Event::Update) == Outcome::Overlap
    }

    /// Returns true if the guard is a client's default, which lapses if the image turns out to keep data.
    pub fn has_default_guard(&self) -> bool {
        let implied = self.labels.get(IMPLIED_ORDER);
        implied.is_some_and(|value| value != ORDER_ONLY) && self.suits_default_guard()
    }

    /// Returns the monitor period of updates if the user has set one.
    pub fn chosen_monitor(&self) -> Option<Duration> {
        let nanos = self.update_config.as_ref()?.monitor;
        (nanos > 0).then(|| Duration::from_nanos(nanos))
    }
}

/// Checks the values of the labels.
pub(super) fn validate(spec: &ServiceSpec) -> Result<(), SpecError> {
    table::UPDATE.choice(&spec.labels)?;
    table::UPDATE_START_TIMEOUT.duration(&spec.labels)?;
    Ok(())
}
