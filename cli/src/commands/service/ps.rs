//! The command `shoal service ps`.

use crate::client::Client;
use crate::commands::{route, tasks};
use crate::error::CliError;
use crate::filter::Filter;
use crate::output::ListArgs;
use crate::short_names::{self, Access};

/// Flags of `service ps`.
#[derive(Debug, clap::Args)]
pub(crate) struct PsArgs {
    #[command(flatten)]
    list: ListArgs,
    /// Do not map IDs to Names
    #[arg(long)]
    no_resolve: bool,
    /// Service names or IDs
    #[arg(required = true, value_name = "SERVICE")]
    services: Vec<String>,
}

/// Lists the tasks of services. Lists those of existing services even if others do not exist.
pub(crate) async fn run(client: &Client, args: PsArgs) -> Result<(), CliError> {
    let mut services = Vec::new();
    let mut missing = Vec::new();
    for name in &args.services {
        match short_names::service(client, name, Access::Use).await {
            Ok((_, service)) => services.push(service),
            Err(error @ CliError::Failed(_)) => missing.push(error),
            Err(error) if error.is_not_found() => {
                missing.push(CliError::no_such_service("no such service", name))
            }
            Err(error) => return Err(error),
        }
    }

    if !services.is_empty() {
        let filters: Vec<_> = services
            .iter()
            .map(|service| Filter::new("service", &service.id))
            .collect();
        tasks::list(client, &args.list, args.no_resolve, &filters).await?;
        route::ls::warn_of_problems(client, &services).await;
    }

    // The caller prints the last error, with a suggestion.
    let last = missing.pop();
    for error in missing {
        eprintln!("{error}");
    }
    match last {
        Some(error) => Err(error),
        None => Ok(()),
    }
}
