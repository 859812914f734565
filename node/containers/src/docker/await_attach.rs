//! Delays the start of a container until its client is attached, so that the client receives all output. The engine's
//! log is no substitute: it is rotated, and bytes that are not UTF-8 are replaced.

use std::collections::HashMap;

use bollard::Docker;
use bollard::models::ContainerInspectResponse;
use bollard::query_parameters::EventsOptionsBuilder;
use futures::StreamExt;
use shoal_protocol::spec::container::{AWAIT_CLIENT, AWAIT_CLIENT_MAX};

/// Waits up to [`AWAIT_CLIENT_MAX`] for a client to attach, if the container's label asks for that.
pub(super) async fn await_client(docker: &Docker, id: &str, container: &ContainerInspectResponse) {
    let labels = container
        .config
        .as_ref()
        .and_then(|config| config.labels.as_ref());
    let label = labels.and_then(|labels| labels.get(AWAIT_CLIENT));
    if label.is_none_or(|value| value != "true") {
        return;
    }

    // The client may have attached already, so past events count too.
    let filters = HashMap::from([("container", vec![id]), ("event", vec!["attach"])]);
    let options = EventsOptionsBuilder::new()
        .since("1")
        .filters(&filters)
        .build();
    let mut events = Box::pin(docker.events(Some(options)));

    let event = tokio::time::timeout(AWAIT_CLIENT_MAX, events.next()).await;
    if !matches!(event, Ok(Some(Ok(_)))) {
        tracing::info!(
            container = id,
            "no client attached in time; starting the container anyway"
        );
    }
}
