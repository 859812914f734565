//! The command `shoal init`.

use std::io::Cursor;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use shoal_protocol::docker_api::{KnownError, Node, Swarm};
use shoal_protocol::spec::cluster::{ClusterSpec, InitRequest};
use tokio::io::AsyncReadExt;

use super::swarm_update::SettingsArgs;
use super::unlock_key;
use crate::client::{Client, decode, escape};
use crate::error::CliError;
use crate::output::print;
use crate::prompt::PassphraseArgs;

/// Flags of `init`.
#[derive(Debug, clap::Args)]
pub(crate) struct InitArgs {
    /// Advertised address [default: as configured for shoald]
    #[arg(long, value_name = "IP|INTERFACE[:PORT]")]
    advertise_addr: Option<String>,
    /// Listen address [default: as configured for shoald]
    #[arg(long, value_name = "IP|INTERFACE[:PORT]")]
    listen_addr: Option<String>,
    /// Enable manager autolocking (requiring an unlock key to start a stopped manager)
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true",
        default_value_t = false, hide_default_value = true, action = clap::ArgAction::Set,
        value_parser = clap::builder::BoolishValueParser::new())]
    autolock: bool,
    /// Availability of the node
    #[arg(long, value_parser = ["active", "pause", "drain"], default_value = "active")]
    availability: String,
    /// UDP port of VXLAN, for networks without encryption (1024 to 49151) [default: 4789]
    #[arg(long, value_name = "PORT", conflicts_with_all = ["restore", "force_new_cluster"])]
    data_path_port: Option<u32>,
    /// Default address pool in CIDR format (may be repeated)
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    default_addr_pool: Vec<String>,
    /// Default address pool subnet mask length
    #[arg(long, value_name = "BITS", default_value_t = 24)]
    default_addr_pool_mask_length: u32,
    /// Force create a new cluster from current state
    #[arg(long)]
    force_new_cluster: bool,
    /// Restore a cluster from a backup (see 'shoal backup')
    #[arg(long, value_name = "FILE",
        conflicts_with_all = ["advertise_addr", "listen_addr", "autolock", "default_addr_pool"])]
    restore: Option<PathBuf>,
    #[command(flatten)]
    passphrase: PassphraseArgs,
    #[command(flatten)]
    settings: SettingsArgs,
}

/// Creates a cluster and prints the commands to join it.
pub(crate) async fn run(client: &Client, args: InitArgs) -> Result<(), CliError> {
    if let Some(file) = &args.restore {
        return restore(client, file, &args).await;
    }

    let mut spec = ClusterSpec::default();
    spec.encryption_config.auto_lock_managers = Some(args.autolock);
    args.settings.apply(&mut spec);
    let is_address_chosen = args.advertise_addr.is_some();
    let request = InitRequest {
        listen_addr: args.listen_addr.unwrap_or_default(),
        advertise_addr: args.advertise_addr.unwrap_or_default(),
        auto_lock_managers: args.autolock,
        availability: args.availability,
        force_new_cluster: args.force_new_cluster,
        data_path_port: args.data_path_port.unwrap_or_default(),
        default_addr_pool: args.default_addr_pool,
        subnet_size: args.default_addr_pool_mask_length,
        spec,
        ..InitRequest::default()
    };
    let id: String = client.post("/swarm/init", &request).await?;

    let node: Node = client.get(&format!("/nodes/{}", escape(&id))).await?;
    let swarm: Swarm = client.get("/swarm").await?;
    let address = manager_address(&node);
    print(&format!(
        "Swarm initialized: current node ({id}) is now a manager.\n\n\
         To add a worker to this swarm, run the following command:\n\n    \
         shoal join --token {} {address}\n\n\
         To add a manager to this swarm, run 'shoal join-token manager' and follow the instructions.\n",
        swarm.join_tokens.unwrap_or_default().worker
    ))?;

    if !is_address_chosen && let Some(hint) = nat_hint(&address) {
        eprintln!("\n{hint}");
    }
    if args.autolock {
        unlock_key::print_key(client).await?;
    }
    Ok(())
}

/// Restores a cluster from a backup.
async fn restore(client: &Client, file: &Path, args: &InitArgs) -> Result<(), CliError> {
    let mut backup = open_backup(file).await?;
    let mut passphrases = args.passphrase.for_opening()?.into_iter().peekable();
    let force = if args.force_new_cluster {
        "&force=1"
    } else {
        ""
    };
    let path = format!("/shoal/restore?availability={}{force}", args.availability);

    let response = loop {
        let passphrase = Cursor::new(format!("{}\n", passphrases.next().expect("one is left")));
        let body = passphrase.chain(backup);
        match client.upload(hyper::Method::POST, &path, body).await {
            Err(error) if passphrases.peek().is_some() && error.is(KnownError::WrongPassphrase) => {
                backup = open_backup(file).await?;
            }
            response => break response?,
        }
    };

    let backup_time: String = decode(&response)?;
    let nodes: Vec<Node> = client.get("/nodes").await?;
    print(&format!(
        "Swarm restored from a backup of {backup_time}: this node is now its manager.\n\n\
         Services, secrets, configs, networks and settings are restored. Volumes are not part of a backup.\n\
         The backup lists {} other nodes. Those that still run rejoin automatically; remove the others with \
         'shoal node rm' once they are down, and run 'shoal leave --force' on those that come back: a majority of the \
         old managers would continue as a second cluster.\n",
        nodes.len().saturating_sub(1)
    ))
}

async fn open_backup(file: &Path) -> Result<tokio::fs::File, CliError> {
    tokio::fs::File::open(file)
        .await
        .map_err(|error| CliError::Failed(format!("failed to read {}: {error}", file.display())))
}

/// Returns the address at which a manager accepts new nodes.
pub(crate) fn manager_address(node: &Node) -> String {
    match &node.manager_status {
        Some(status) => status.addr.clone(),
        None => node.status.addr.clone(),
    }
}

/// Returns a hint for a join command that has a private address. A machine behind 1:1 NAT does not know its public
/// address.
pub(crate) fn nat_hint(address: &str) -> Option<String> {
    let SocketAddr::V4(address) = address.parse().ok()? else {
        return None;
    };
    let ip = address.ip();
    let is_shared = matches!(ip.octets(), [100, 64..128, ..]); // RFC 6598
    if !ip.is_private() && !is_shared {
        return None;
    }

    Some(format!(
        "Note: {ip} is a private address. On a machine in another network, replace it with this node's public \
         address or DNS name, at which TCP port {} has to be open.",
        address.port()
    ))
}
