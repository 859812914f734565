//! Deployments that are refused, fail, or are rolled back.

use anyhow::{Result, ensure};
use shoal_tests::http;
use shoal_tests::lab::Lab;
use shoal_tests::wait::wait_until;

use super::laptop::Laptop;
use crate::{WAIT, check, formed, load_busybox};

fn on_one_node(test: impl FnOnce(&Lab, &Laptop) -> Result<()>) -> Result<()> {
    let cluster = formed(1)?;
    let laptop = Laptop::new(&cluster, &load_busybox(&cluster)?)?;
    check(&cluster, test(&cluster, &laptop))
}

fn expect_services(laptop: &Laptop, want: &str) -> Result<()> {
    let listed = laptop
        .stack(&["services", "app", "--format", "{{.Name}} {{.Replicas}}"])?
        .success()?;
    ensure!(
        listed.lines().collect::<Vec<_>>().join(", ") == want,
        "{listed}"
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn a_refused_file_changes_nothing() -> Result<()> {
    on_one_node(|_, laptop| {
        laptop.compose(
            "services: {a: {<<: *idle, ports: ['8080:80']}, b: {<<: *idle, ports: ['8080:81']}}",
        )?;
        for flags in [&["--dry-run"][..], &[]] {
            ensure!(laptop.fail(flags, &["already in use"])?.stdout.is_empty());
        }
        expect_services(laptop, "")
    })
}

#[test]
#[ignore = "needs root"]
fn a_failed_migration_runs_again_and_is_then_shown_as_done() -> Result<()> {
    on_one_node(|lab, laptop| {
        let file = "services:
  db: {<<: *idle, volumes: ['data:/data']}
  migrate: {<<: *idle, command: cat /data/schema, volumes: ['data:/data']}
  web: {<<: *idle, depends_on: {migrate: {condition: service_completed_successfully}}}
volumes: {data: }";
        laptop.compose(file)?;
        laptop.fail(&[], &["app_web is not deployed"])?;
        laptop.expect("db", "touch /data/schema", "")?;
        laptop.deploy(&[])?;
        expect_services(
            laptop,
            "app_db 1/1, app_migrate 0/1 (1/1 completed), app_web 1/1",
        )?;
        let page = http::unix(&lab.node(1).socket(), "GET", "/shoal/page", "", WAIT)?;
        ensure!(String::from_utf8_lossy(&page.body).contains(r#"<span class="dot well">done"#));
        ensure!(laptop.deploy(&[])? == "nothing to change\n");

        laptop.compose(&file.replace("schema", "typo"))?;
        laptop.fail(
            &[],
            &[
                "app_web is left as it was",
                "| cat: can't open '/data/typo'",
            ],
        )?;
        expect_services(laptop, "app_db 1/1, app_migrate 0/1, app_web 1/1")
    })
}

#[test]
#[ignore = "needs root"]
fn a_wait_that_cannot_succeed_ends_with_its_cause() -> Result<()> {
    on_one_node(|_, laptop| {
        laptop.compose("services: {a: {<<: *idle, restart: always, command: cat /missing}}")?;
        laptop.fail(&[], &["keep failing", "| cat: can't open '/missing'"])?;
        laptop.compose(
            "services: {b: {<<: *idle, deploy: {placement: {constraints: [node.hostname==none]}}}}",
        )?;
        laptop.fail(&[], &["no suitable node"])?;
        laptop.compose(
            "services: {c: {<<: *idle, healthcheck: {test: 'false', start_period: 1h}}}",
        )?;
        laptop
            .fail(&["--timeout", "2s"], &["timed out after 2s"])
            .map(drop)
    })
}

#[test]
#[ignore = "needs root"]
fn without_a_restart_key_a_server_starts_again_and_a_step_does_not() -> Result<()> {
    on_one_node(|lab, laptop| {
        laptop.compose(
            "services:
  step: {<<: *idle, command: sleep 0}
  server: {<<: *idle, deploy: {}, command: sh -c 'busybox httpd -p 80; until test -e /tmp/stop; do sleep 1; done'}",
        )?;
        laptop.deploy(&[])?;
        let states = |service| {
            let list = ["service", "ps", "--format", "{{.CurrentState}}", service];
            lab.node(1).shoal().ok(&list)
        };

        laptop.expect("server", "touch /tmp/stop", "")?;
        wait_until("the server runs again", WAIT, || {
            let states = states("app_server")?;
            Ok(states.contains("Running") && states.contains("Complete"))
        })?;
        let step = states("app_step")?;
        ensure!(
            step.lines().count() == 1 && step.starts_with("Complete"),
            "{step}"
        );
        Ok(())
    })
}

#[test]
#[ignore = "needs root"]
fn a_broken_version_prunes_nothing_and_the_stack_is_rolled_back() -> Result<()> {
    on_one_node(|_, laptop| {
        let web = "web: {<<: *idle, scale: 2, restart: always";
        laptop.compose(&format!(
            "services: {{{web}}}, old: {{<<: *idle, ports: ['8080:80']}}}}"
        ))?;
        laptop.deploy(&[])?;
        laptop.compose(&format!(
            "services: {{{web}, command: cat /missing}}, new: *idle}}"
        ))?;
        for _ in 0..2 {
            laptop.fail(
                &["--prune"],
                &[
                    "app_old is not removed",
                    "still serves",
                    "can't open '/missing'",
                ],
            )?;
        }
        laptop.stack(&["rollback", "app"])?.success()?;
        expect_services(laptop, "app_old 1/1, app_web 2/2")?;
        ensure!(
            laptop
                .stack(&["rollback", "app"])?
                .stderr
                .contains("no earlier deployment")
        );

        laptop.compose(&format!(
            "services: {{{web}, profiles: [web]}}, new: {{<<: *idle, ports: ['8080:80']}}}}"
        ))?;
        laptop.deploy(&["--prune"])?;
        expect_services(laptop, "app_new 1/1, app_web 2/2")?;
        laptop.stack(&["rollback", "app"])?.success()?;
        expect_services(laptop, "app_old 1/1, app_web 2/2")
    })
}

#[test]
#[ignore = "needs root"]
fn a_rollback_returns_to_the_image_that_a_tag_had() -> Result<()> {
    let cluster = formed(1)?;
    check(&cluster, moved_tag(&cluster))
}

fn moved_tag(lab: &Lab) -> Result<()> {
    let post = |path: &str, body: &str| http::unix(&lab.node(1).socket(), "POST", path, body, WAIT);
    post(
        "/containers/create?name=base",
        &format!(r#"{{"Image": "{}", "Cmd": ["true"]}}"#, load_busybox(lab)?),
    )?;
    let laptop = Laptop::new(lab, "shop")?;
    laptop.compose("services: {web: *idle}")?;
    for version in ["1", "2"] {
        post(
            &format!("/commit?container=base&repo=shop&changes=ENV+V%3D{version}"),
            "",
        )?;
        laptop.deploy(&[])?;
        laptop.expect("web", "echo $V", version)?;
    }
    // This replaces the service's own previous spec.
    lab.node(1).shoal().ok(&["service", "scale", "app_web=2"])?;
    laptop.stack(&["rollback", "app"])?.success()?;
    laptop.expect("web", "echo $V", "1")
}
