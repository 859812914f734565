//! The commands `shoal ca` and `shoal swarm ca`.

use std::io::IsTerminal;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use shoal_protocol::docker_api::{Node, Swarm};

use crate::client::Client;
use crate::error::CliError;
use crate::flags::optional::set;
use crate::output::print;
use shoal_protocol::units::Nanos;

/// Time between two requests for the progress.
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
        let mut swarm: Swarm = client.get("/swarm").await?;
        let ca = &mut swarm.spec.ca_config;
        ca.force_rotate = ca.force_rotate.wrapping_add(1);
        set(
            &mut ca.node_cert_expiry,
            args.cert_expiry.map(|expiry| expiry.0),
        );
        let wanted = ca.force_rotate;
        client.update_swarm(&swarm, "").await?;
        if args.detach {
            return Ok(());
        }
        let display = match args.quiet || !std::io::stderr().is_terminal() {
            true => ProgressBar::hidden(),
            false => ProgressBar::new(0).with_style(style()),
        };
        let interrupted = tokio::select! {
            result = converge(client, wanted, &display) => { result?; false }
            _ = tokio::signal::ctrl_c() => true,
        };
        display.finish_and_clear();
        if interrupted {
            eprintln!(
                "Operation continuing in background.\nUse `shoal node ls --format '{{{{.Hostname}}}} {{{{.TLSStatus}}}}'` to check progress."
            );
            return Ok(());
        }
    }
    let swarm: Swarm = client.get("/swarm").await?;
    print(&swarm.tls_info.trust_root)
}

/// Waits until all nodes that are not down have a certificate from the new root.
async fn converge(client: &Client, wanted: u64, display: &ProgressBar) -> Result<(), CliError> {
    loop {
        let swarm: Swarm = client.get("/swarm").await?;
        let is_made = swarm.spec.ca_config.force_rotate >= wanted;
        if is_made && !swarm.root_rotation_in_progress {
            return Ok(());
        }
        let nodes: Vec<Node> = client.get("/nodes").await?;
        let root = &swarm.tls_info.trust_root;
        let has_it = |node: &&Node| is_made && node.description.tls_info.trust_root == *root;
        display.set_length(nodes.len() as u64);
        display.set_position(nodes.iter().filter(has_it).count() as u64);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn style() -> ProgressStyle {
    let template = "  rotated TLS certificates:  {pos}/{len} nodes [{bar:40}]";
    ProgressStyle::with_template(template)
        .unwrap_or_else(|_| ProgressStyle::default_bar())
        .progress_chars("=> ")
}
