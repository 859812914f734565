//! The command `shoal cluster-secret`.

use serde::Deserialize;
use serde_json::json;

use crate::client::Client;
use crate::error::CliError;
use crate::output::print;

const PATH: &str = "/shoal/cluster-secret";

/// Flags of `cluster-secret`.
#[derive(Debug, clap::Args)]
#[command(
    after_long_help = "A daemon with this secret in its --cluster-secret-file joins as a peer, which is a manager. \
    Members do not need it."
)]
pub(crate) struct ClusterSecretArgs {
    /// Replace the secret and the managers' join token, or give the cluster its first secret
    #[arg(long)]
    rotate: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Answer {
    secret: String,
}

/// Prints the secret and nothing else, so that it can be redirected into a file.
pub(crate) async fn run(client: &Client, args: ClusterSecretArgs) -> Result<(), CliError> {
    let secret = if args.rotate {
        Some(rotate(client).await?)
    } else {
        read(client).await?
    };
    let Some(secret) = secret else {
        return Err(CliError::Failed(
            "this cluster has no cluster secret; run 'shoal cluster-secret --rotate' to create one"
                .to_owned(),
        ));
    };

    print(&format!("{secret}\n"))
}

/// Returns the secret; `None` unless this is a cluster of peers.
pub(crate) async fn read(client: &Client) -> Result<Option<String>, CliError> {
    match client.get::<Answer>(PATH).await {
        Ok(Answer { secret }) if secret.is_empty() => Ok(None),
        Ok(Answer { secret }) => Ok(Some(secret)),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns true if the cluster is known to have a secret. For callers that must not fail if the lookup does.
pub(crate) async fn exists(client: &Client) -> bool {
    matches!(read(client).await, Ok(Some(_)))
}

/// Warns that a former manager knows the cluster secret. Only a forced removal replaces it, because machines
/// that are provisioned with it can then no longer join.
pub(crate) fn warn_of_former_manager(name: &str) {
    eprintln!(
        "Note: {name} knows the cluster secret, with which any machine can join as a manager. Unless you still \
         trust it and its disk, run 'shoal cluster-secret --rotate'."
    );
}

/// Gives the cluster a new secret, and returns it.
pub(crate) async fn rotate(client: &Client) -> Result<String, CliError> {
    let response: Answer = client.post(PATH, &json!({})).await?;
    Ok(response.secret)
}
