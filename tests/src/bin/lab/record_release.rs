//! `scripts/record-release`: writes down what a version stores, sends and offers, for `tests/released/`.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use shoal_tests::lab::{Driver, Guard, Lab, LabConfig};
use shoal_tests::released::{
    Contents, PASSPHRASE, Release, formats, populate, since_0_4, since_0_6, since_0_7, surface,
};
use shoal_tests::wait::wait_until;

const START_WAIT: Duration = Duration::from_secs(60);

/// Write down what a version of shoal stores, sends and offers
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Directory for the files; its name is the version's commit
    into: PathBuf,
    /// Directory of the version's programs [default: those of this build]
    #[arg(long)]
    programs: Option<PathBuf>,
}

pub(crate) fn run(dir: &Path, args: &Args) -> Result<()> {
    fs::create_dir_all(&args.into)?;
    let release = Release {
        dir: fs::canonicalize(&args.into)?,
    };
    let write =
        |name: &str, lines: Vec<String>| fs::write(release.dir.join(name), lines.join("\n") + "\n");
    let mut config = LabConfig::new(dir, 2, Driver::Embedded)?;
    config.managers = Some(1);
    match &args.programs {
        Some(programs) => config.bin_dir = fs::canonicalize(programs)?,
        // Only this build knows its own formats.
        None => write("formats.txt", formats::all()?)?,
    }
    let lab = Guard(Lab::create(config)?);
    let manager = lab.node(1);
    manager.start_and_wait(START_WAIT)?;
    // Later versions are started with these certificates for years.
    manager
        .shoal()
        .ok(&["swarm", "update", "--cert-expiry", "50000h"])?;
    lab.record_tokens(manager)?;
    lab.node(2).start_and_wait(START_WAIT)?;
    wait_until("both nodes are ready", START_WAIT, || lab.all_ready())?;
    populate::fill(&lab)?;
    let has_routes = manager.shoal().run(&["route", "ls"])?.code == 0;
    if has_routes {
        populate::fill_since_0_3(&lab)?;
    }
    if release.contents() >= Contents::Since0_5 {
        populate::fill_since_0_5(&lab)?;
    }
    if release.contents() >= Contents::Since0_6 {
        since_0_6::fill(&lab)?;
    }
    if release.contents() >= Contents::Since0_7 {
        since_0_7::fill(&lab)?;
    }
    write("surface.txt", surface::of(&lab)?.into_iter().collect())?;
    // This comes after the surface, which must not have the events and metrics of a pull: a restarted daemon lacks them.
    if release.contents() >= Contents::Since0_4 {
        since_0_4::fill(&lab)?;
    }
    write("stored.txt", surface::stored(&lab)?.into_iter().collect())?;
    let passphrase = lab.config.dir.join("passphrase");
    fs::write(&passphrase, PASSPHRASE)?;
    let mut backup = lab
        .node(1)
        .shoal()
        .command(&["backup", "--passphrase-file"]);
    let backup = backup
        .arg(passphrase)
        .output()
        .context("run shoal backup")?;
    if backup.status.success() {
        fs::write(release.dir.join("backup"), backup.stdout)?;
    } else {
        eprintln!(
            "this version writes no backup: {}",
            String::from_utf8_lossy(&backup.stderr).trim()
        );
    }
    for node in lab.nodes() {
        // The daemon ends as at a shutdown, and the containers with the machine.
        node.stop()?;
        node.crash()?;
        release.pack(node.index, &node.data_dir())?;
    }
    Ok(())
}
