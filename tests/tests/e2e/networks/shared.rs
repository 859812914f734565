//! Names in a network that several stacks share.

use std::collections::BTreeSet;
use std::fs;

use anyhow::{Context, Result, ensure};
use shoal_tests::lab::{IMAGE, Lab};
use shoal_tests::wait::{wait_for, wait_until};

use crate::containers::leftovers::output;
use crate::networks::overlay::{places, wait_found};
use crate::{WAIT, check, formed};

#[test]
#[ignore = "needs root"]
fn a_name_means_the_callers_own_stack_and_the_network_of_its_host_name() -> Result<()> {
    let cluster = formed(2)?;
    check(&cluster, resolve(&cluster))
}

fn resolve(lab: &Lab) -> Result<()> {
    let shoal = lab.node(1).shoal();
    shoal.ok(&["network", "create", "-d", "overlay", "edge"])?;

    let file = lab.node(1).dir().join("compose.yml");
    let text = format!(
        "x-all: &all {{image: '{IMAGE}', deploy: {{update_config: {{monitor: 1s}}}}}}
services:
  db: {{<<: *all, networks: [edge]}}
  web: {{<<: *all, networks: [default, edge]}}
networks: {{edge: {{external: true}}}}"
    );
    fs::write(&file, text)?;
    for stack in ["shop", "preview"] {
        shoal.ok(&[
            "stack",
            "deploy",
            "-q",
            "-c",
            &file.to_string_lossy(),
            stack,
        ])?;
    }

    for stack in ["shop", "preview"] {
        let db = wait_found(lab, &format!("{stack}_db"), 1)?;
        let db = db.values().next().context("no db")?;
        let own = Some(BTreeSet::from([db.address]));
        ensure!(db.resolve("tasks.db")? == own && db.resolve("db")? == own);

        let web = wait_for("web runs", WAIT, || {
            Ok(lab
                .running()
                .find_map(|node| places(node, &format!("{stack}_web")).ok()?.pop()))
        });
        let ((_, web), _) = web?;
        wait_until("web finds the database of its stack", WAIT, || {
            Ok(web.resolve("tasks.db")? == own)
        })?;
        ensure!(web.virtual_address("db")? == web.virtual_address(&format!("{stack}_db"))?);
        ensure!(web.resolve("db")?.unwrap_or_default().len() == 1);

        let peers = web.resolve("tasks.web")?.unwrap_or_default();
        let first = output(&web.namespace, &["ip", "-brief", "address", "show", "eth0"])?;
        ensure!(
            peers.len() == 1
                && peers
                    .iter()
                    .all(|peer| first.contains(&format!(" {peer}/"))),
            "{peers:?} is not {first}"
        );

        let in_own_network = web.resolve(&format!("tasks.web.{stack}_default"))?;
        ensure!(
            in_own_network == Some(peers),
            "eth0 is in the shared network: {first}"
        );

        if stack == "preview" {
            shoal.ok(&["service", "rm", "preview_db"])?;
            wait_until("the removed service has no address", WAIT, || {
                Ok(web.resolve("tasks.db")?.is_none())
            })?;
            ensure!(web.resolve("db")?.is_none() && web.resolve("shop_db")?.is_some());
        }
    }
    Ok(())
}
