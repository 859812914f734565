//! The commands `shoal machine …`, which install, upgrade and remove nodes over the user's `ssh`.
//!
//! Each step inspects the machine before it acts, so a command can be run again after any failure.

mod add;
mod cluster;
mod facts;
mod firewall;
mod host;
mod init;
mod openings;
mod package;
mod reachability;
mod repository;
mod rm;
mod shell;
mod upgrade;

use clap::Subcommand;

use crate::client::Client;
use crate::error::CliError;

/// The subcommands of `shoal machine`.
#[derive(Debug, Subcommand)]
pub(crate) enum MachineCommand {
    /// Install shoal on machines, start a cluster of them, and remember it as the current context
    Init(init::InitArgs),
    /// Install shoal on machines and join them to the cluster
    Add(add::AddArgs),
    /// Install another version on the cluster's machines, one after the other
    Upgrade(upgrade::UpgradeArgs),
    /// Move data and tasks off a machine, take it out of the cluster, and uninstall shoal
    #[command(visible_alias = "remove")]
    Rm(rm::RmArgs),
}

impl MachineCommand {
    /// Executes the command.
    pub(crate) async fn run(self, client: &Client) -> Result<(), CliError> {
        match self {
            Self::Init(args) => init::run(args).await,
            Self::Add(args) => add::run(client, args).await,
            Self::Rm(args) => rm::run(client, args).await,
            Self::Upgrade(args) => upgrade::run(client, args).await,
        }
    }
}
