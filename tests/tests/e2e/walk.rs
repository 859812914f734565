//! The walk of the demo, with either driver.

use anyhow::{Result, ensure};
use shoal_tests::lab::{Driver, repository};
use shoal_tests::walk::run_walkthrough;

use crate::{check, cluster};

fn walk_on(driver: Driver) -> Result<()> {
    let cluster = cluster(3, driver, |_| {})?;
    let image = repository().join("target/demo/whoami.tar");
    let result = run_walkthrough(&cluster, &image, true).and_then(|skipped| {
        ensure!(skipped.is_empty(), "failed to run {skipped:?}");
        Ok(())
    });
    check(&cluster, result)
}

mod central {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn the_walk_on_the_embedded_driver() -> Result<()> {
        walk_on(Driver::Embedded)
    }
}

mod story {
    use super::*;

    #[test]
    #[ignore = "needs root and Docker Engine"]
    fn the_walk_on_the_docker_driver() -> Result<()> {
        walk_on(Driver::Docker)
    }
}
