//! The commands `shoal ca` and `shoal swarm ca`.

use std::io::IsTerminal;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use shoal_protocol::docker_api::{Node, Swarm};
use shoal_protocol::text::units::Nanos;

use crate::client::Client;
use crate::error::CliError;
use crate::flags::optional::set;
use crate::output::print;

/// Interval at which the progress of a rotation is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Flags of `ca`.
#[derive(Debug, clap::Args)]
pub(crate) struct CaArgs {
    /// Exit immediately instead of waiting for the root rotation to converge
    #[arg(short, long, requires = "rotate")]
    detach: bool,
    /// Suppress progress output
    #[arg(short, long)]
    quiet: bool,
    /// Rotate the swarm CA, the join tokens and the key that encrypts secrets
    #[arg(long)]
    rotate: bool,
    /// Validity period for node certificates (ns|us|ms|s|m|h) [default: unchanged]
    #[arg(long, value_name = "DURATION", requires = "rotate")]
    cert_expiry: Option<Nanos>,
}

/// Prints the root certificate. With `--rotate`, replaces it first.
pub(crate) async fn run(client: &Client, args: CaArgs) -> Result<(), CliError> {
    if args.rotate {
        let rotation = start_rotation(client, args.cert_expiry).await?;
        if args.detach {
            return Ok(());
        }

        let bar = progress_bar(args.quiet);
        let interrupted = tokio::select! {
            result = converge(client, rotation, &bar) => { result?; false }
            _ = tokio::signal::ctrl_c() => true,
        };
        bar.finish_and_clear();
        if interrupted {
            eprintln!(
                "Operation continuing in background.\n\
                 Use `shoal node ls --format '{{{{.Hostname}}}} {{{{.TLSStatus}}}}'` to check progress."
            );
            return Ok(());
        }
    }

    let swarm: Swarm = client.get("/swarm").await?;
    print(&swarm.tls_info.trust_root)?;
    if args.rotate {
        check_all_rotated(client, &swarm).await?;
    }
    Ok(())
}

/// Requests a new root certificate. Returns the value of the rotation counter that identifies the request.
async fn start_rotation(client: &Client, cert_expiry: Option<Nanos>) -> Result<u64, CliError> {
    let mut swarm: Swarm = client.get("/swarm").await?;
    let ca = &mut swarm.spec.ca_config;
    let rotation = ca.force_rotate.wrapping_add(1);
    ca.force_rotate = rotation;
    set(&mut ca.node_cert_expiry, cert_expiry.map(|expiry| expiry.0));

    client.update_swarm(&swarm, "").await?;
    Ok(rotation)
}

/// Waits until all nodes that are not down have a certificate from the new root.
async fn converge(client: &Client, rotation: u64, bar: &ProgressBar) -> Result<(), CliError> {
    loop {
        let swarm: Swarm = client.get("/swarm").await?;
        let has_new_root = swarm.spec.ca_config.force_rotate >= rotation;
        if has_new_root && !swarm.root_rotation_in_progress {
            return Ok(());
        }

        let nodes: Vec<Node> = client.get("/nodes").await?;
        let root = &swarm.tls_info.trust_root;
        let rotated = nodes
            .iter()
            .filter(|node| has_new_root && node.description.tls_info.trust_root == *root)
            .count();
        bar.set_length(nodes.len() as u64);
        bar.set_position(rotated as u64);

        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Fails if nodes were down during the rotation, and so still trust the former root.
async fn check_all_rotated(client: &Client, swarm: &Swarm) -> Result<(), CliError> {
    let nodes: Vec<Node> = client.get("/nodes").await?;
    let away: Vec<&str> = nodes
        .iter()
        .filter(|node| node.description.tls_info.trust_root != swarm.tls_info.trust_root)
        .map(|node| &*node.description.hostname)
        .collect();
    if away.is_empty() {
        return Ok(());
    }

    Err(CliError::Failed(format!(
        "the keys were replaced, but an older backup can control the nodes that are down and still trust the former \
         keys: {}; bring them back, or run 'shoal node rm --force {}' and join the machines again",
        away.join(", "),
        away.join(" ")
    )))
}

fn progress_bar(quiet: bool) -> ProgressBar {
    if quiet || !std::io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }

    let template = "  rotated TLS certificates:  {pos}/{len} nodes [{bar:40}]";
    let style = ProgressStyle::with_template(template)
        .unwrap_or_else(|_| ProgressStyle::default_bar())
        .progress_chars("=> ");
    ProgressBar::new(0).with_style(style)
}
