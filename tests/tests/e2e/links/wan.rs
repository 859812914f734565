//! Nodes behind links that are far, lossy, narrow or translated keep their tasks, leases and connections.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use shoal_tests::lab::{Driver, Link, Nat};
use shoal_tests::traffic::Transfer;
use shoal_tests::wait::wait_until;
use shoal_tests::wan::{Bulk, Harm, LEASES_EXPIRED, Testbed};

use crate::{WAIT, check, cluster};

/// Time for which an uplink is filled: several terms of a lease.
const FILL: Duration = Duration::from_secs(10);

#[test]
#[ignore = "needs root"]
fn a_filled_uplink_costs_a_manager_no_lease() -> Result<()> {
    with_far_manager(far_link(), |testbed| fill(&testbed))
}

/// One frame of each download takes longer on this link than a lease lasts, so a renewal must not wait for its turn.
#[test]
#[ignore = "needs root"]
fn many_downloads_on_a_narrow_uplink_cost_no_lease() -> Result<()> {
    with_far_manager(
        Link {
            queue: Duration::from_millis(300),
            ..Link::wan(30, 0.0, 2.0)
        },
        |testbed| {
            // Otherwise the third manager, whose connection is idle, would grant the renewals.
            testbed.far.set_link(Link {
                block_node: Some(3),
                ..testbed.far.link()?
            })?;
            let before = testbed.far.metric(LEASES_EXPIRED)?;
            let transfer = Transfer::start(&testbed.published, 64)?;
            ensure!(transfer.mbit_during(FILL * 2) > 0.0, "nothing has arrived");
            let lost = testbed.far.metric(LEASES_EXPIRED)? - before;
            ensure!(lost == 0, "{lost} leases have expired");
            transfer.stop()
        },
    )
}

#[test]
#[ignore = "needs root"]
fn a_filled_uplink_costs_a_worker_behind_nat_no_task() -> Result<()> {
    with_worker_behind_nat(far_link(), |testbed| fill(&testbed))
}

#[test]
#[ignore = "needs root"]
fn a_far_manager_outlasts_outages_and_is_replaced_when_it_is_gone() -> Result<()> {
    with_far_manager(far_link(), interrupt_and_lose)
}

#[test]
#[ignore = "needs root"]
fn a_worker_behind_nat_outlasts_outages_and_is_replaced_when_it_is_gone() -> Result<()> {
    with_worker_behind_nat(far_link(), interrupt_and_lose)
}

/// The worker can dial its manager, and so takes the path for a steady LAN.
#[test]
#[ignore = "needs root"]
fn a_worker_behind_a_nearby_nat_keeps_its_connections_in_an_outage() -> Result<()> {
    with_worker_behind_nat(Link::default(), |testbed| {
        wait_until("the manager has found that it cannot dial", WAIT, || {
            Ok(testbed
                .near
                .shoal()
                .ok(&["node", "inspect", "--pretty", "n2"])?
                .contains("Patience:\t\t15s"))
        })?;
        let harm = testbed.observe(|| testbed.far.interrupt(Duration::from_secs(6)))?;
        ensure!(harm == Harm::default(), "{harm:?}");
        Ok(())
    })
}

fn fill(testbed: &Testbed<'_>) -> Result<()> {
    for bulk in [Bulk::Download, Bulk::Image, Bulk::Volume, Bulk::Overlay] {
        let harm = testbed
            .observe(|| testbed.fill(bulk, FILL))
            .with_context(|| format!("{bulk:?}"))?;
        ensure!(harm == Harm::default(), "{bulk:?}: {harm:?}");
    }
    Ok(())
}

fn interrupt_and_lose(testbed: Testbed<'_>) -> Result<()> {
    for length in [2, 8].map(Duration::from_secs) {
        let harm = testbed.observe(|| testbed.far.interrupt(length))?;
        // A holder that is cut off has to lose its leases.
        ensure!(
            harm == Harm {
                leases_lost: harm.leases_lost,
                ..Harm::default()
            },
            "{length:?}: {harm:?}"
        );
    }
    testbed.lose_far_node().map(drop)
}

/// The far node is one of three managers, and holds a lease.
fn with_far_manager(link: Link, test: impl FnOnce(Testbed<'_>) -> Result<()>) -> Result<()> {
    let lab = cluster(3, Driver::Embedded, |_| {})?;
    lab.node(1).set_link(link)?;
    lab.form()?;
    lab.load_image()?;

    // Any peer may have bootstrapped the cluster. Its leases spread to the others after a minute.
    wait_until("the far manager has a lease to lose", WAIT * 2, || {
        Ok(lab.node(1).metric("shoal_leases_held")? > 0)
    })?;
    check(
        &lab,
        Testbed::between(lab.node(2), lab.node(1), &[]).and_then(test),
    )
}

fn with_worker_behind_nat(link: Link, test: impl FnOnce(Testbed<'_>) -> Result<()>) -> Result<()> {
    let lab = cluster(2, Driver::Embedded, |config| {
        config.managers = Some(1);
        config.nat = [(2, Nat::Masquerade)].into();
    })?;
    lab.node(2).set_link(link)?;
    lab.form()?;
    lab.load_image()?;
    check(&lab, Testbed::deploy(&lab, &[]).and_then(test))
}

fn far_link() -> Link {
    Link {
        jitter: Duration::from_millis(5),
        ..Link::wan(120, 1.0, 10.0)
    }
}
