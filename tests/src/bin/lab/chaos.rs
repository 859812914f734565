//! `scripts/chaos`: causes faults in a test cluster and checks from outside that it keeps its guarantees.
//!
//! [`report::Promise`] lists what is checked. The kind `site` has its own cluster, faults and checks: see [`site`].

use std::path::Path;

use anyhow::{Result, ensure};
use clap::ValueEnum;
use shoal_tests::faults::RunArgs;
use shoal_tests::lab::Lab;

use self::report::{Format, Report};

mod report;
mod run;
mod site;

/// Cause faults in a test cluster and check that it keeps its guarantees
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The kind of fault
    #[arg(value_enum)]
    fault: Kind,
    #[command(flatten)]
    run: RunArgs,
    /// Output format
    #[arg(long, value_enum, default_value_t = Format::Text)]
    format: Format,
    #[command(flatten)]
    site: site::SiteArgs,
}

impl Args {
    /// Returns true if the run creates its test cluster, instead of using an existing one.
    pub(crate) fn has_own_cluster(&self) -> bool {
        self.fault == Kind::Site
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Kind {
    /// Kill all processes of a node, then start it again
    Kill,
    /// Suspend a daemon for up to five seconds
    Pause,
    /// Cut a node's cable, then reconnect it
    Cut,
    /// Restart or kill daemons alone, or scale the service
    Churn,
    /// Kill most managers, first at once and with the containers of a survivor, and then one by one
    Majority,
    /// Start three peers with a website, and measure what each fault of a machine costs a visitor
    Site,
}

/// Runs the kind `site` in a new test cluster in `dir`. Returns true if the cluster has kept its guarantees.
pub(crate) fn run_site(dir: &Path, args: &Args) -> Result<bool> {
    let mut report = Report::new(args.format);
    site::run(
        dir,
        &args.site,
        &args.run,
        args.format == Format::Json,
        &mut report,
    )?;
    Ok(report.conclude())
}

/// Returns true if the cluster has kept its guarantees.
pub(crate) fn run(lab: &Lab, args: &Args) -> Result<bool> {
    ensure!(
        args.site == site::SiteArgs::default(),
        "--fault, --random, --start-time, --table and --logs apply only to the kind 'site'"
    );
    ensure!(
        lab.config.nodes >= 3,
        "chaos needs at least three nodes, so that one may be lost"
    );

    let mut report = Report::new(args.format);
    if let Err(error) = run::run(lab, args.fault, &args.run, &mut report) {
        report.abort(&error);
    }
    Ok(report.conclude())
}
