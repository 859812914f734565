//! A standby copy that a released version has made, and rounds between that version and this one.

use std::fs;

use anyhow::{Result, ensure};
use shoal_tests::lab::{Driver, Lab, bin_dir, released_programs};
use shoal_tests::standby::wait_for_copies;
use shoal_tests::wait::wait_until;

use super::{V0_3, containers, replace};
use crate::{WAIT, check, cluster, load_busybox};

#[test]
#[ignore = "needs root"]
fn rounds_continue_whichever_node_has_0_3() -> Result<()> {
    let old = released_programs(V0_3)?;
    let cluster = cluster(3, Driver::Embedded, |config| {
        config.bin_dir = old;
        config.managers = Some(1);
    })?;
    cluster.form()?;
    check(&cluster, copy_through_upgrade(&cluster))
}

fn copy_through_upgrade(lab: &Lab) -> Result<()> {
    let shoal = |line: &str| lab.node(1).shoal().ok(&Vec::from_iter(line.split(' ')));
    shoal(&format!(
        "service create -q --name db --standby 1s --on-node-loss promote --mount source=db,target=/data \
         --label shoal.node=n2 --constraint node.hostname!=n1 {} sleep 1000",
        load_busybox(lab)?
    ))?;
    let data = lab.node(2).data_dir().join("volumes/db/_data");
    fs::write(data.join("0"), "rows")?;
    wait_for_copies(lab, 1, WAIT)?;
    let copy = shoal("volume inspect -f {{.Mountpoint}} db@standby")?;
    let before = containers(lab);

    let (old, new) = (released_programs(V0_3)?, bin_dir()?);
    for (step, (node, programs)) in
        (1..).zip([(1, &new), (2, &new), (2, &old), (3, &new), (2, &new)])
    {
        replace(lab, node, programs)?;
        fs::rename(
            data.join((step - 1).to_string()),
            data.join(step.to_string()),
        )?;
        wait_until(&format!("the copy has only file {step}"), WAIT, || {
            let is_alone = fs::read_dir(copy.trim())?.count() == 1;
            Ok(is_alone && fs::read_to_string(format!("{}/{step}", copy.trim()))? == "rows")
        })?;
    }

    wait_until("the upgrade is finished", WAIT, || {
        shoal("upgrade finish").map(|_| true)
    })?;
    (0..3).try_for_each(|_| wait_for_copies(lab, 1, WAIT).map(drop))?;
    ensure!(containers(lab) == before, "the task was replaced");
    shoal("status").map(drop)
}
