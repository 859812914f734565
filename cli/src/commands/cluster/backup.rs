//! The command `shoal backup`.

use std::io::{IsTerminal, stdout};

use serde_json::json;

use crate::client::Client;
use crate::error::CliError;
use crate::prompt::PassphraseArgs;

/// Flags of `backup`.
#[derive(Debug, clap::Args)]
#[command(
    after_long_help = "Redirect the backup to a file: shoal backup > cluster.backup\n\n\
                       It contains services, secrets, configs, networks, nodes, settings and the keys of the cluster, \
                       encrypted with a passphrase. It does not contain volumes, images and logs.\n\n\
                       'shoal init --restore cluster.backup' restores the cluster."
)]
pub(crate) struct BackupArgs {
    #[command(flatten)]
    passphrase: PassphraseArgs,
}

/// Writes a backup of the cluster to standard output.
pub(crate) async fn run(client: &Client, args: BackupArgs) -> Result<(), CliError> {
    if stdout().is_terminal() {
        return Err(CliError::Failed(
            "a backup cannot be written to a terminal; redirect it to a file: shoal backup > FILE"
                .to_owned(),
        ));
    }

    let passphrase = args.passphrase.for_sealing()?;
    let request = json!({"Passphrase": passphrase});
    let bytes = client
        .post_to("/shoal/backup", &request, &mut stdout())
        .await?;

    eprintln!(
        "{} KiB written, without volumes and images",
        bytes.div_ceil(1024)
    );
    Ok(())
}
