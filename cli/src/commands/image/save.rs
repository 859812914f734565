//! The command `shoal image save`.

use std::fs::{self, File};
use std::io::{self, IsTerminal, stdout};
use std::path::{Path, PathBuf};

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

/// Writes images of this node as an archive that `image load` and Docker read. A file is replaced atomically.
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
    if fs::metadata(&file).is_ok_and(|metadata| !metadata.is_file()) {
        return Err(CliError::Misused(format!(
            "{} is not a regular file; omit -o to write to STDOUT",
            file.display()
        )));
    }

    let partial = file.with_added_extension(format!("partial-{}", std::process::id()));
    let mut output = File::create_new(&partial).map_err(|error| write_error(&file, error))?;
    let downloaded = client.get_to(&path, &mut output).await;
    drop(output);

    let saved = downloaded
        .and_then(|_| fs::rename(&partial, &file).map_err(|error| write_error(&file, error)));
    if saved.is_err() {
        let _ = fs::remove_file(&partial);
    }
    saved
}

fn write_error(file: &Path, error: io::Error) -> CliError {
    CliError::Failed(format!("failed to write {}: {error}", file.display()))
}
