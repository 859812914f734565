//! Variables that take their values from secrets.

use std::process::Command;

use anyhow::{Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
use shoal_tests::http;
use shoal_tests::lab::{Driver, Lab};
use shoal_tests::shoal::{run, text};

use super::laptop::Laptop;
use crate::{WAIT, check, cluster, load_busybox};

const SERVICES: &str = r#"
services:
  web:
    <<: *idle
    user: "1000"
    environment: {PASSWORD: "${PASSWORD}"}
    secrets: [{source: password, target: /run/shoal-env/PASSWORD}]
    healthcheck: {test: 'test "$$PASSWORD" = "$$(cat /run/shoal-env/PASSWORD)"', interval: 1s}
secrets: {password: {environment: PASSWORD}}
"#;
const VALUE: &str = "only-for-the-task";

#[test]
#[ignore = "needs root and Docker Engine"]
fn only_the_task_gets_the_value_with_an_engine() -> Result<()> {
    let lab = cluster(1, Driver::Docker, |_| {})?;
    check(&lab, change_and_search(&lab))
}

fn change_and_search(lab: &Lab) -> Result<()> {
    lab.form()?;
    let laptop = Laptop::new(lab, &load_busybox(lab)?)?;
    laptop.compose(SERVICES)?;

    let mut shown = String::new();
    for version in 1..=2 {
        laptop.write(".env", &format!("PASSWORD={VALUE}-{version}\n"))?;
        shown += &laptop.deploy(&["--dry-run"])?;
        shown += &laptop.deploy(&[])?;
        let script = "busybox grep -c PASSWORD=$PASSWORD /proc/1/environ; echo $PASSWORD";
        laptop.expect("web", script, &format!("1\n{VALUE}-{version}"))?;
    }

    let get = |path: &str| -> Result<Value> {
        Ok(serde_json::from_slice(
            &http::unix(&lab.node(1).socket(), "GET", path, "", WAIT)?.body,
        )?)
    };
    for container in get("/containers/json?all=1")?
        .as_array()
        .into_iter()
        .flatten()
    {
        shown += &get(&format!("/containers/{}/json", text(container, "Id")))?.to_string();
    }
    for config in get("/configs")?.as_array().into_iter().flatten() {
        shown += &String::from_utf8(STANDARD.decode(text(&config["Spec"], "Data"))?)?;
    }
    shown += &format!("{} {}", get("/services")?, get("/tasks")?);
    ensure!(
        shown.contains("PASSWORD=/run/shoal-env/PASSWORD") && !shown.contains(VALUE),
        "{shown}"
    );

    for node in lab.nodes() {
        let mut grep = Command::new("grep");
        grep.args(["-rl", VALUE])
            .args([node.data_dir(), node.log_path()]);
        let found = run(grep, WAIT)?.stdout;
        ensure!(found.is_empty(), "the value is in {found}");
    }
    Ok(())
}

mod story {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn only_the_task_gets_the_value() -> Result<()> {
        let lab = cluster(1, Driver::Embedded, |_| {})?;
        check(&lab, change_and_search(&lab))
    }
}
