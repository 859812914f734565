//! Measures clusters of several sizes: the time to join all nodes and to spread a change to them, the cost of an idle
//! node, and the time of a failover.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use shoal_tests::lab::{Guard, Lab, LabConfig};

use super::failover::{Loss, rounds, serve};
use super::idle::Cost;
use super::{LabArgs, Printer, control};

const NODES: [usize; 4] = [3, 5, 10, 20];

/// Time over which idle cost is averaged, and time before it for the effects of the service's start to end.
const WINDOW: Duration = Duration::from_secs(30);
const SETTLE: Duration = Duration::from_secs(10);

/// Number of nodes that are lost in each cluster: workers and lease holders in turn.
const LOSSES: usize = 4;

/// Number of objects that are written on one node and read on all others, and timeout for each to arrive.
const NEWS: usize = 20;
const NEWS_WAIT: Duration = Duration::from_secs(10);

/// Measures clusters of all sizes one after another, each with a service of ten replicas.
pub(crate) fn growth(printer: &Printer, args: &LabArgs) -> Result<()> {
    for nodes in NODES {
        let lab = Guard(Lab::create(
            LabConfig::new(&args.dir, nodes, args.driver)?.with_roles(),
        )?);
        let start = Instant::now();
        lab.form()?;
        printer.figure(
            &format!("growth-{nodes}-join"),
            start.elapsed().as_secs_f64(),
            "s",
            1,
            None,
        );
        printer.spread(
            &format!("growth-{nodes}-converge"),
            &converge(&lab)?,
            "ms",
            &[],
        );
        lab.load_image()?;
        serve(&lab)?;
        std::thread::sleep(SETTLE);
        Cost::of(&lab, WINDOW)?.print(printer, &format!("growth-{nodes}"));
        for (kind, seconds) in rounds(&format!("{nodes} nodes"), &*lab, Loss::Crash, LOSSES)? {
            printer.spread(
                &format!("growth-{nodes}-failover-crash{kind}"),
                &seconds,
                "s",
                &[],
            );
        }
    }
    Ok(())
}

/// Measures the time from a request to store a config until all other nodes know it, in milliseconds. The nodes are
/// asked one after another, so with many nodes these requests are a part of the time.
fn converge(lab: &Lab) -> Result<Vec<f64>> {
    let mut took_ms = Vec::new();
    for news in 0..NEWS {
        let name = format!("news-{news}");
        let start = Instant::now();
        control::create_config(lab, &name)?;
        for node in lab.nodes().skip(1) {
            while !control::has_config(node, &name)? {
                ensure!(start.elapsed() < NEWS_WAIT, "news did not reach every node");
            }
        }
        took_ms.push(start.elapsed().as_secs_f64() * 1000.0);
    }
    Ok(took_ms)
}
