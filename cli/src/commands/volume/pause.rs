//! Tells a user who requests a standby how long each replication cycle will freeze the service.

use std::time::Duration;

use shoal_protocol::docker_api::{KnownVolume, PauseEstimate};
use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::spec::standby::MAX_PAUSE;
use shoal_protocol::text::units::human_size;

use super::path;
use crate::client::Client;
use crate::error::CliError;

/// Timeout for the estimates from the nodes that have the volumes.
const ESTIMATE_TIMEOUT: Duration = Duration::from_secs(10);

/// Prints an estimate if a service's standby policy is new or differs from `old`, and it has large, busy files.
pub(crate) async fn estimate_pause(client: &Client, spec: &ServiceSpec, old: Option<&ServiceSpec>) {
    let Some(policy) = spec.standby() else { return };
    if old.and_then(ServiceSpec::standby) == Some(policy) {
        return;
    }

    // A node may be down. `status` shows the real pause in any case.
    if let Ok(Ok(estimate)) =
        tokio::time::timeout(ESTIMATE_TIMEOUT, fetch_estimate(client, spec)).await
        && estimate.busy_bytes > 0
    {
        eprintln!("{}", describe(&spec.name, estimate, policy.max_pause));
    }
}

/// Returns the sum of the estimates for a service's volumes.
async fn fetch_estimate(client: &Client, spec: &ServiceSpec) -> Result<PauseEstimate, CliError> {
    let mut known: Vec<KnownVolume> = client.get("/shoal/data").await?;
    known.retain(|volume| volume.outage.is_empty());

    let mut sum = PauseEstimate::default();
    for mount in spec.common_mounts() {
        let candidates = known.iter().filter(|volume| volume.name == mount.source);
        if let Some(volume) = candidates.max_by_key(|volume| volume.services.len()) {
            let estimate: PauseEstimate = client
                .get(&path(&volume.name, "/pause", &volume.node_id))
                .await?;
            sum.busy_bytes += estimate.busy_bytes;
            sum.pause_ms += estimate.pause_ms;
        }
    }
    Ok(sum)
}

fn describe(service: &str, estimate: PauseEstimate, max_pause: Duration) -> String {
    let pause = Duration::from_millis(estimate.pause_ms);
    let text = format!(
        "each replication cycle will freeze {service} for about {pause:?}, to read {} of busy files on a file system \
         without reflinks",
        human_size(estimate.busy_bytes)
    );

    // Leave a margin: on a busy node, the pause is longer than measured.
    if pause * 2 < max_pause {
        return format!("Note: {text}");
    }
    format!(
        "WARNING: {text}; cycles fail above {max_pause:?}, so raise the label {MAX_PAUSE}, or keep volumes on XFS"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_near_the_limit_is_a_warning() {
        for (pause_ms, want) in [
            (
                90,
                "Note: each replication cycle will freeze db for about 90ms",
            ),
            (700, "WARNING: "),
        ] {
            let estimate = PauseEstimate {
                busy_bytes: 1 << 30,
                pause_ms,
            };
            let text = describe("db", estimate, Duration::from_secs(1));
            assert!(text.starts_with(want), "{text}");
        }
    }
}
