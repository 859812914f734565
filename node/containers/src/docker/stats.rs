//! The resource usage of a container, as the engine measures it.

use bollard::Docker;
use bollard::query_parameters::StatsOptionsBuilder;
use futures::StreamExt;
use shoal_protocol::docker_api::ContainerStats;

use super::failed;
use crate::driver::DriverError;

/// Requests a single sample from the engine.
pub(super) async fn sample(docker: &Docker, id: &str) -> Result<ContainerStats, DriverError> {
    let what = "failed to read the container's resource usage";
    let options = StatsOptionsBuilder::new()
        .stream(false)
        .one_shot(true)
        .build();
    let response = std::pin::pin!(docker.stats(id, Some(options))).next().await;
    let Some(response) = response else {
        return Err(DriverError::Failed {
            what: what.to_owned(),
            source: "the engine sent no response".into(),
        });
    };
    let mut stats = response.map_err(|error| failed(what, error))?;

    // Docker Engine 28 omits the ID from a one-shot sample.
    stats.id = Some(id.to_owned());
    let stats = serde_json::to_value(stats).and_then(serde_json::from_value);
    stats.map_err(|error| DriverError::Failed {
        what: what.to_owned(),
        source: error.into(),
    })
}
