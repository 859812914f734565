//! `shoal volume create`.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::client::{Client, escape};
use crate::error::CliError;
use crate::flags::service::change_labels;
use crate::output::print;

/// Flags of `volume create`.
#[derive(Debug, clap::Args)]
pub(crate) struct CreateArgs {
    /// Set metadata for a volume
    #[arg(long, value_name = "NAME=VALUE")]
    label: Vec<String>,
    /// Set driver specific options: type, device and o, as for mount(8)
    #[arg(short, long, value_name = "NAME=VALUE")]
    opt: Vec<String>,
    /// Node for the volume [default: this node]
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// Volume name
    volume: String,
}

/// Creates an empty volume or, with options, one that mounts other storage.
pub(crate) async fn run(client: &Client, args: CreateArgs) -> Result<(), CliError> {
    let mut labels = BTreeMap::new();
    change_labels(&mut labels, &[], &args.label);
    let mut options = BTreeMap::new();
    change_labels(&mut options, &[], &args.opt);

    let node = escape(&args.node.unwrap_or_default());
    let body = json!({"Name": args.volume, "Labels": labels, "Options": options});
    let _: Value = client
        .post(&format!("/shoal/volumes/create?node={node}"), &body)
        .await?;
    print(&format!("{}\n", args.volume))
}
