//! The command `shoal image save`.

use std::fs::{self, File};
use std::io::{IsTerminal, stdout};
use std::path::PathBuf;

use crate::client::{Client, escape};
use crate::error::CliError;

/// Flags of `image save`.
#[derive(Debug, clap::Args)]
pub(crate) struct SaveArgs {
    /// Write to a file, instead of STDOUT
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Images of this node; a name without a tag means all its tags
    #[arg(value_name = "IMAGE", required = true)]
    images: Vec<String>,
}

/// Writes images of this node as an archive that `image load` and Docker read. A file is whole or as it was.
pub(crate) async fn run(client: &Client, args: SaveArgs) -> Result<(), CliError> {
    let names: Vec<String> = args
        .images
        .iter()
        .map(|image| format!("names={}", escape(image)))
        .collect();
    let path = format!("/images/get?{}", names.join("&"));
    let Some(file) = args.output else {
        if stdout().is_terminal() {
            return Err(CliError::Misused(
                "an archive cannot be written to a terminal: use -o FILE, or a pipe".to_owned(),
            ));
        }
        return client.get_to(&path, &mut stdout().lock()).await.map(drop);
    };
    let failed = |error| CliError::Failed(format!("failed to write {}: {error}", file.display()));
    if fs::metadata(&file).is_ok_and(|status| !status.is_file()) {
        return Err(CliError::Misused(format!(
            "{} is no regular file: leave out -o to write to STDOUT",
            file.display()
        )));
    }
    let partial = file.with_added_extension(format!("partial-{}", std::process::id()));
    let saved = client
        .get_to(&path, &mut File::create_new(&partial).map_err(failed)?)
        .await;
    let saved = saved.and_then(|_| fs::rename(&partial, &file).map_err(failed));
    saved.inspect_err(|_| drop(fs::remove_file(&partial)))
}
