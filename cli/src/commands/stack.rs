//! The commands `shoal stack …`. A stack consists of the objects that have its name in the label
//! [`shoal_compose::NAMESPACE_LABEL`], so Docker's client and this one find the same objects.
//!
//! The commands that change a stack pass through the [`stages`].

mod config;
mod deploy;
mod history;
mod logs;
mod ls;
mod ps;
mod rm;
mod rollback;
mod services;
mod stages;
mod watch;

use clap::Subcommand;

use crate::client::Client;
use crate::error::CliError;

/// The subcommands of `shoal stack`.
#[derive(Debug, Subcommand)]
pub(crate) enum StackCommand {
    /// Outputs the final config file, after doing merges and interpolations
    Config(config::ConfigArgs),
    /// Deploy a new stack or update an existing stack
    #[command(visible_alias = "up")]
    Deploy(deploy::DeployArgs),
    /// Show the deployment history of a stack
    History(history::HistoryArgs),
    /// Fetch the logs of the services in the stack
    Logs(logs::LogsArgs),
    /// List stacks
    #[command(visible_alias = "list")]
    Ls(ls::LsArgs),
    /// List the tasks in the stack
    Ps(ps::PsArgs),
    /// Remove one or more stacks
    #[command(visible_aliases = ["remove", "down"])]
    Rm(rm::RmArgs),
    /// Revert the last deployment of a stack, or return to a revision
    Rollback(rollback::RollbackArgs),
    /// List the services in the stack
    Services(services::ServicesArgs),
    /// Follow the running release of a stack, or show the result of the latest command
    Watch(watch::WatchArgs),
}

impl StackCommand {
    /// Executes the command.
    pub(crate) async fn run(self, client: &Client) -> Result<(), CliError> {
        match self {
            Self::Config(args) => config::run(&args),
            Self::Deploy(args) => deploy::run(client, args).await,
            Self::History(args) => history::run(client, args).await,
            Self::Logs(args) => logs::run(client, args).await,
            Self::Ls(args) => ls::run(client, args).await,
            Self::Ps(args) => ps::run(client, args).await,
            Self::Rm(args) => rm::run(client, args).await,
            Self::Rollback(args) => rollback::run(client, args).await,
            Self::Services(args) => services::run(client, args).await,
            Self::Watch(args) => watch::run(client, args).await,
        }
    }
}
