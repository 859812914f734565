//! The command `shoal route renew`.

use serde_json::Value;
use shoal_protocol::http::{RenewRequest, labels};

use crate::client::Client;
use crate::commands::for_each;
use crate::error::CliError;
use crate::output::print;
use crate::table::printable;

/// Flags of `route renew`.
#[derive(Debug, clap::Args)]
#[command(
    after_long_help = "The cluster renews in the background, within the CA's limits. See 'shoal route ls'."
)]
pub(crate) struct RenewArgs {
    /// Have the CA revoke the current certificates once they are replaced
    #[arg(long, requires = "names", conflicts_with = "new_account")]
    revoke: bool,
    /// Register another ACME account
    #[arg(long)]
    new_account: bool,
    /// Replace the root of the private CA; all its clients have to trust the new one
    #[arg(long)]
    new_root: bool,
    /// Host names that get a new key and certificate
    #[arg(value_name = "NAME", required_unless_present_any = ["new_account", "new_root"])]
    names: Vec<String>,
}

/// Marks keys and certificates as due for renewal.
pub(super) async fn run(client: &Client, args: RenewArgs) -> Result<(), CliError> {
    if args.new_account || args.new_root {
        let request = RenewRequest {
            new_account: args.new_account,
            new_root: args.new_root,
            ..RenewRequest::default()
        };
        send(client, &request).await?;
    }

    for_each(&args.names, async |host| {
        renew_host(client, host, args.revoke).await
    })
    .await
}

/// Requests a new certificate for a host name, and warns if the order is delayed.
async fn renew_host(client: &Client, host: &str, revoke: bool) -> Result<(), CliError> {
    let request = RenewRequest {
        host: host.to_owned(),
        revoke,
        ..RenewRequest::default()
    };
    send(client, &request).await?;

    let (name, _) = labels::parse_name(host).unwrap_or_default();
    let routes = super::ls::fetch(client).await?;
    let delayed = routes
        .iter()
        .find(|route| route.host == name && !route.order_delay.is_empty());
    if let Some(route) = delayed {
        eprintln!(
            "WARNING: {name} is not renewed now: {}",
            printable(&route.order_delay)
        );
    }

    print(&format!("{host}\n"))
}

async fn send(client: &Client, request: &RenewRequest) -> Result<(), CliError> {
    client
        .post::<_, Value>("/shoal/routes/renew", request)
        .await?;
    Ok(())
}
