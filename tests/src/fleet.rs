//! Many ordinary stacks: each has a site, a worker and a database, with a network, a secret and a volume.

use std::fs;
use std::ops::Range;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::json;

use crate::lab::{IMAGE, Lab};
use crate::wait::wait_until;

/// Timeout for all tasks to run.
const WAIT: Duration = Duration::from_secs(300);

/// Deploys the stacks `shop0`, `shop1` and so on, and waits for them. Two of five databases have a standby.
pub fn deploy(lab: &Lab, numbers: Range<usize>) -> Result<()> {
    let path = lab.config.dir.join("fleet.yml");
    fs::write(lab.config.dir.join("password"), "secret")?;

    for number in numbers {
        let route =
            json!({"shoal.http.80": format!("shop{number}.test"), "shoal.http.80.tls": "off"});
        let mut db = json!({"image": IMAGE, "volumes": ["db:/data"], "secrets": ["password"]});
        if number % 5 < 2 {
            db["deploy"] = json!({"labels": {"shoal.standby": "1m"}});
        }

        let update = json!({"monitor": "1s"});
        let web = json!({"image": IMAGE, "deploy": {"labels": route, "update_config": update}});
        let file = json!({
            "services": {"db": db, "web": web, "worker": {"image": IMAGE, "deploy": {"update_config": update}}},
            "volumes": {"db": {}},
            "secrets": {"password": {"file": "./password"}},
        });
        fs::write(&path, file.to_string())?;

        let deploy = ["stack", "deploy", "--detach", "--resolve-image=never", "-c"];
        lab.node(1).shoal().ok(&[
            &deploy[..],
            &[&path.to_string_lossy(), &format!("shop{number}")],
        ]
        .concat())?;
    }
    wait_healthy(lab)
}

/// Waits until all services have their tasks, and `status` has no problem.
pub fn wait_healthy(lab: &Lab) -> Result<()> {
    wait_until("all stacks are healthy", WAIT, || {
        let status = lab.node(1).shoal().run(&["status", "--services"])?;
        ensure!(status.code == 0, "{}", status.stdout);
        Ok(true)
    })
    .map(drop)
}
