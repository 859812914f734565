//! Delays the start of a container until its client is attached, so that the client gets every byte. The engine's log
//! would not do: it is rotated, and replaces bytes that are not UTF-8.

use std::collections::HashMap;

use bollard::Docker;
use bollard::models::ContainerInspectResponse;
use bollard::query_parameters::EventsOptionsBuilder;
use futures::StreamExt;
use shoal_protocol::spec::container::{AWAIT_CLIENT, AWAIT_CLIENT_MAX};

/// Waits until a client has attached to a container that awaits one, for [`AWAIT_CLIENT_MAX`] at most.
pub(super) async fn await_client(docker: &Docker, id: &str, container: &ContainerInspectResponse) {
    let labels = container
        .config
        .as_ref()
        .and_then(|config| config.labels.as_ref());
    if labels
        .and_then(|labels| labels.get(AWAIT_CLIENT))
        .is_none_or(|value| value != "true")
    {
        return;
    }
    let filters = HashMap::from([("container", vec![id]), ("event", vec!["attach"])]);
    // The client may have been faster, so past events count too.
    let mut events = Box::pin(
        docker.events(Some(
            EventsOptionsBuilder::new()
                .since("1")
                .filters(&filters)
                .build(),
        )),
    );
    if !matches!(
        tokio::time::timeout(AWAIT_CLIENT_MAX, events.next()).await,
        Ok(Some(Ok(_)))
    ) {
        tracing::info!(
            container = id,
            "no client attached in time; starting the container anyway"
        );
    }
}
