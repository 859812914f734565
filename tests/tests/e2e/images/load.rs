//! `image load --all` reaches every node that is ready.

use anyhow::{Result, anyhow, ensure};
use shoal_tests::lab::{Driver, Lab};

use crate::{check, cluster};

#[test]
#[ignore = "needs root"]
fn an_image_waits_for_the_link_to_a_ready_node() -> Result<()> {
    let lab = cluster(2, Driver::Embedded, |config| config.managers = Some(1))?;
    lab.form()?;
    check(&lab, load_during_a_restart(&lab))
}

fn load_during_a_restart(lab: &Lab) -> Result<()> {
    let worker = lab.node(2);
    worker.stop()?;

    std::thread::scope(|scope| {
        let load = scope.spawn(|| lab.load_image());
        worker.start()?;
        load.join().map_err(|_| anyhow!("the load panicked"))?
    })?;

    let images = worker.shoal().ok(&["image", "ls"])?;
    ensure!(images.contains("shoal/whoami"), "{images}");
    Ok(())
}
