//! The commands `shoal unlock` and `shoal swarm unlock`.

use serde_json::{Value, json};
use shoal_protocol::docker_api::{Info, LocalNodeState};

use crate::client::Client;
use crate::error::CliError;
use crate::prompt::read_hidden;

/// Flags of `unlock`: there are none.
#[derive(Debug, clap::Args)]
pub(crate) struct UnlockArgs {}

/// Unlocks the keys of a manager, which are encrypted on its disk.
pub(crate) async fn run(client: &Client, _: UnlockArgs) -> Result<(), CliError> {
    let info: Info = client.get("/info").await?;
    // Docker's client starts these texts with "Error: " as well.
    match info.swarm.local_node_state {
        LocalNodeState::Locked => {}
        LocalNodeState::Inactive => {
            return Err(CliError::Failed(
                "Error: This node is not part of a swarm".to_owned(),
            ));
        }
        LocalNodeState::Pending | LocalNodeState::Active | LocalNodeState::Error => {
            return Err(CliError::Failed("Error: swarm is not locked".to_owned()));
        }
    }

    let key = read_hidden("Enter unlock key")
        .map_err(|error| CliError::Failed(format!("failed to read the unlock key: {error}")))?;
    if key.is_empty() {
        let text = "the unlock key is empty; enter it, or pass it on standard input";
        return Err(CliError::Failed(text.to_owned()));
    }

    client
        .post::<_, Value>("/swarm/unlock", &json!({"UnlockKey": key}))
        .await
        .map(|_| ())
}
