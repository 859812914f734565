//! Guarded updates: the old version serves until the new one has proved itself. Docker's API has no field for this, so
//! it is a label.

use std::time::Duration;

use super::data::Sharing;
use super::data_class::{Event, Outcome};
use super::mount::MountKind;
use super::volume_sharing::{SHARED, label_value};
use super::{FailureAction, Mount, ServiceSpec, SpecError};
use crate::labels::table;

/// Label whose value is [`AUTO`], [`GUARDED`] or [`SWARM`], the default.
pub const UPDATE: &str = table::UPDATE.name;

/// Label that marks the order `start-first` as a default rather than the user's choice. Its value is
/// [`ORDER_ONLY`], or `true` if the guard may be a default too.
pub const IMPLIED_ORDER: &str = table::IMPLIED_ORDER.name;

/// Value of [`IMPLIED_ORDER`]: the user has asked for the guard.
pub const ORDER_ONLY: &str = "only";

/// Label for [`ServiceSpec::start_timeout`].
pub const START_TIMEOUT: &str = table::UPDATE_START_TIMEOUT.name;

/// Label that marks the parallelism as a default rather than the user's choice.
pub const IMPLIED_PARALLELISM: &str = table::IMPLIED_PARALLELISM.name;

/// Value of [`UPDATE`]: a new task has to listen where its predecessor did. `shoal stack` writes [`GUARDED`] instead for
/// the services that it guards by default.
pub const AUTO: &str = "auto";

/// Value of [`UPDATE`]: updates are guarded.
pub const GUARDED: &str = "guarded";

/// Value of [`UPDATE`]: updates behave as in Swarm.
pub const SWARM: &str = "swarm";

/// The least default of [`ServiceSpec::start_timeout`]. The old version serves meanwhile, so it is generous.
const START_TIMEOUT_MIN: Duration = Duration::from_secs(90);

/// Default of [`Guard::watch`].
pub const WATCH_DEFAULT: Duration = Duration::from_secs(30);

/// The settings of a guarded update.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Guard {
    /// Time for which a new task is watched after it has passed, with its predecessor in reserve.
    pub watch: Duration,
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

        Some(Guard {
            watch: self.chosen_monitor().unwrap_or(WATCH_DEFAULT),
            may_stop_first: self.labels.contains_key(IMPLIED_ORDER),
        })
    }

    /// Returns true if a task without a health check is ready only once it listens where its predecessor did.
    pub fn checks_readiness(&self) -> bool {
        let value = self.labels.get(UPDATE);
        value.is_some_and(|value| value != SWARM) && !self.mode.is_job()
    }

    /// Returns the time that a new task has to listen, and then again to respond well. `needed` is how long its
    /// predecessor took.
    pub fn start_timeout(&self, needed: Duration) -> Duration {
        let chosen = table::UPDATE_START_TIMEOUT
            .duration(&self.labels)
            .unwrap_or_default();
        chosen.unwrap_or(START_TIMEOUT_MIN.max(needed.saturating_mul(2)))
    }

    /// Returns true if a client guards the updates of such a service by default, provided that a site needs it.
    pub fn suits_default_guard(&self) -> bool {
        self.declared_class().on(Event::Update) == Outcome::Overlap || self.replicas_share_data()
    }

    /// Returns true if several replicas write to the same files, and to no others. Two versions use those files during
    /// every update, so neither can convert them.
    fn replicas_share_data(&self) -> bool {
        let is_labelled = label_value(&self.labels) == Some(SHARED);
        // Without the label, a local volume or a path of the host is a separate one on each node.
        let is_common = |mount: &Mount| {
            is_labelled || mount.kind == MountKind::Volume && !mount.is_local_volume()
        };

        let mut mounts = self.task_template.container_spec.mounts.iter();
        self.sharing() == Sharing::CommonStorage
            && mounts.all(|mount| {
                mount
                    .data()
                    .is_none_or(|data| !data.storage.is_template() && is_common(mount))
            })
    }

    /// Returns true if the service writes to storage that it may convert. A worker that only mounts what the replicas of
    /// one of the `others` share does not.
    pub fn has_own_data<'a>(&self, others: impl Iterator<Item = &'a Self> + Clone) -> bool {
        let is_shared = |mount| {
            let mut others = others.clone();
            others.any(|other| other.replicas_share_data() && other.writes_to(&mount))
        };
        !self.suits_default_guard() && !self.data_mounts().all(is_shared)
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
