//! Replaces the files of a volume as a whole.
//!
//! The new files are first written to a staging volume, which is named as if it had been set aside. Promoting it stops
//! the services, swaps the two directories and keeps the old files. The standby copy then catches up.

use std::time::{Duration, Instant};

use serde_json::json;
use shoal_protocol::docker_api::{KnownVolume, Promotion};
use shoal_protocol::volume::SET_ASIDE_INFIX;

use crate::client::{Client, escape};
use crate::error::CliError;

/// Timeout for a node to report a new volume.
const REPORT_TIMEOUT: Duration = Duration::from_secs(30);

/// Timeout for the services of a volume to stop, and for its node to swap the files.
const EXCHANGE_TIMEOUT: Duration = Duration::from_mins(5);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the volumes that the managers know.
pub(crate) async fn known(client: &Client) -> Result<Vec<KnownVolume>, CliError> {
    client.get("/shoal/data").await
}

/// Returns an unused name for a staging volume. No other volume may have the same suffix, or it would be promoted too.
pub(crate) async fn staging_name(client: &Client, volume: &str) -> Result<String, CliError> {
    let mut last: u32 = 0;
    for other in known(client).await? {
        if let Some((_, number)) = other.name.rsplit_once(SET_ASIDE_INFIX) {
            last = last.max(number.parse().unwrap_or(0));
        }
    }
    Ok(format!(
        "{volume}{SET_ASIDE_INFIX}{}",
        last.saturating_add(1)
    ))
}

/// Waits until the managers know that a node, given by name or ID, has a volume. Returns all known volumes.
pub(crate) async fn wait_until_known(
    client: &Client,
    volume: &str,
    node: &str,
) -> Result<Vec<KnownVolume>, CliError> {
    let reported = wait(client, REPORT_TIMEOUT, |volumes| {
        volumes.iter().any(|known| is_at(known, volume, node))
    })
    .await?;

    reported.ok_or_else(|| {
        CliError::Failed(format!(
            "volume {volume} is complete, but its node has not reported it; see 'shoal status'"
        ))
    })
}

/// Promotes a volume from [`staging_name`], and waits until its node has swapped the files. Returns the names of the
/// services that restart with them.
pub(crate) async fn adopt(
    client: &Client,
    staged: &str,
    node: &str,
) -> Result<Vec<String>, CliError> {
    let path = format!("/shoal/volumes/{}/promote", escape(staged));
    let promoted: Result<Promotion, CliError> = client.post(&path, &json!({"Node": node})).await;
    let promotion = promoted.map_err(|error| {
        CliError::Failed(format!(
            "{error}; the new files are in volume {staged}, so run 'shoal volume promote {staged}' to retry"
        ))
    })?;

    let swapped = wait(client, EXCHANGE_TIMEOUT, |volumes| {
        !volumes
            .iter()
            .any(|known| is_at(known, staged, node) || is_pending(known, &promotion))
    })
    .await?;

    match swapped {
        Some(_) => Ok(promotion.services),
        None => Err(CliError::Failed(format!(
            "volume {staged} has not replaced the data yet, and will once the containers have stopped; see \
             'shoal status'"
        ))),
    }
}

/// Reports whether a volume is part of a promotion and still unavailable.
fn is_pending(known: &KnownVolume, promotion: &Promotion) -> bool {
    promotion.volumes.contains(&known.name) && !known.outage.is_empty()
}

pub(super) fn is_at(known: &KnownVolume, volume: &str, node: &str) -> bool {
    known.name == volume && (known.node_id == node || known.hostname == node)
}

/// Returns the known volumes once they meet a condition, or `None` after the timeout.
async fn wait(
    client: &Client,
    timeout: Duration,
    is_met: impl Fn(&[KnownVolume]) -> bool,
) -> Result<Option<Vec<KnownVolume>>, CliError> {
    let started = Instant::now();
    while started.elapsed() < timeout {
        let volumes = known(client).await?;
        if is_met(&volumes) {
            return Ok(Some(volumes));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(None)
}
