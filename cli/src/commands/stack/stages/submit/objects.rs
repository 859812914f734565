//! Creates the networks, secrets and configs of a draft. No service uses them before the submission.

use std::collections::BTreeMap;

use serde_json::Value;
use shoal_plan::Draft;
use shoal_protocol::Kind;
use shoal_protocol::docker_api::{Created, NetworkCreated};

use crate::client::{Client, escape};
use crate::error::CliError;
use crate::output::{print_line, warn};

/// Returns the IDs of the new secrets and configs.
pub(super) async fn create(
    client: &Client,
    draft: &Draft,
) -> Result<BTreeMap<(Kind, String), String>, CliError> {
    for network in &draft.networks {
        print_line(&format!("Creating network {}", network.name))?;
        let created = client.post("/networks/create", network).await;
        let created: NetworkCreated =
            created.map_err(failed("create", Kind::Network, &network.name))?;
        if !created.warning.is_empty() {
            warn(&[created.warning]);
        }
    }

    let mut ids = BTreeMap::new();
    for (kind, body) in &draft.new_files {
        print_line(&format!(
            "Creating {}",
            shoal_plan::describe_file(*kind, body)
        ))?;
        let created = client
            .post(&format!("/{}s/create", kind.name()), body)
            .await;
        let created: Created = created.map_err(failed("create", *kind, &body.name))?;
        ids.insert((*kind, body.name.clone()), created.id);
    }

    for (kind, file) in &draft.relabelled_files {
        print_line(&format!("Updating {} {}", kind.name(), file.spec.name))?;
        let path = format!(
            "/{}s/{}/update?version={}",
            kind.name(),
            escape(&file.id),
            file.version.index
        );
        let updated = client.post::<_, Value>(&path, &file.spec).await;
        updated.map_err(failed("update", *kind, &file.spec.name))?;
    }
    Ok(ids)
}

/// Says which request has failed.
fn failed(verb: &str, kind: Kind, name: &str) -> impl FnOnce(CliError) -> CliError {
    move |error| error.reworded(|error| format!("failed to {verb} {} {name}: {error}", kind.name()))
}
