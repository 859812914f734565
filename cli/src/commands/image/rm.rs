//! The command `shoal image rm`.

use crate::client::{Client, escape};
use crate::commands::for_each;
use crate::error::CliError;
use crate::output::print;

/// Flags of `image rm`.
#[derive(Debug, clap::Args)]
pub(crate) struct RmArgs {
    /// Force removal of the image, even if stopped containers use it
    #[arg(short, long)]
    force: bool,
    /// Image names or IDs
    #[arg(required = true, value_name = "IMAGE")]
    images: Vec<String>,
}

/// Removes images from this node. With `--force`, a missing image is only a warning, as with Docker.
pub(crate) async fn run(client: &Client, args: RmArgs) -> Result<(), CliError> {
    let force = u8::from(args.force);
    for_each(&args.images, async |name| {
        let path = format!("/images/{}?force={force}", escape(name));
        match client.delete(&path).await {
            Ok(()) => print(&format!("Untagged: {name}\n")),
            Err(error @ CliError::Daemon { status: 404, .. }) if args.force => {
                eprintln!("{error}");
                Ok(())
            }
            Err(error) => Err(error),
        }
    })
    .await
}
