//! The commands `shoal image …`.

mod load;
pub(super) mod ls;
pub(super) mod prune;
pub(super) mod pull;
pub(super) mod push;
mod rm;
pub(super) mod save;
pub(super) mod tag;

use clap::Subcommand;

use crate::client::Client;
use crate::error::CliError;

/// The subcommands of `shoal image`.
#[derive(Debug, Subcommand)]
pub(crate) enum ImageCommand {
    /// Load images from a tar archive or STDIN
    Load(load::LoadArgs),
    /// List images
    #[command(visible_alias = "list")]
    Ls(ls::LsArgs),
    /// Remove unused images
    Prune(prune::PruneArgs),
    /// Download an image from a registry
    Pull(pull::PullArgs),
    /// Upload an image of this node to a registry
    Push(push::PushArgs),
    /// Remove one or more images
    #[command(visible_alias = "remove")]
    Rm(rm::RmArgs),
    /// Save images of this node to a tar archive or STDOUT
    Save(save::SaveArgs),
    /// Create a tag TARGET_IMAGE that refers to SOURCE_IMAGE on this node
    Tag(tag::TagArgs),
}

impl ImageCommand {
    /// Executes the command.
    pub(crate) async fn run(self, client: &Client) -> Result<(), CliError> {
        match self {
            Self::Load(args) => load::run(client, args).await,
            Self::Ls(args) => ls::run(client, args).await,
            Self::Prune(args) => prune::run(client, args).await,
            Self::Pull(args) => pull::run(client, args).await,
            Self::Push(args) => push::run(client, args).await,
            Self::Save(args) => save::run(client, args).await,
            Self::Rm(args) => rm::run(client, args).await,
            Self::Tag(args) => tag::run(client, args).await,
        }
    }
}
