//! `shoal volume move`.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal, Write, stderr};
use std::time::{Duration, Instant};

use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use serde::Serialize;
use serde_json::json;
use shoal_protocol::docker_api::{MoveProgress, MoveStage};
use shoal_protocol::text::units::human_size;

use crate::client::{Client, escape};
use crate::error::CliError;

/// Flags of `volume move`.
#[derive(Debug, clap::Args)]
#[command(
    after_long_help = "The files are copied while the tasks that use them run. Then the tasks stop, later changes are \
                       copied, and the tasks start on the other node. They are down for about as long as their \
                       process takes to stop and start. Other volumes of the same tasks move as well.\n\n\
                       If a node fails meanwhile, the volume is complete on one of the two nodes, and its tasks run \
                       there."
)]
pub(crate) struct MoveArgs {
    /// Node of the volume; required if several nodes have one of this name
    #[arg(long, value_name = "NODE")]
    from: Option<String>,
    /// Suppress progress output
    #[arg(short, long)]
    quiet: bool,
    /// Volume name
    volume: String,
    /// Name or ID of the target node
    node: String,
}

/// Moves a volume and waits until the move has finished.
pub(crate) async fn run(client: &Client, args: MoveArgs) -> Result<(), CliError> {
    let path = format!("/shoal/volumes/{}/move", escape(&args.volume));
    let body = json!({"To": args.node, "From": args.from.unwrap_or_default()});
    follow(client, &path, &body, args.quiet).await.map(drop)
}

/// Sends a request that moves volumes, and shows their progress until the move has finished. Returns false if there
/// was nothing to move.
pub(crate) async fn follow<B: Serialize>(
    client: &Client,
    path: &str,
    body: &B,
    quiet: bool,
) -> Result<bool, CliError> {
    let volumes = wait_for_transfers(client, path, body, quiet).await?;
    if !quiet {
        for (name, volume) in &volumes {
            eprintln!("{}", crate::table::printable(&volume.describe(name)));
        }
    }
    Ok(!volumes.is_empty())
}

/// Sends a request that moves or copies volumes, and shows their progress until all have arrived.
pub(super) async fn wait_for_transfers<B: Serialize>(
    client: &Client,
    path: &str,
    body: &B,
    quiet: bool,
) -> Result<BTreeMap<String, Transfer>, CliError> {
    let mut tracker = Tracker {
        rest: Vec::new(),
        volumes: BTreeMap::new(),
        failure: None,
        bars: MultiProgress::new(),
        quiet,
    };
    let response = client.post_to(path, body, &mut tracker).await;
    for transfer in tracker.volumes.values() {
        transfer.bar.finish_and_clear();
    }

    response?;
    if let Some(failure) = tracker.failure {
        return Err(CliError::Failed(failure));
    }
    let unfinished = tracker
        .volumes
        .iter()
        .find(|(_, transfer)| transfer.arrived.is_none());
    if let Some((name, _)) = unfinished {
        return Err(CliError::Failed(format!(
            "the progress of volume {name} ended without a result; see 'shoal volume ls'"
        )));
    }
    Ok(tracker.volumes)
}

/// The progress of volumes, parsed from the lines of a response.
struct Tracker {
    /// The beginning of a line that has not arrived completely.
    rest: Vec<u8>,
    volumes: BTreeMap<String, Transfer>,
    /// The reason why the move failed, if it did.
    failure: Option<String>,
    bars: MultiProgress,
    quiet: bool,
}

/// A volume that is being moved or copied.
pub(super) struct Transfer {
    bar: ProgressBar,
    bytes: u64,
    began: Instant,
    arrived: Option<Instant>,
    /// Name of the copy that was made for a backup.
    pub(super) copy: String,
}

impl Transfer {
    /// Starts the clock and, unless `quiet`, adds a spinner to `bars`.
    fn start(bars: &MultiProgress, quiet: bool) -> Self {
        let bar = if quiet {
            ProgressBar::hidden()
        } else {
            bars.add(ProgressBar::new_spinner())
        };
        bar.set_style(ProgressStyle::default_spinner());
        bar.enable_steady_tick(Duration::from_millis(100));

        Self {
            bar,
            bytes: 0,
            began: Instant::now(),
            arrived: None,
            copy: String::new(),
        }
    }

    fn describe(&self, name: &str) -> String {
        let arrived = self.arrived.unwrap_or_else(Instant::now);
        format!(
            "{name}: {} in {:.1} s",
            human_size(self.bytes),
            (arrived - self.began).as_secs_f64()
        )
    }
}

impl Tracker {
    fn handle_line(&mut self, line: &[u8]) -> Result<(), serde_json::Error> {
        let progress: MoveProgress = serde_json::from_slice(line)?;
        if progress.stage == MoveStage::Failed {
            self.failure = Some(progress.error);
            return Ok(());
        }

        let quiet = self.quiet || !stderr().is_terminal();
        let transfer = self
            .volumes
            .entry(progress.volume.clone())
            .or_insert_with(|| Transfer::start(&self.bars, quiet));
        transfer.bytes = progress.bytes;
        if progress.is_finished() {
            transfer.arrived = Some(Instant::now());
            transfer.copy = progress.copy;
        }

        let bytes = human_size(progress.bytes);
        transfer
            .bar
            .set_message(format!("{}: {} ({bytes})", progress.volume, progress.stage));
        Ok(())
    }
}

impl Write for Tracker {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.rest.extend(bytes);
        while let Some(end) = self.rest.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = self.rest.drain(..=end).collect();
            self.handle_line(&line)?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_of_volumes_is_read_from_any_pieces() {
        let mut tracker = Tracker {
            rest: Vec::new(),
            volumes: BTreeMap::new(),
            failure: None,
            bars: MultiProgress::new(),
            quiet: true,
        };
        let text = "{\"Volume\":\"db\",\"Stage\":\"copying\",\"Bytes\":7}\n{\"Volume\":\"db\",\"Stage\":\"moved\",\"Bytes\":9}\n";
        for piece in text.as_bytes().chunks(10) {
            tracker.write_all(piece).unwrap();
        }
        let moving = &tracker.volumes["db"];
        assert!(moving.bytes == 9 && moving.arrived.is_some() && tracker.failure.is_none());
        assert!(moving.describe("db").starts_with("db: 9B in 0.0 s"));
        tracker
            .write_all(b"{\"Stage\":\"failed\",\"Error\":\"no\"}\n")
            .unwrap();
        assert_eq!(tracker.failure.as_deref(), Some("no"));
        assert!(tracker.write_all(b"oops\n").is_err());
    }
}
