//! `shoal alert …`.

use clap::Subcommand;
use serde_json::json;

use crate::client::Client;
use crate::error::CliError;
use crate::output::print;

/// The subcommands of `shoal alert`.
#[derive(Debug, Subcommand)]
pub(crate) enum AlertCommand {
    /// Send a test message to the cluster's webhook
    Test,
}

impl AlertCommand {
    /// Runs the subcommand.
    pub(crate) async fn run(self, client: &Client) -> Result<(), CliError> {
        match self {
            Self::Test => {
                client
                    .post::<_, ()>("/shoal/alerts/test", &json!({}))
                    .await?;
                print("The webhook has accepted a test message.\n")
            }
        }
    }
}
