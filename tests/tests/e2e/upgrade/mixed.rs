//! Scheduling in a cluster of two versions. Node 1 is the only manager, so its version holds all leases.

use std::path::Path;

use anyhow::Result;
use shoal_tests::lab::{Driver, Lab, bin_dir, released_programs};
use shoal_tests::wait::wait_until;

use super::{PREVIOUS, replace};
use crate::{START_WAIT, WAIT, check, cluster, serve, wait_healthy};

const REPLICAS: usize = 3;

#[test]
#[ignore = "needs root"]
fn a_mixed_cluster_converges_whichever_version_holds_the_lease() -> Result<()> {
    let old = released_programs(PREVIOUS)?;
    let cluster = cluster(3, Driver::Embedded, |config| {
        config.managers = Some(1);
        config.bin_dir = old.clone();
    })?;
    check(&cluster, change_holders(&cluster, &old))
}

fn change_holders(lab: &Lab, old: &Path) -> Result<()> {
    let new = bin_dir()?;
    lab.form()?;
    lab.load_image()?;
    serve(lab, REPLICAS)?;
    replace(lab, 3, &new)?;

    // Each holder finishes an update that the other version began, and loses a worker of that version.
    for (holder, order, worker) in [(new.as_path(), "start-first", 2), (old, "stop-first", 3)] {
        let update =
            format!("service update -d --force --update-delay 5s --update-order {order} http");
        lab.node(1).shoal().ok(&Vec::from_iter(update.split(' ')))?;
        wait_for_update(lab, "updating")?;

        replace(lab, 1, holder)?;
        wait_for_update(lab, "completed")?;
        wait_healthy(lab, REPLICAS, &[])?;

        lab.node(worker).crash()?;
        wait_healthy(lab, REPLICAS, &[worker])?;
        lab.node(worker).start_and_wait(START_WAIT)?;
        wait_healthy(lab, REPLICAS, &[])?;
    }
    Ok(())
}

fn wait_for_update(lab: &Lab, state: &str) -> Result<()> {
    let inspect = [
        "service",
        "inspect",
        "--format",
        "{{.UpdateStatus.State}}",
        "http",
    ];
    wait_until(&format!("the update is {state}"), WAIT, || {
        Ok(lab.node(1).shoal().ok(&inspect)?.trim() == state)
    })?;
    Ok(())
}
