//! Creates the networks, secrets and configs of a draft. No service uses them before the submission.

use std::collections::BTreeMap;

use serde_json::Value;
use shoal_plan::Draft;
use shoal_protocol::Kind;
use shoal_protocol::docker_api::{Created, KnownError, NetworkCreated};

use crate::client::{Client, escape};
use crate::error::CliError;
use crate::output::{print_line, warn};

/// An object could not be written.
pub(super) struct Failure {
    pub(super) error: CliError,
    /// True if another command has created, changed or removed it since the draft was made.
    pub(super) is_conflict: bool,
}

impl From<CliError> for Failure {
    fn from(error: CliError) -> Self {
        Self {
            error,
            is_conflict: false,
        }
    }
}

/// Returns the IDs of the new secrets and configs.
pub(super) async fn create(
    client: &Client,
    draft: &Draft,
) -> Result<BTreeMap<(Kind, String), String>, Failure> {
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
fn failed(verb: &str, kind: Kind, name: &str) -> impl FnOnce(CliError) -> Failure {
    move |error| Failure {
        is_conflict: matches!(
            error,
            CliError::Daemon {
                status: 404 | 409,
                ..
            }
        ) || error.is(KnownError::OutOfSequence),
        error: CliError::Failed(format!("failed to {verb} {} {name}: {error}", kind.name())),
    }
}
