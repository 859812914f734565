//! The commands `shoal route …`.

use clap::Subcommand;

use crate::client::Client;
use crate::error::CliError;
use crate::output::print;

mod config;
pub(super) mod deployed;
mod logs;
pub(super) mod ls;
mod renew;

/// The commands for HTTP routes.
#[derive(Debug, Subcommand)]
pub(crate) enum RouteCommand {
    /// List routes with their backends, certificates and problems
    #[command(visible_alias = "list")]
    Ls(ls::LsArgs),
    /// Follow the requests to a host name on all nodes
    Logs(logs::LogsArgs),
    /// Display or change the settings of all routes
    Config(config::ConfigArgs),
    /// Print the root certificate of the private CA (tls=internal)
    Ca,
    /// Replace keys and certificates before they are due
    Renew(renew::RenewArgs),
}

impl RouteCommand {
    /// Executes the command.
    pub(crate) async fn run(self, client: &Client) -> Result<(), CliError> {
        match self {
            Self::Ls(args) => ls::run(client, args).await,
            Self::Logs(args) => logs::run(client, args).await,
            Self::Config(args) => config::run(client, args).await,
            Self::Ca => print(&client.get_text("/shoal/routes/ca").await?),
            Self::Renew(args) => renew::run(client, args).await,
        }
    }
}
