//! shoal's own labels in a Compose file.

use anyhow::{Result, ensure};
use shoal_tests::lab::Lab;
use shoal_tests::wait::wait_until;

use super::laptop::Laptop;
use crate::{WAIT, check, formed, load_busybox};

#[test]
#[ignore = "needs root"]
fn the_standby_that_status_advises_for_a_stack_is_a_label_that_works() -> Result<()> {
    let cluster = formed(2)?;
    check(&cluster, follow_advice(&cluster))
}

fn follow_advice(lab: &Lab) -> Result<()> {
    let shoal = lab.node(1).shoal();
    let laptop = Laptop::new(lab, &load_busybox(lab)?)?;
    let deploy = |label: &str| {
        laptop.compose(&format!(
            "services: {{db: {{<<: *idle, volumes: ['db:/db'], labels: [{label}]}}}}\nvolumes: {{db: }}"
        ))?;
        laptop.stack(&["deploy", "-q"])
    };
    let misspelt = deploy("shoal.stanby=1m")?;
    let hints = misspelt.stderr.matches("did you mean shoal.standby?");
    ensure!(misspelt.code == 1 && hints.count() == 1, "{misspelt:?}");
    let on_node = shoal.run(&["node", "update", "--label-add=shoal.front-dor=false", "n2"])?;
    ensure!(
        on_node.code == 1 && on_node.stderr.contains("shoal.front-door?"),
        "{on_node:?}"
    );

    deploy("")?.success()?;
    let status = shoal.run(&["status"])?.stdout;
    let advice = "app_db; a copy requires the label shoal.standby=1m in the stack's file";
    ensure!(status.contains(advice), "{status}");

    deploy("shoal.standby=1m")?.success()?;
    wait_until("the volume has a copy", WAIT, || {
        Ok(shoal.ok(&["volume", "ls"])?.contains("app_db@standby"))
    })?;
    ensure!(deploy("shoal.standby=1m")?.success()? == "nothing to change\n");

    // The containers have the label too, and those of a one-off task must not inherit it.
    shoal.ok(&["run", "--service", "app_db", "sleep", "0"])?;
    Ok(())
}
