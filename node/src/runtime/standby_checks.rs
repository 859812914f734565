//! Checks, long before a promotion, whether this node could start the services of which it is the standby.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_control::storage::volumes::readiness;
use shoal_protocol::image::is_built;
use shoal_protocol::spec::ContainerSpec;

use super::command::LoopHandle;
use super::spare_images::PullErrors;

const INTERVAL: Duration = Duration::from_secs(5);

/// Spawns the periodic check. `spares` is `None` if the node keeps no spare images.
pub(super) fn spawn(event_loop: LoopHandle, spares: Option<PullErrors>) {
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(INTERVAL).await;
            check(&event_loop, spares.as_ref()).await;
        }
    });
}

async fn check(event_loop: &LoopHandle, spares: Option<&PullErrors>) {
    let read = event_loop.read_member(|member| {
        let control = member.control();
        let duties = readiness::duties(control.store(), control.me());
        Ok((duties, member.agent.clone(), member.shells.standby.clone()))
    });
    let Ok((duties, agent, Some(standby))) = read.await else {
        return;
    };

    let mut obstacles = BTreeMap::new();
    for (spec, volumes) in duties {
        let pull_error = pull_error(&spec.task_template.container_spec, spares);
        if let Some(cause) = agent.find_obstacle(&spec, pull_error.as_deref()).await {
            let reason = format!("could not start {}: {cause}", spec.name);
            obstacles.extend(volumes.into_iter().map(|volume| (volume, reason.clone())));
        }
    }
    standby.set_obstacles(obstacles);
}

/// Returns why this node could not get an image, as far as that is known without asking a registry.
fn pull_error(container: &ContainerSpec, spares: Option<&PullErrors>) -> Option<String> {
    if let Some(spares) = spares {
        return spares.of(container);
    }

    // An image that resolved to IDs alone was loaded, so no registry has it. A built one still comes from a manager.
    let ids = container.image_ids().len();
    let is_loaded =
        ids > 0 && ids == container.resolved_images.len() && !is_built(container.image_to_pull());
    is_loaded.then(|| "it is from no registry, and image-sharing is off".to_owned())
}
