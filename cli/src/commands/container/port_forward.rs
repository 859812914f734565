//! The command `shoal port-forward`. Each connection looks up a task again, so the command survives updates and moves.

use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU16;
use std::str::FromStr;

use futures::future::try_join_all;
use futures::{TryStreamExt, stream};
use serde_json::Value;
use tokio::net::{TcpListener, TcpStream};

use crate::client::{Client, escape};
use crate::error::CliError;
use crate::output::print;
use crate::short_names;
use crate::table::printable;

/// Maximum number of open connections per port. Further connections wait until one closes.
const CONNECTIONS_MAX: usize = 64;

/// Flags of `port-forward`.
#[derive(Debug, clap::Args)]
pub(crate) struct PortForwardArgs {
    /// Local address to listen on; anyone who can connect to it can reach the task
    #[arg(long, default_value = "127.0.0.1", value_name = "IP")]
    address: IpAddr,
    /// Name of a service for its first running task, or a task (e.g. shop_db, db or db.1)
    #[arg(value_name = "SERVICE|TASK")]
    name: String,
    /// TCP ports of the task, which need not be published; a LOCAL of 0 takes a free port
    #[arg(required = true, value_name = "[LOCAL:]PORT")]
    ports: Vec<Ports>,
}

#[derive(Debug, Clone, Copy)]
struct Ports {
    local: u16,
    remote: NonZeroU16,
}

impl FromStr for Ports {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (local, remote) = text.split_once(':').unwrap_or((text, text));
        match (local.parse(), remote.parse()) {
            (Ok(local), Ok(remote)) => Ok(Self { local, remote }),
            _ => Err("expected a port such as 5432, or two such as 15432:5432"),
        }
    }
}

/// Forwards connections until the user interrupts the command.
pub(crate) async fn run(client: &Client, args: PortForwardArgs) -> Result<(), CliError> {
    let name = short_names::resolve(client, &args.name).await?;
    short_names::any_replica(client, &name).await?;

    let mut servers = Vec::new();
    for Ports { local, remote } in args.ports {
        let address = SocketAddr::new(args.address, local);
        let (listener, address) = listen(address).await.map_err(|error| {
            CliError::Failed(format!(
                "failed to listen on {address}: {error}; choose another port with LOCAL:{remote}"
            ))
        })?;
        print(&format!(
            "Forwarding {address} to port {remote} of {name}\n"
        ))?;
        servers.push(serve(client, listener, &name, remote));
    }

    try_join_all(servers).await.map(drop)
}

/// Returns a listener and its actual address, which differs from `address` if the port is 0.
async fn listen(address: SocketAddr) -> std::io::Result<(TcpListener, SocketAddr)> {
    let listener = TcpListener::bind(address).await?;
    let address = listener.local_addr()?;
    Ok((listener, address))
}

async fn serve(
    client: &Client,
    listener: TcpListener,
    name: &str,
    port: NonZeroU16,
) -> Result<(), CliError> {
    stream::poll_fn(|context| listener.poll_accept(context).map(Some))
        .try_for_each_concurrent(CONNECTIONS_MAX, async |(local, _)| {
            if let Err(error) = forward(client, local, name, port).await {
                eprintln!("{}", printable(&error.to_string()));
            }
            Ok(())
        })
        .await
        .map_err(|error| CliError::Failed(format!("failed to accept a connection: {error}")))
}

async fn forward(
    client: &Client,
    mut local: TcpStream,
    name: &str,
    port: NonZeroU16,
) -> Result<(), CliError> {
    let task = short_names::any_replica(client, name).await?;
    let path = format!("/tasks/{}/port-forward?port={port}", escape(&task.id));
    let mut remote = client.upgrade(&path, &Value::Null).await?.connection;

    // Applications reset their connections in normal operation, and report it themselves where it matters.
    let _ = local.set_nodelay(true);
    let _ = tokio::io::copy_bidirectional(&mut local, &mut remote).await;
    Ok(())
}
