//! The command `shoal stack config`.

use super::stages::project::FileArgs;
use crate::error::CliError;
use crate::output::print;

/// Flags of `stack config`.
#[derive(Debug, clap::Args)]
pub(crate) struct ConfigArgs {
    #[command(flatten)]
    files: FileArgs,
    /// Skip interpolation and output only merged config
    #[arg(long)]
    skip_interpolation: bool,
}

/// Prints the merged Compose files. Needs no daemon.
pub(crate) fn run(args: &ConfigArgs) -> Result<(), CliError> {
    print(&args.files.load_config(!args.skip_interpolation)?)
}
