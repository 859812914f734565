//! Volumes that a Compose file leaves without a name.

use anyhow::Result;
use shoal_tests::lab::Lab;
use shoal_tests::wait::wait_until;

use super::laptop::Laptop;
use crate::{WAIT, check, formed, load_busybox};

#[test]
#[ignore = "needs root"]
fn an_anonymous_volume_keeps_its_data_through_updates_crashes_and_scaling() -> Result<()> {
    let cluster = formed(2)?;
    check(&cluster, keep_data(&cluster))
}

fn keep_data(lab: &Lab) -> Result<()> {
    let shoal = lab.node(1).shoal();
    let laptop = Laptop::new(lab, &load_busybox(lab)?)?;
    let deploy = |keys: &str| {
        let crashes = "command: [sh, -c, 'until rm /db/crash; do sleep 1; done; exit 1']";
        laptop.compose(&format!(
            "services: {{db: {{<<: *idle, {crashes}, volumes: [/db, /app/node_modules], {keys}}}}}"
        ))?;
        laptop.deploy(&[])
    };
    let read = "ls /db /app/node_modules";
    let kept = "/app/node_modules:\nold\n\n/db:\nrows";
    deploy("environment: [V=1]")?;
    laptop.expect("db", "touch /db/rows /app/node_modules/old", "")?;
    deploy("environment: [V=2]")?;
    laptop.expect("db", read, kept)?;

    laptop.expect("db", "touch /crashed", "")?;
    // The task may end before the command has answered.
    shoal.run(&["exec", "app_db", "touch", "/db/crash"])?;
    wait_until("another task runs", WAIT, || {
        laptop.expect("db", "test ! -e /crashed", "")?;
        Ok(true)
    })?;
    laptop.expect("db", read, kept)?;

    deploy("scale: 3")?;
    laptop.expect("db.1", read, kept)?;
    laptop.expect("db.2", "touch /db/second; ls /db", "second")?;
    laptop.expect("db.3", "ls /db", "")?;
    deploy("scale: 3, environment: [V=3]")?;
    laptop.expect("db.2", "ls /db", "second")
}
