//! Finds out which of a deployment's secrets and configs the cluster already has.
//!
//! The daemon never returns a secret, and a digest in its name or labels would let readers guess a password. So the
//! daemon makes each comparison.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;
use sha2::{Digest, Sha256};
use shoal_compose::Stack;
use shoal_plan::Cluster;
use shoal_plan::versions::{self, Versions};
use shoal_project::Sources;
use shoal_protocol::Kind;
use shoal_protocol::docker_api::{File, FileBody};

use super::snapshot;
use crate::client::{Client, escape};
use crate::error::CliError;

/// Finds the stored versions of secrets and configs that have the data of the stack's files.
pub(super) async fn find(
    client: &Client,
    stack: &Stack,
    cluster: &mut Cluster,
) -> Result<(), CliError> {
    let used = stack
        .services
        .iter()
        .flat_map(|service| &service.spec.task_template.container_spec.configs);
    let names = used
        .map(|config| &*config.config_name)
        .chain(stack.configs.iter().map(|config| &*config.name));
    snapshot::read_configs(client, cluster, names.collect()).await?;

    let versions = Versions::new(cluster);
    let mut unchanged = Vec::new();
    for (kind, wanted) in versions::defined(stack).filter(|(_, body)| body.data.is_some()) {
        // A plan reuses the newest matching version. Older ones are skipped, as each secret costs a request.
        for stored in versions.of(kind, &wanted.name).iter().rev() {
            if !cluster.dropped_files.contains(&stored.id)
                && has_data(client, stored, wanted).await?
            {
                unchanged.push(stored.id.clone());
                break;
            }
        }
    }
    cluster.unchanged_files = unchanged.into_iter().collect();
    Ok(())
}

/// Lets the files that version 0.5 has sent keep their form until they change, so that an upgrade replaces no task.
pub(super) async fn keep_ungrouped(
    client: &Client,
    stack: &str,
    sources: &mut Sources,
    cluster: &Cluster,
) -> Result<(), CliError> {
    for source in sources
        .values_mut()
        .filter(|source| !source.groups.is_empty())
    {
        if are_current(client, cluster, &source.ungrouped_parts(stack)).await? {
            source.groups.clear();
        }
    }
    Ok(())
}

/// Returns true if the current versions of these secrets have this data.
async fn are_current(
    client: &Client,
    cluster: &Cluster,
    secrets: &[(String, &[u8])],
) -> Result<bool, CliError> {
    let versions = Versions::new(cluster);
    for (name, data) in secrets {
        match versions.current(Kind::Secret, name) {
            Some(stored) if has_digest(client, stored, data).await? => {}
            Some(_) | None => return Ok(false),
        }
    }
    Ok(true)
}

/// Returns true if a stored secret or config has the data of `wanted`.
async fn has_data(client: &Client, stored: &File, wanted: &FileBody) -> Result<bool, CliError> {
    // A config is returned with its data.
    if stored.spec.data.is_some() {
        return Ok(stored.spec.data == wanted.data);
    }

    match wanted.data.as_ref().map(|data| STANDARD.decode(data)) {
        Some(Ok(data)) => has_digest(client, stored, &data).await,
        Some(Err(_)) | None => Ok(false),
    }
}

async fn has_digest(client: &Client, secret: &File, data: &[u8]) -> Result<bool, CliError> {
    let path = format!("/shoal/secrets/{}/compare", escape(&secret.id));
    let body = json!({"SHA256": hex::encode(Sha256::digest(data))});
    match client.post(&path, &body).await {
        // The deployment of another stack has just dropped it from the history.
        Err(error) if error.is_not_found() => Ok(false),
        compared => compared,
    }
}
