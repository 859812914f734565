//! Nodes behind links that are far, lossy, narrow or translated keep their tasks, leases and connections.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use shoal_tests::lab::{Driver, Link, Nat};
use shoal_tests::wan::{Bulk, Harm, Testbed};

use crate::{check, cluster};

/// Time for which an uplink is filled: several terms of a lease.
const FILL: Duration = Duration::from_secs(10);

#[test]
#[ignore = "needs root"]
fn a_filled_uplink_costs_a_manager_no_lease() -> Result<()> {
    with_far_manager(|testbed| {
        ensure!(testbed.far.metric("shoal_leases_held")? > 0, "the far manager has no lease to lose");
        fill(&testbed)
    })
}

#[test]
#[ignore = "needs root"]
fn a_filled_uplink_costs_a_worker_behind_nat_no_task() -> Result<()> {
    with_worker_behind_nat(|testbed| fill(&testbed))
}

#[test]
#[ignore = "needs root"]
fn a_far_manager_outlasts_outages_and_is_replaced_when_it_is_gone() -> Result<()> {
    with_far_manager(interrupt_and_lose)
}

#[test]
#[ignore = "needs root"]
fn a_worker_behind_nat_outlasts_outages_and_is_replaced_when_it_is_gone() -> Result<()> {
    with_worker_behind_nat(interrupt_and_lose)
}

fn fill(testbed: &Testbed<'_>) -> Result<()> {
    for bulk in [Bulk::Download, Bulk::Image, Bulk::Volume, Bulk::Overlay] {
        let harm = testbed.observe(|| testbed.fill(bulk, FILL)).with_context(|| format!("{bulk:?}"))?;
        ensure!(harm == Harm::default(), "{bulk:?}: {harm:?}");
    }
    Ok(())
}

fn interrupt_and_lose(testbed: Testbed<'_>) -> Result<()> {
    for length in [2, 8].map(Duration::from_secs) {
        let harm = testbed.observe(|| testbed.far.interrupt(length))?;
        // A holder that is cut off has to lose its leases.
        ensure!(harm == Harm { leases_lost: harm.leases_lost, ..Harm::default() }, "{length:?}: {harm:?}");
    }
    testbed.lose_far_node().map(drop)
}

/// The far node is the founder among three managers, which holds the leases.
fn with_far_manager(test: impl FnOnce(Testbed<'_>) -> Result<()>) -> Result<()> {
    let lab = cluster(3, Driver::Embedded, |_| {})?;
    lab.node(1).set_link(far_link())?;
    lab.form()?;
    lab.load_image()?;
    check(&lab, Testbed::between(lab.node(2), lab.node(1), &[]).and_then(test))
}

fn with_worker_behind_nat(test: impl FnOnce(Testbed<'_>) -> Result<()>) -> Result<()> {
    let lab = cluster(2, Driver::Embedded, |config| {
        config.managers = 1;
        config.nat = [(2, Nat::Masquerade)].into();
    })?;
    lab.node(2).set_link(far_link())?;
    lab.form()?;
    lab.load_image()?;
    check(&lab, Testbed::deploy(&lab, &[]).and_then(test))
}

fn far_link() -> Link {
    Link { jitter: Duration::from_millis(5), ..Link::wan(120, 1.0, 10.0) }
}
