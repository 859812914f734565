//! Replaces the files of a volume as a whole.
//!
//! The new files are first completed in a volume that is named as if it had been set aside. Its promotion then stops the
//! services, exchanges the two directories and keeps the old files, and the standby copy follows.

use std::time::{Duration, Instant};

use serde_json::json;
use shoal_protocol::docker_api::{KnownVolume, Promotion};
use shoal_protocol::volume::SET_ASIDE_INFIX;

use crate::client::{Client, escape};
use crate::error::CliError;

/// Time in which a node has to report a new volume.
const REPORT_TIMEOUT: Duration = Duration::from_secs(30);

/// Time in which the services of a volume have to stop, and its node has to exchange the files.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(5 * 60);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the volumes that the managers know.
pub(crate) async fn known(client: &Client) -> Result<Vec<KnownVolume>, CliError> {
    client.get("/shoal/data").await
}

/// Returns a free name for the new files of a volume. No other volume has its ending, or it would be promoted too.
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

/// Waits until the managers know that a node, by name or identifier, has a volume. Returns all volumes then.
pub(crate) async fn wait_until_known(
    client: &Client,
    volume: &str,
    node: &str,
) -> Result<Vec<KnownVolume>, CliError> {
    let is_known = |known: &[KnownVolume]| known.iter().any(|it| is_at(it, volume, node));
    wait(client, REPORT_TIMEOUT, is_known)
        .await?
        .ok_or_else(|| {
            CliError::Failed(format!(
                "volume {volume} is complete, but its node has not reported it; see 'shoal status'"
            ))
        })
}

/// Makes a volume from [`staging_name`] the data, and waits until its node has exchanged the files. Returns the names
/// of the services that start again with them.
pub(crate) async fn adopt(
    client: &Client,
    staged: &str,
    node: &str,
) -> Result<Vec<String>, CliError> {
    let path = format!("/shoal/volumes/{}/promote", escape(staged));
    let promoted: Result<Promotion, CliError> = client.post(&path, &json!({"Node": node})).await;
    let promotion = promoted.map_err(|error| {
        CliError::Failed(format!(
            "{error}; the new files are in volume {staged}, and 'shoal volume promote {staged}' tries again"
        ))
    })?;

    let is_exchanged = |known: &[KnownVolume]| {
        let is_pending =
            |it: &KnownVolume| promotion.volumes.contains(&it.name) && !it.outage.is_empty();
        !known
            .iter()
            .any(|it| is_at(it, staged, node) || is_pending(it))
    };
    match wait(client, EXCHANGE_TIMEOUT, is_exchanged).await? {
        Some(_) => Ok(promotion.services),
        None => Err(CliError::Failed(format!(
            "volume {staged} has not replaced the data yet, which it does once their containers have stopped; see \
             'shoal status'"
        ))),
    }
}

pub(super) fn is_at(known: &KnownVolume, volume: &str, node: &str) -> bool {
    known.name == volume && (known.node_id == node || known.hostname == node)
}

/// Returns the known volumes once they meet a condition; `None` if they do not in time.
async fn wait(
    client: &Client,
    timeout: Duration,
    is_met: impl Fn(&[KnownVolume]) -> bool,
) -> Result<Option<Vec<KnownVolume>>, CliError> {
    let began = Instant::now();
    while began.elapsed() < timeout {
        let volumes = known(client).await?;
        if is_met(&volumes) {
            return Ok(Some(volumes));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(None)
}
