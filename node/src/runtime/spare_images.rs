//! Pulls the spare images that [`shoal_control::storage::images::spares`] wants this node to keep.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use shoal_control::limits::backoff;
use shoal_control::storage::images::spares::{Keepers, Spare};
use shoal_protocol::TaskId;
use shoal_protocol::spec::ContainerSpec;
use tokio::time::Instant;

use super::command::LoopHandle;
use crate::agent::AgentHandle;

/// Interval at which the node looks for new images to keep.
const INTERVAL: Duration = Duration::from_secs(5);

/// Time after which it checks that it still has an image.
const RECHECK_AFTER: Duration = Duration::from_mins(5);

/// The longest backoff after a failed pull. Each attempt may count towards a registry's limit on pulls.
const BACKOFF_MAX: Duration = Duration::from_hours(4);

/// The last attempt to get an image.
#[derive(Debug, Clone, Copy)]
struct Attempt {
    at: Instant,
    /// The task whose registry credentials were used.
    task: TaskId,
    /// Number of failures since the last success.
    failures: u32,
}

impl Attempt {
    /// Returns true if the next attempt is due. Another task may have other credentials, so its backoff is shorter.
    fn is_due(&self, task: TaskId, now: Instant) -> bool {
        let delay = match self.failures {
            0 => RECHECK_AFTER,
            failures if task == self.task => {
                backoff::exponential(INTERVAL, BACKOFF_MAX, failures - 1)
            }
            failures => backoff::exponential(INTERVAL, RECHECK_AFTER, failures - 1),
        };
        self.at + delay <= now
    }
}

/// The spare images whose last pull has failed, with the reason.
#[derive(Clone, Default)]
pub(super) struct PullErrors(Arc<Mutex<BTreeMap<Vec<String>, String>>>);

impl PullErrors {
    pub(super) fn of(&self, container: &ContainerSpec) -> Option<String> {
        self.0.lock().get(&names(container)).cloned()
    }
}

/// Spawns the task that pulls spare images, one at a time.
pub(super) fn spawn(event_loop: LoopHandle, errors: PullErrors) {
    tokio::spawn(async move {
        let mut attempts: BTreeMap<Vec<String>, Attempt> = BTreeMap::new();
        loop {
            tokio::time::sleep(INTERVAL).await;
            let wanted = event_loop.read_member(|member| {
                let control = member.control();
                let keepers = Keepers::new(control.store(), |node| control.nodes().health(node));
                Ok((keepers.spares_of(control.me()), member.agent.clone()))
            });
            let Ok((spares, agent)) = wanted.await else {
                attempts.clear();
                continue;
            };

            // Services that share an image share its attempts, with the credentials of the first. The list is reversed
            // because the last entry for a key wins.
            let spares: BTreeMap<Vec<String>, Spare> = spares
                .into_iter()
                .rev()
                .map(|spare| (names(&spare.container), spare))
                .collect();
            attempts.retain(|key, _| spares.contains_key(key));
            errors.0.lock().retain(|key, _| spares.contains_key(key));

            for (key, spare) in spares {
                let last = attempts.get(&key);
                if last.is_none_or(|last| last.is_due(spare.task, Instant::now())) {
                    let failures = last.map_or(0, |last| last.failures);
                    attempts.insert(key, pull(&agent, &spare, failures, &errors).await);
                }
            }
        }
    });
}

async fn pull(agent: &AgentHandle, spare: &Spare, failures: u32, errors: &PullErrors) -> Attempt {
    let key = names(&spare.container);
    let failures = match agent.keep_image(spare).await {
        Ok(()) => {
            errors.0.lock().remove(&key);
            0
        }
        Err(error) => {
            tracing::info!(image = spare.container.image, %error, "failed to pull a spare image; retrying");
            errors.0.lock().insert(key, error.to_string());
            failures + 1
        }
    };

    Attempt {
        at: Instant::now(),
        task: spare.task,
        failures,
    }
}

/// Returns all names of a container's image, which together identify it in [`PullErrors`] and among the attempts.
fn names(container: &ContainerSpec) -> Vec<String> {
    container
        .resolved_images
        .iter()
        .chain([&container.image])
        .cloned()
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failing_pull_backs_off_to_hours_unless_the_credentials_may_have_changed() {
        let start = Instant::now();
        let task = TaskId(1);
        let mut last = Attempt {
            at: start,
            task,
            failures: 1,
        };
        for tick in 0..6 * 3600 / 5 {
            let now = start + INTERVAL * tick;
            if last.is_due(task, now) {
                (last.at, last.failures) = (now, last.failures + 1);
            }
        }

        assert_eq!(last.failures, 13);
        assert!(!last.is_due(task, last.at + RECHECK_AFTER));
        assert!(last.is_due(TaskId(2), last.at + RECHECK_AFTER));
    }
}
