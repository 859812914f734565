//! Measures `volume move` on a link without limits, so that CPU and disk decide. Uses only what 0.2.0 has too.

use std::fs::{self, File};
use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Result, ensure};
use serde_json::Value;
use shoal_tests::lab::{Guard, Lab, LabConfig, Node};
use shoal_tests::shoal::text;
use shoal_tests::wan::noise;

use super::swarm::api::{API_WAIT, call};
use super::{LabArgs, Printer};

const ROUNDS: usize = 3;

/// The name of each figure, with the number of the volume's files and the bytes of each.
const VOLUMES: [(&str, usize, usize); 2] = [
    ("move-500mb", 1, 500_000_000),
    ("move-5000-files", 5_000, 4_000),
];

pub(crate) fn volume_move(printer: &Printer, args: &LabArgs) -> Result<()> {
    for (name, count, bytes) in VOLUMES {
        let data = noise((count * bytes) as u64)?;
        let files: Vec<&[u8]> = data.chunks(bytes).collect();

        let mut seconds = Vec::new();
        for _ in 0..ROUNDS {
            let lab = Guard(Lab::create(LabConfig {
                managers: Some(1),
                ..LabConfig::new(&args.dir, 2, args.driver)?
            })?);
            lab.form()?;
            seconds.push(measure(&lab, &files).inspect_err(|_| lab.print_logs())?);
        }
        printer.spread(name, &seconds, "s", &[]);
    }
    Ok(())
}

/// Returns the seconds that the command takes for a new volume with these files.
fn measure(lab: &Lab, files: &[&[u8]]) -> Result<f64> {
    let shoal = lab.node(1).shoal();
    shoal.ok(&["volume", "create", "--node", "n2", "data"])?;
    let source = mountpoint(lab.node(2))?;
    for (number, content) in files.iter().enumerate() {
        fs::write(source.join(number.to_string()), content)?;
    }
    // The nodes share a disk, so the move would otherwise wait for these writes too.
    rustix::fs::syncfs(File::open(&source)?)?;

    let start = Instant::now();
    shoal.ok(&["volume", "move", "data", "n1"])?;
    let seconds = start.elapsed().as_secs_f64();

    let target = mountpoint(lab.node(1))?;
    for (number, content) in files.iter().enumerate() {
        let arrived = fs::read(target.join(number.to_string()))?;
        ensure!(arrived == *content, "file {number} has changed on its way");
    }
    Ok(seconds)
}

fn mountpoint(node: Node<'_>) -> Result<PathBuf> {
    let volume = call(
        &node.socket(),
        "GET",
        "/volumes/data",
        &Value::Null,
        API_WAIT,
    )?;
    let path = PathBuf::from(text(&volume, "Mountpoint"));
    ensure!(
        path.starts_with(node.dir()),
        "the volume is not on node {}: {volume}",
        node.index
    );
    Ok(path)
}
