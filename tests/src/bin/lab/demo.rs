//! `scripts/demo`: runs the walk of [`shoal_tests::walk`] on this machine.
//!
//! Each node gets a network namespace, as it would have a machine. Otherwise the nodes share this machine's network on
//! 127.0.0.1 to 127.0.0.3, and each has to be told its address.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use shoal_tests::isolation::isolate_network;
use shoal_tests::lab::{Driver, Guard, Lab, LabConfig, Layout};
use shoal_tests::walk;

/// Run three shoal nodes on this machine and a service that survives the death of its node
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Archive of the demo image
    #[arg(long)]
    image: PathBuf,
    /// Container driver of the nodes
    #[arg(long, value_enum, default_value_t = Driver::Embedded)]
    driver: Driver,
    /// The Docker Engine for the docker driver
    #[arg(
        long,
        env = "DOCKER_HOST",
        default_value = "unix:///var/run/docker.sock"
    )]
    docker_host: String,
    /// Leave the nodes running at the end
    #[arg(long)]
    keep: bool,
    /// Put the nodes on 127.0.0.1 to 127.0.0.3
    #[arg(long)]
    loopback: bool,
    /// Print every command with its output
    #[arg(long)]
    verbose: bool,
}

pub(crate) fn run(dir: &Path, args: &Args) -> Result<()> {
    let start = Instant::now();
    ensure!(
        args.image.is_file(),
        "there is no image at {}",
        args.image.display()
    );
    let mut config = LabConfig::new(dir, 3, args.driver)?;
    // Nodes that stay have to be reachable from the user's shell, and Docker's containers from the nodes.
    if args.loopback || args.keep || args.driver == Driver::Docker {
        config.layout = Layout::Loopback;
    } else {
        isolate_network()?;
        config.is_apart = true;
    }
    config.docker_host = (args.driver == Driver::Docker).then(|| args.docker_host.clone());
    let lab = Guard(Lab::create(config)?);
    let result = walk::run_walkthrough(&lab, &args.image, args.verbose);
    match &result {
        Ok(skipped) => print_summary(skipped, start.elapsed(), args.verbose),
        Err(_) => lab.print_logs(),
    }
    if args.keep {
        println!(
            "The nodes stay. For example: shoal -H unix://{} service ls",
            lab.node(1).socket().display()
        );
        println!("Remove them: scripts/demo --down");
        std::mem::forget(lab);
    }
    result.map(drop)
}

fn print_summary(skipped: &[&str], took: Duration, is_verbose: bool) {
    let seconds = took.as_secs_f64();
    if skipped.is_empty() {
        print!("All steps passed, in {seconds:.0} s.");
    } else {
        print!(
            "Skipped: {}. The other steps passed, in {seconds:.0} s.",
            skipped.join(", ")
        );
    }
    if !is_verbose {
        print!(" With --verbose the demo shows every command.");
    }
    println!();
}
