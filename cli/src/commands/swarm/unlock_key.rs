//! The commands `shoal unlock-key` and `shoal swarm unlock-key`.

use serde::Deserialize;
use shoal_protocol::docker_api::Swarm;

use crate::client::Client;
use crate::error::CliError;
use crate::output::print;

/// Flags of `unlock-key`.
#[derive(Debug, clap::Args)]
pub(crate) struct UnlockKeyArgs {
    /// Only display token
    #[arg(short, long)]
    quiet: bool,
    /// Rotate unlock key
    #[arg(long)]
    rotate: bool,
}

/// The response to `GET /swarm/unlockkey`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct UnlockKey {
    unlock_key: String,
}

/// Prints the unlock key. With `--rotate`, replaces it first.
pub(crate) async fn run(client: &Client, args: UnlockKeyArgs) -> Result<(), CliError> {
    if args.rotate {
        let swarm: Swarm = client.get("/swarm").await?;
        if swarm.spec.encryption_config.auto_lock_managers != Some(true) {
            return Err(CliError::Failed(
                "cannot rotate because autolock is not turned on".to_owned(),
            ));
        }

        client
            .update_swarm(&swarm, "&rotateManagerUnlockKey=true")
            .await?;
        if !args.quiet {
            print("Successfully rotated manager unlock key.\n\n")?;
        }
    }

    let key = fetch(client).await?;
    if args.quiet {
        return print(&format!("{key}\n"));
    }
    show(&key)
}

/// Requests the unlock key from the daemon.
async fn fetch(client: &Client) -> Result<String, CliError> {
    let UnlockKey { unlock_key } = client
        .get("/swarm/unlockkey")
        .await
        .map_err(|error| CliError::Failed(format!("could not fetch unlock key: {error}")))?;
    if unlock_key.is_empty() {
        return Err(CliError::Failed("no unlock key is set".to_owned()));
    }
    Ok(unlock_key)
}

/// Prints the unlock key with instructions, after locking was enabled.
pub(crate) async fn print_key(client: &Client) -> Result<(), CliError> {
    show(&fetch(client).await?)
}

fn show(key: &str) -> Result<(), CliError> {
    print(&format!(
        "To unlock a swarm manager after it restarts, run the `shoal swarm unlock`\n\
         command and provide the following key:\n\n    {key}\n\n\
         Remember to store this key in a password manager, since without it you\n\
         will not be able to restart the manager.\n"
    ))
}
