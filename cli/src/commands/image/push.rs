//! The command `shoal image push`.

use shoal_protocol::image::Reference;

use super::pull::{auth_header, follow};
use crate::client::{Client, escape};
use crate::error::CliError;
use crate::output::print;

/// Flags of `image push`.
#[derive(Debug, clap::Args)]
pub(crate) struct PushArgs {
    /// Push all tags of an image to the repository
    #[arg(short, long)]
    all_tags: bool,
    /// Suppress verbose output
    #[arg(short, long)]
    quiet: bool,
    /// Image of this node, as NAME[:TAG]
    #[arg(value_name = "IMAGE")]
    image: String,
}

/// Pushes an image of this node, with the user's login if there is one. Prints its name on success.
pub(crate) async fn run(client: &Client, args: PushArgs) -> Result<(), CliError> {
    let Some(given) = Reference::parse(&args.image).filter(|given| given.digest.is_none()) else {
        return Err(CliError::Misused(format!(
            "invalid reference format: '{}' is not NAME[:TAG]",
            args.image
        )));
    };
    let tagged = given.clone().with_default_tag();
    if args.all_tags && tagged == given {
        return Err(CliError::Misused(
            "tag can't be used with --all-tags/-a".to_owned(),
        ));
    }

    let (image, tag) = if args.all_tags {
        (given.to_string(), "")
    } else {
        (tagged.to_string(), tagged.version())
    };
    let auth = auth_header(&image).await?;
    // Without the header, an engine reads credentials from the body. This is `{}` in base64.
    let auth = auth.as_deref().unwrap_or("e30=");

    let name = image.trim_suffix(&format!(":{tag}"));
    let path = format!("/images/{name}/push?tag={}", escape(tag));
    let is_complete = follow(client, &path, Some(auth), args.quiet, |status| {
        status.contains(": digest: ")
    })
    .await?;
    if !is_complete {
        return Err(CliError::Failed(format!(
            "the daemon's response ended before {image} was pushed; try again"
        )));
    }

    print(&format!("{image}\n"))
}
