//! Files and directories beside a Compose file, on a cluster whose nodes do not have them.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use anyhow::{Result, ensure};
use shoal_tests::http;
use shoal_tests::lab::{Driver, Lab};
use shoal_tests::wait::wait_until;

use super::laptop::Laptop;
use crate::{WAIT, check, cluster, formed, formed_with_roles, load_busybox};

#[test]
#[ignore = "needs root"]
fn settings_travel_with_the_stack_and_edits_are_deployed() -> Result<()> {
    let cluster = formed_with_roles(2)?;
    check(&cluster, settings(&cluster))
}

fn settings(lab: &Lab) -> Result<()> {
    let shoal = lab.node(1).shoal();
    let laptop = Laptop::new(lab, &load_busybox(lab)?)?;
    laptop.compose(
        "services:
  web: {<<: *idle, scale: 2, secrets: [token], volumes: ['./site.key:/site.key:ro', './conf:/srv/conf:ro']}
  other: {<<: *idle, volumes: ['./config:/config']}
secrets: {token: {file: ./token}}",
    )?;
    let edit = |text| {
        ["site.key", "token", "conf/sub/a"]
            .iter()
            .try_for_each(|name| laptop.write(name, text))
    };
    let read = "cat /site.key /run/secrets/token /srv/conf/sub/a /srv/conf/empty";
    edit("1")?;
    laptop.write("config/a", "old")?;
    laptop.write("conf/empty", "")?;
    laptop.write("conf/run", "#!/bin/sh\necho ran")?;
    fs::set_permissions(laptop.path("conf/run"), Permissions::from_mode(0o755))?;
    laptop.deploy(&[])?;
    laptop.expect("web.2", read, "111")?;
    laptop.expect(
        "web.1",
        "/srv/conf/run; touch /srv/conf/new || echo refused",
        "ran\nrefused",
    )?;
    laptop.expect("other", "echo kept >/config/state", "")?;
    ensure!(
        shoal.ok(&["config", "ls", "-q"])?.is_empty(),
        "a mounted file can be read through the API"
    );
    ensure!(laptop.stack(&["deploy", "--dry-run"])?.success()? == "nothing to change\n");

    edit("2")?;
    fs::remove_file(laptop.path("conf/run"))?;
    ensure!(!laptop.deploy(&[])?.contains("app_other"));
    laptop.expect("web.1", "ls /srv/conf", "empty\nsub")?;
    edit("3")?;
    laptop.write("config/a", "new")?;
    laptop.deploy(&[])?;
    laptop.expect("web.2", read, "333")?;
    laptop.expect("other", "cat /config/a /config/state", "newkept")?;
    let versions = shoal.ok(&[
        "secret",
        "ls",
        "-f",
        "name=app_token",
        "--format",
        "{{.Name}}",
    ])?;
    ensure!(versions == "app_token.v2\napp_token.v3\n", "{versions}");
    shoal.ok(&["stack", "rollback", "app"])?;
    laptop.expect("web.2", read, "222")
}

#[test]
#[ignore = "needs root"]
fn a_data_directory_is_made_once_and_found_from_every_client() -> Result<()> {
    let cluster = formed(3)?;
    check(&cluster, data(&cluster))
}

fn data(lab: &Lab) -> Result<()> {
    let shoal = lab.node(1).shoal();
    let image = load_busybox(lab)?;
    let absolute = lab.node(1).dir().join("made/here");
    let file = format!(
        "x-n2: &n2 {{update_config: {{monitor: 1s}}, labels: {{shoal.node: n2}}}}
services:
  db: {{<<: *idle, deploy: *n2, volumes: ['./data/db:/db']}}
  reader: {{<<: *idle, scale: 2, volumes: ['./data:/all:ro']}}
  seeded: {{<<: *idle, volumes: ['./uploads:/uploads', './app.sqlite:/app.sqlite']}}
  host: {{<<: *idle, volumes: ['{}:/host']}}",
        absolute.display()
    );
    let first = Laptop::new(lab, &image)?;
    first.compose(&file)?;
    first.write("uploads/a", "first ")?;
    first.write("app.sqlite", "")?;
    first.deploy(&[])?;
    first.expect("db", "echo orders >/db/table", "")?;
    first.expect(
        "seeded",
        "echo written >>/uploads/a; echo row >/app.sqlite",
        "",
    )?;
    first.expect("host", "touch /host/file", "")?;
    ensure!(absolute.join("file").exists());

    let second = Laptop::new(lab, &image)?;
    second.compose(&file)?;
    second.fail(&[], &["has none; restore them, or mount"])?;
    second.write("uploads/a", "first ")?;
    second.write("app.sqlite", "")?;
    let planned = second.deploy(&["--dry-run"])?;
    ensure!(planned == "nothing to change\n", "{planned}");

    second.write("data/db/table", "of a developer")?;
    second.fail(&[], &["move your files away"])?;
    shoal.ok(&["stack", "rm", "--detach=false", "app"])?;
    second.fail(&[], &["would replace or remove table"])?;
    fs::remove_file(second.path("data/db/table"))?;
    second.deploy(&[])?;
    second.expect("reader.1", "cat /all/db/table", "orders")?;
    second.expect("reader.2", "cat /all/db/table", "orders")?;
    second.expect("seeded", "cat /uploads/a /app.sqlite", "first written\nrow")?;

    lab.node(2).crash()?;
    wait_until("the database waits for its node", WAIT, || {
        Ok(shoal
            .ok(&["service", "ps", "--no-trunc", "app_db"])?
            .contains("node n2 is down and holds volume app_data-db"))
    })?;
    let planned = first.deploy(&["--dry-run"])?;
    ensure!(planned == "nothing to change\n", "{planned}");
    Ok(())
}

/// Waits until the cluster knows whether a task has written to the only volume.
fn wait_for_report(lab: &Lab, is_written: bool) -> Result<()> {
    wait_until("the volume is reported", WAIT, || {
        let known = http::unix(&lab.node(1).socket(), "GET", "/shoal/data", "", WAIT)?;
        let known = String::from_utf8(known.body)?;
        let is_recorded = known.contains(r#""Services":["app_web"]"#);
        Ok(is_recorded == is_written && (is_written || known.contains("IsUnwritten")))
    })?;
    Ok(())
}

fn writes(lab: &Lab) -> Result<()> {
    let shoal = lab.node(1).shoal();
    let node = || {
        let running = ["service", "ps", "-f", "desired-state=running", "app_web"];
        let nodes = shoal.ok(&[&running[..], &["--format", "{{.Node}}"]].concat())?;
        anyhow::Ok(nodes.trim().to_owned())
    };
    let laptop = Laptop::new(lab, &load_busybox(lab)?)?;
    laptop.compose("services: {web: {<<: *idle, volumes: ['./conf:/etc/app']}}")?;
    laptop.write("conf/a", "1")?;
    laptop.write("conf/b", "1")?;
    laptop.deploy(&[])?;

    wait_for_report(lab, false)?;
    let first = node()?;
    shoal.ok(&["node", "update", "--availability", "drain", &first])?;
    wait_until("it runs on the other node", WAIT, || {
        laptop.expect("web", "cat /etc/app/a", "1")?;
        Ok(!node()?.contains(&first))
    })?;
    shoal.ok(&["node", "update", "--availability", "active", &first])?;

    laptop.expect("web", "printf own >/etc/app/b", "")?;
    laptop.write("conf/a", "2")?;
    laptop.deploy(&[])?;
    laptop.expect("web", "cat /etc/app/a /etc/app/b", "2own")?;

    wait_for_report(lab, true)?;
    let second = node()?;
    let drain = shoal.run(&["node", "update", "--availability", "drain", &second])?;
    ensure!(
        drain.stderr.contains("app_web.1 keeps running"),
        "{drain:?}"
    );
    shoal.ok(&["node", "update", "--availability", "active", &second])?;

    laptop.write("conf/b", "2")?;
    for flags in [&[][..], &["--dry-run"]] {
        laptop.fail(
            flags,
            &["would replace or remove b", "--migrate-data=false"],
        )?;
    }
    laptop.expect("web", "cat /etc/app/b", "own")?;
    laptop.deploy(&["--migrate-data=false"])?;
    laptop.expect("web", "cat /etc/app/b /etc/app/b.shoal-old.1", "2own")
}

mod story {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn a_mount_ties_its_service_to_a_node_once_written_and_no_edit_replaces_a_write_unasked()
    -> Result<()> {
        let cluster = formed(2)?;
        check(&cluster, writes(&cluster))
    }
}

mod twin {
    use super::*;

    #[test]
    #[ignore = "needs root and Docker Engine"]
    fn settings_travel_on_the_docker_driver() -> Result<()> {
        let cluster = cluster(1, Driver::Docker, |_| {})?;
        cluster.form()?;
        check(&cluster, settings(&cluster))
    }
}
