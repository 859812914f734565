//! The commands of the manual and their output, on machines in namespaces. `tests/manual/reader.sh` explains how.

use anyhow::Result;

use crate::scripts::{command, run};

fn follow(page: &str) -> Result<()> {
    run(&mut command(format!("tests/manual/pages/{page}"))?)
}

#[test]
#[ignore = "needs root and the tools that scripts/test manual installs"]
fn access_works_as_printed() -> Result<()> {
    follow("access")
}

#[test]
#[ignore = "needs root and the tools that scripts/test manual installs"]
fn alerts_works_as_printed() -> Result<()> {
    follow("alerts")
}

#[test]
#[ignore = "needs root and the tools that scripts/test manual installs"]
fn api_works_as_printed() -> Result<()> {
    follow("api")
}

#[test]
#[ignore = "needs root and the tools that scripts/test manual installs"]
fn containers_works_as_printed() -> Result<()> {
    follow("containers")
}

#[test]
#[ignore = "needs root and the tools that scripts/test manual installs"]
fn databases_works_as_printed() -> Result<()> {
    follow("databases")
}

#[test]
#[ignore = "needs root and the tools that scripts/test manual installs"]
fn debug_works_as_printed() -> Result<()> {
    follow("debug")
}

#[test]
#[ignore = "needs root and the tools that scripts/test manual installs"]
fn environments_works_as_printed() -> Result<()> {
    follow("environments")
}

#[test]
#[ignore = "needs root and the tools that scripts/test manual installs"]
fn django_works_as_printed() -> Result<()> {
    follow("django")
}

#[test]
#[ignore = "needs root and the tools that scripts/test manual installs"]
fn dns_works_as_printed() -> Result<()> {
    follow("dns")
}

#[test]
#[ignore = "needs root and the tools that scripts/test manual installs"]
fn failover_works_as_printed() -> Result<()> {
    follow("failover")
}

#[test]
#[ignore = "needs root and the tools that scripts/test manual installs"]
fn from_swarm_works_as_printed() -> Result<()> {
    follow("from-swarm")
}

#[test]
#[ignore = "needs root and the tools that scripts/test manual installs"]
fn https_works_as_printed() -> Result<()> {
    follow("https")
}

#[test]
#[ignore = "needs root and the tools that scripts/test manual installs"]
fn labels_works_as_printed() -> Result<()> {
    follow("labels")
}

#[test]
#[ignore = "needs root and the tools that scripts/test manual installs"]
fn links_works_as_printed() -> Result<()> {
    follow("links")
}

#[test]
#[ignore = "needs root and the tools that scripts/test manual installs"]
fn logs_works_as_printed() -> Result<()> {
    follow("logs")
}

#[test]
#[ignore = "needs root and the tools that scripts/test manual installs"]
fn machines_works_as_printed() -> Result<()> {
    follow("machines")
}

#[test]
#[ignore = "needs root and the tools that scripts/test manual installs"]
fn maintenance_works_as_printed() -> Result<()> {
    follow("maintenance")
}

#[test]
#[ignore = "needs root and the tools that scripts/test manual installs"]
fn metrics_works_as_printed() -> Result<()> {
    follow("metrics")
}

#[test]
#[ignore = "needs root and the tools that scripts/test manual installs"]
fn networks_works_as_printed() -> Result<()> {
    follow("networks")
}

#[test]
#[ignore = "needs root and the tools that scripts/test manual installs"]
fn operations_works_as_printed() -> Result<()> {
    follow("operations")
}

#[test]
#[ignore = "needs root and the tools that scripts/test manual installs"]
fn php_works_as_printed() -> Result<()> {
    follow("php")
}

#[test]
#[ignore = "needs root and the tools that scripts/test manual installs"]
fn readme_works_as_printed() -> Result<()> {
    follow("readme")
}

#[test]
#[ignore = "needs root and the tools that scripts/test manual installs"]
fn schedules_works_as_printed() -> Result<()> {
    follow("schedules")
}

#[test]
#[ignore = "needs root and the tools that scripts/test manual installs"]
fn security_works_as_printed() -> Result<()> {
    follow("security")
}

#[test]
#[ignore = "needs root and the tools that scripts/test manual installs"]
fn services_works_as_printed() -> Result<()> {
    follow("services")
}

#[test]
#[ignore = "needs root and the tools that scripts/test manual installs"]
fn stacks_works_as_printed() -> Result<()> {
    follow("stacks")
}

#[test]
#[ignore = "needs root and the tools that scripts/test manual installs"]
fn standby_works_as_printed() -> Result<()> {
    follow("standby")
}

#[test]
#[ignore = "needs root and the tools that scripts/test manual installs"]
fn two_machines_works_as_printed() -> Result<()> {
    follow("two-machines")
}

#[test]
#[ignore = "needs root and the tools that scripts/test manual installs"]
fn update_works_as_printed() -> Result<()> {
    follow("update")
}

#[test]
#[ignore = "needs root and the tools that scripts/test manual installs"]
fn upgrades_works_as_printed() -> Result<()> {
    follow("upgrades")
}

mod story {
    use super::*;

    #[test]
    #[ignore = "needs root and the tools that scripts/test manual installs"]
    fn install_works_as_printed() -> Result<()> {
        follow("install")
    }

    #[test]
    #[ignore = "needs root and the tools that scripts/test manual installs"]
    fn tutorial_works_as_printed() -> Result<()> {
        follow("tutorial")
    }
}
