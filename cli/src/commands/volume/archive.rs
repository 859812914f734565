//! `shoal volume backup`.

use std::io::{IsTerminal, stdout};
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use shoal_protocol::spec::mount::COPY_SUFFIX;
use shoal_protocol::text::units::human_size;

use super::mv::wait_for_transfers;
use super::{owning_node, path};
use crate::client::Client;
use crate::error::CliError;

/// Flags of `volume backup`.
#[derive(Debug, clap::Args)]
#[command(
    after_long_help = "Redirect the archive to a file: shoal volume backup db > db.tar\n\n\
                       The volume is first copied on its node, while the tasks that use it run. Then they stop, later \
                       changes are copied, and the tasks start again, before the archive is written. The copy needs a \
                       little more free space than the volume takes, and is removed afterwards.\n\n\
                       VOLUME@standby is read as it is, and stops nothing."
)]
pub(crate) struct BackupArgs {
    /// Read the files in place: no task stops and no copy is made, but the archive is inconsistent if they change
    /// meanwhile
    #[arg(long)]
    live: bool,
    /// Node of the volume; required if several nodes have one of this name
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// Volume name
    volume: String,
}

/// Writes a volume's files to standard output as a tar archive.
pub(crate) async fn back_up(client: &Client, args: BackupArgs) -> Result<(), CliError> {
    if stdout().is_terminal() {
        let text = "an archive cannot be written to a terminal; redirect it to a file: \
                    shoal volume backup VOLUME > FILE";
        return Err(CliError::Failed(text.to_owned()));
    }

    let node = owning_node(client, &args.volume, args.node.as_deref()).await?;
    // A standby copy does not change while it is read.
    let source = if args.live || args.volume.ends_with(COPY_SUFFIX) {
        args.volume.clone()
    } else {
        copy(client, &args.volume, &node).await?
    };

    let bar = progress(&args.volume);
    let path = path(&source, "/archive", &node);
    let bytes = client.get_to(&path, &mut bar.wrap_write(stdout())).await?;
    bar.finish_and_clear();

    eprintln!("{} written", human_size(bytes));
    Ok(())
}

/// Asks a node to copy a volume, and returns the name of the copy. The node removes the copy once it has been read.
async fn copy(client: &Client, volume: &str, node: &str) -> Result<String, CliError> {
    let copied = wait_for_transfers(client, &path(volume, "/copy", node), &(), false).await?;
    let copy = copied
        .into_values()
        .next()
        .map(|volume| volume.copy)
        .filter(|copy| !copy.is_empty());
    copy.ok_or_else(|| {
        CliError::Failed(format!(
            "the daemon did not report the name of the copy of volume {volume}"
        ))
    })
}

/// Returns a progress bar that counts the transferred bytes. It is hidden unless standard error is a terminal.
pub(super) fn progress(volume: &str) -> ProgressBar {
    let style =
        ProgressStyle::with_template("{spinner} {msg}: {decimal_bytes}, {decimal_bytes_per_sec}");
    let bar = ProgressBar::no_length().with_style(style.expect("the template is a constant"));
    bar.enable_steady_tick(Duration::from_millis(100));
    bar.with_message(volume.to_owned())
}
