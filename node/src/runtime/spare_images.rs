//! Pulls the spare images that [`shoal_control::images::spares`] wants this node to keep.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use shoal_control::backoff;
use shoal_control::images::spares::Keepers;
use shoal_protocol::spec::ContainerSpec;
use tokio::time::Instant;

use super::command::LoopHandle;

/// Interval at which the node looks for new images to keep.
const INTERVAL: Duration = Duration::from_secs(5);

/// Time after which it checks that it still has an image, and the longest backoff after a failed pull.
const RECHECK_AFTER: Duration = Duration::from_secs(5 * 60);

/// The last attempt to get an image.
#[derive(Clone, Copy)]
struct Attempt {
    next: Instant,
    failures: u32,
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

            let before = std::mem::take(&mut attempts);
            for spare in spares {
                let key = names(&spare.container);
                let mut attempt =
                    attempts
                        .get(&key)
                        .or(before.get(&key))
                        .copied()
                        .unwrap_or(Attempt {
                            next: Instant::now(),
                            failures: 0,
                        });
                if attempt.next <= Instant::now() {
                    let (delay, failures) = match agent.keep_image(&spare).await {
                        Ok(()) => (RECHECK_AFTER, 0),
                        Err(error) => {
                            tracing::info!(image = spare.container.image, %error, "failed to pull a spare image; retrying");
                            errors.0.lock().insert(key.clone(), error.to_string());
                            (
                                backoff::exponential(INTERVAL, RECHECK_AFTER, attempt.failures),
                                attempt.failures + 1,
                            )
                        }
                    };
                    attempt = Attempt {
                        next: Instant::now() + delay,
                        failures,
                    };
                }
                attempts.insert(key, attempt);
            }
            errors.0.lock().retain(|key, _| {
                attempts
                    .get(key)
                    .is_some_and(|attempt| attempt.failures > 0)
            });
        }
    });
}

fn names(container: &ContainerSpec) -> Vec<String> {
    container
        .resolved_images
        .iter()
        .chain([&container.image])
        .cloned()
        .collect()
}
