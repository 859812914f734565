//! The command `shoal image tag`.

use serde_json::Value;

use crate::client::{Client, escape};
use crate::error::CliError;

/// Flags of `image tag`.
#[derive(Debug, clap::Args)]
pub(crate) struct TagArgs {
    /// Image name or ID
    #[arg(value_name = "SOURCE_IMAGE[:TAG]")]
    source: String,
    /// Additional name for the image
    #[arg(value_name = "TARGET_IMAGE[:TAG]")]
    target: String,
}

/// Gives an image of this node another name.
pub(crate) async fn run(client: &Client, args: TagArgs) -> Result<(), CliError> {
    let path = format!(
        "/images/{}/tag?repo={}",
        escape(&args.source),
        escape(&args.target)
    );
    client.post::<_, Value>(&path, &Value::Null).await.map(drop)
}
