//! The command `shoal join`.

use serde_json::Value;
use shoal_protocol::docker_api::Info;
use shoal_protocol::spec::cluster::JoinRequest;

use crate::client::Client;
use crate::error::CliError;
use crate::output::print;

/// Default port for connections between nodes.
const PORT_DEFAULT: u16 = 2377;

/// Flags of `join`.
#[derive(Debug, clap::Args)]
pub(crate) struct JoinArgs {
    /// Token for entry into the swarm
    #[arg(long)]
    token: String,
    /// Advertised address [default: as configured for shoald]
    #[arg(long, value_name = "IP|INTERFACE[:PORT]")]
    advertise_addr: Option<String>,
    /// Availability of the node
    #[arg(long, value_parser = ["active", "pause", "drain"], default_value = "active")]
    availability: String,
    /// Listen address [default: as configured for shoald]
    #[arg(long, value_name = "IP|INTERFACE[:PORT]")]
    listen_addr: Option<String>,
    /// Addresses of one or more nodes of the cluster
    #[arg(required = true, value_name = "ADDR[:PORT]")]
    addresses: Vec<String>,
}

/// Joins the node to a cluster.
pub(crate) async fn run(client: &Client, args: JoinArgs) -> Result<(), CliError> {
    let addresses: Vec<String> = args
        .addresses
        .iter()
        .map(|address| with_port(address))
        .collect();
    let token_error = args
        .token
        .parse::<shoal_protocol::credentials::token::JoinToken>()
        .err();
    let request = JoinRequest {
        listen_addr: args.listen_addr.unwrap_or_default(),
        advertise_addr: args.advertise_addr.unwrap_or_default(),
        availability: args.availability,
        remote_addrs: addresses,
        join_token: args.token,
        ..JoinRequest::default()
    };

    let joined = client.post::<_, Value>("/swarm/join", &request).await;
    if let Err(error @ CliError::Daemon { status: 400, .. }) = &joined
        && let Some(token_error) = token_error
    {
        return Err(CliError::Failed(format!(
            "{error}\n{token_error}; copy it again, without quotes"
        )));
    }
    joined?;

    let info: Info = client.get("/info").await?;
    let role = if info.swarm.control_available {
        "manager"
    } else {
        "worker"
    };
    print(&format!("This node joined a swarm as a {role}.\n"))
}

fn with_port(address: &str) -> String {
    let has_port = match address.rsplit_once(':') {
        // An IPv6 address contains colons itself; a port can only follow its closing bracket.
        Some((host, _)) => !host.contains(':') || host.ends_with(']'),
        None => false,
    };
    match address.parse::<std::net::Ipv6Addr>() {
        Ok(ip) => format!("[{ip}]:{PORT_DEFAULT}"),
        Err(_) if has_port => address.to_owned(),
        Err(_) => format!("{address}:{PORT_DEFAULT}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_port_may_be_left_out() {
        for (given, want) in [
            ("10.0.0.1", "10.0.0.1:2377"),
            ("10.0.0.1:99", "10.0.0.1:99"),
            ("host", "host:2377"),
            ("::1", "[::1]:2377"),
            ("[::1]:99", "[::1]:99"),
            ("[::1]", "[::1]:2377"),
        ] {
            assert_eq!(with_port(given), want);
        }
    }
}
