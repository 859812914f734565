//! Images from a registry that needs a password. They are pinned by digest, and every node pulls them itself.

use std::collections::BTreeMap;
use std::fs;

use anyhow::{Context, Result, bail, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
use shoal_tests::http;
use shoal_tests::lab::{Driver, Lab};
use shoal_tests::shoal::text;
use shoal_tests::wait::wait_until;

use self::server::VERSION;
use crate::intrusion_checks::{MARKER, check_wire, listen};
use crate::services::secrets::nowhere_on_disk;
use crate::{PUBLISHED, WAIT, check, cluster, wait_healthy};

pub use self::server::{COMMAND_WAIT, Registry, USER};

mod server;

/// Nodes 1 and 2 pull the image before its tag moves. Node 3 pulls it after that, and after all keys were replaced.
#[test]
#[ignore = "needs root"]
fn a_private_image_is_pinned_and_pulled_by_every_node() -> Result<()> {
    let cluster = cluster(3, Driver::Embedded, |_| {})?;
    cluster.form()?;
    check(&cluster, private_image(&cluster))
}

fn private_image(lab: &Lab) -> Result<()> {
    let registry = Registry::of_cluster(lab)?;
    let capture = listen(lab)?;
    let first = registry.push("1", 1)?;
    refusals(lab, &registry)?;

    let image = registry.image("1");
    let ports = format!("{PUBLISHED}:80");
    let create = [
        "service",
        "create",
        "--with-registry-auth",
        "--name",
        "http",
        "--replicas",
        "2",
        "-p",
        &ports,
    ];
    let place = ["--constraint", "node.hostname!=n3", &image];
    let created = registry.shoal(lab.node(2), MARKER, &[&create[..], &place[..]].concat())?;
    ensure!(
        created.code == 0 && !created.stderr.contains("could not be accessed"),
        "{created:?}"
    );
    wait_healthy(lab, 2, &[])?;
    ensure!(
        pinned(lab)? == format!("{image}@{first}"),
        "{}",
        pinned(lab)?
    );
    let shown = lab.node(3).shoal().json(&["service", "ls"])?;
    ensure!(text(&shown[0], "Image") == image, "{shown:?}");
    ensure!(
        versions(lab)? == BTreeMap::from([(1, "1".to_owned()), (2, "1".to_owned())]),
        "{:?}",
        versions(lab)?
    );
    nowhere(lab)?;
    stack(lab, &registry, &format!("{image}@{first}"))?;

    // The tag now leads to another image, and the key that encrypted the registry credentials is gone. The service must
    // still have both: the digest and the credentials.
    let second = registry.push("1", 2)?;
    let shoal = lab.node(3).shoal();
    shoal.ok(&["ca", "--rotate"])?;
    wait_until("the keys were replaced", WAIT, || {
        Ok(shoal.status()?["problems"]
            .as_array()
            .is_none_or(Vec::is_empty))
    })?;
    shoal.ok(&[
        "service",
        "update",
        "--constraint-rm",
        "node.hostname!=n3",
        "--constraint-add",
        "node.hostname==n3",
        "http",
    ])?;
    wait_healthy(lab, 2, &[])?;
    ensure!(
        versions(lab)? == BTreeMap::from([(3, "1".to_owned())]),
        "{:?}",
        versions(lab)?
    );

    // An update with the same tag gets the tag's new image. A rollback returns to the old one.
    let update = [
        "service",
        "update",
        "--with-registry-auth",
        "--image",
        &image,
        "http",
    ];
    registry.shoal(lab.node(1), MARKER, &update)?.success()?;
    wait_healthy(lab, 2, &[])?;
    ensure!(
        pinned(lab)? == format!("{image}@{second}"),
        "{}",
        pinned(lab)?
    );
    ensure!(
        versions(lab)? == BTreeMap::from([(3, "2".to_owned())]),
        "{:?}",
        versions(lab)?
    );
    shoal.ok(&["service", "rollback", "http"])?;
    wait_healthy(lab, 2, &[])?;
    ensure!(
        versions(lab)? == BTreeMap::from([(3, "1".to_owned())]),
        "{:?}",
        versions(lab)?
    );
    nowhere(lab)?;
    check_wire(lab, capture, &[1, 2, 3])
}

/// A stack that lacks a secret or a login creates nothing, and a deployed one uses its stored login.
fn stack(lab: &Lab, registry: &Registry, pinned: &str) -> Result<()> {
    let node = lab.node(2);
    let file = lab.node(2).dir().join("stack.yml");
    let deploy = ["stack", "deploy", "-c", &file.to_string_lossy(), "shop"].map(str::to_owned);
    let deploy = deploy.each_ref().map(String::as_str);
    let service = format!("image: '{}', deploy: {{replicas: 0}}", registry.image("1"));

    fs::write(
        &file,
        format!("services: {{a: {{{service}, secrets: [s]}}}}\nsecrets: {{s: {{external: true}}}}"),
    )?;
    let refused = node
        .shoal()
        .run(&[&deploy[..], &["--resolve-image=never"]].concat())?;
    ensure!(
        refused.stderr.contains("secret not found: s") && refused.stdout.is_empty(),
        "{refused:?}"
    );

    let absent = registry.image("on-no-node");
    fs::write(&file, format!("services: {{a: {{image: '{absent}'}}}}"))?;
    let refused = registry.shoal(node, MARKER, &deploy)?;
    ensure!(
        refused.code == 1
            && refused.stderr.contains("--with-registry-auth")
            && refused.stdout.is_empty(),
        "{refused:?}"
    );

    fs::write(&file, format!("services: {{a: {{{service}}}}}"))?;
    registry
        .shoal(
            node,
            MARKER,
            &[&deploy[..], &["--with-registry-auth"]].concat(),
        )?
        .success()?;
    let again = node.shoal().run(&deploy)?;
    let image = node.shoal().ok(&[
        "service",
        "inspect",
        "-f",
        "{{.Spec.TaskTemplate.ContainerSpec.Image}}",
        "shop_a",
    ])?;
    ensure!(
        image.trim() == pinned && again.code == 0,
        "{image} {again:?}"
    );

    // Nothing listens at this port.
    let offline = pinned.replace(&registry.image("1"), "localhost:1/app:1");
    for (image, flags, code) in [
        ("localhost:1/app:1", &[][..], 1),
        ("localhost:1/app:1", &["--resolve-image=never"], 0),
        (&offline, &[], 0),
    ] {
        fs::write(&file, format!("services: {{a: {{image: '{image}'}}}}"))?;
        let planned = node
            .shoal()
            .run(&[&deploy[..], &["--dry-run"], flags].concat())?;
        let names_flag = planned.stderr.contains("--resolve-image changed");
        ensure!(
            planned.code == code && names_flag == (code == 1),
            "{image}: {planned:?}"
        );
    }
    node.shoal().ok(&["stack", "rm", "shop"]).map(drop)
}

#[test]
#[ignore = "needs root"]
fn a_scheduled_job_outlives_its_login_and_a_denied_tag_undoes_nothing() -> Result<()> {
    let cluster = cluster(3, Driver::Embedded, |config| config.managers = Some(1))?;
    cluster.form()?;
    check(&cluster, scheduled_job(&cluster))
}

fn scheduled_job(lab: &Lab) -> Result<()> {
    let registry = Registry::of_cluster(lab)?;
    let shoal = |line: &str| registry.shoal(lab.node(1), MARKER, &Vec::from_iter(line.split(' ')));
    let file = lab.node(1).dir().join("stack.yml");
    let settings = "mode: replicated-job, labels: {shoal.schedule: '0 0 29 2 *'}, placement: {constraints: [node.role==worker]}";
    fs::write(
        &file,
        format!(
            "services: {{job: {{image: '{}', deploy: {{{settings}}}}}}}",
            registry.image("1")
        ),
    )?;
    let deploy = format!("stack deploy -c {} shop", file.display());

    registry.push("1", 1)?;
    shoal(&format!("{deploy} --with-registry-auth"))?.success()?;
    let digest = registry.push("1", 2)?;
    shoal(&deploy)?.success()?;

    registry.refuse_password()?;
    let denied = shoal(&deploy)?;
    ensure!(
        denied.code == 1 && denied.stderr.contains("the registry refuses"),
        "{denied:?}"
    );
    let rollback = shoal("stack rollback shop")?;
    ensure!(
        rollback.code == 1 && rollback.stderr.contains("nothing was changed"),
        "{rollback:?}"
    );

    shoal("service run -d shop_job")?.success()?;
    wait_until("the job runs its second image", WAIT, || {
        let task = shoal("service ps --no-trunc --format {{.Image}}{{.CurrentState}} shop_job")?;
        Ok(task.stdout.contains(&format!("{digest}Running")))
    })
    .map(drop)
}

/// Checks that each kind of failure is explained to the user.
fn refusals(lab: &Lab, registry: &Registry) -> Result<()> {
    let image = registry.image("1");
    for (name, password, flags, warned, want) in [
        (
            "anonymous",
            MARKER,
            &[][..],
            true,
            "no basic auth credentials",
        ),
        (
            "wrong",
            "another password",
            &["--with-registry-auth"],
            true,
            "unauthorized: authentication required",
        ),
        (
            "unresolved",
            "another password",
            &["--with-registry-auth", "--no-resolve-image"],
            false,
            "unauthorized",
        ),
    ] {
        let create = [
            "service",
            "create",
            "--detach",
            "--restart-condition",
            "none",
            "--name",
            name,
        ];
        let created = registry.shoal(
            lab.node(3),
            password,
            &[&create[..], flags, &[&image]].concat(),
        )?;
        let warning =
            format!("image {image} could not be accessed on a registry to record\nits digest.");
        ensure!(
            created.code == 0 && created.stderr.contains(&warning) == warned,
            "{created:?}"
        );
        let shoal = lab.node(2).shoal();
        let says_why = || {
            let tasks = shoal.json(&["service", "ps", "--no-trunc", name])?;
            let is_right = |task: &Value| {
                let state = text(task, "CurrentState");
                let error = text(task, "Error");
                state.starts_with("Rejected")
                    && error.contains(&format!("No such image: {image}"))
                    && error.contains(want)
            };
            if tasks.iter().any(is_right) {
                Ok(true)
            } else {
                bail!("{tasks:?}")
            }
        };
        wait_until(
            &format!("{name}: the task says what is wrong"),
            WAIT,
            says_why,
        )?;
        shoal.ok(&["service", "rm", name])?;
    }
    let missing = registry.image("nosuch");
    let create = [
        "service",
        "create",
        "--detach",
        "--with-registry-auth",
        "--name",
        "missing",
        &missing,
    ];
    registry.shoal(lab.node(1), MARKER, &create)?.success()?;
    let shoal = lab.node(1).shoal();
    wait_until("the missing image is told", WAIT, || {
        let tasks = shoal.json(&["service", "ps", "--no-trunc", "missing"])?;
        Ok(tasks
            .iter()
            .any(|task| text(task, "Error").contains("manifest unknown")))
    })?;
    shoal.ok(&["service", "rm", "missing"]).map(drop)
}

/// Returns the image in the service's spec.
fn pinned(lab: &Lab) -> Result<String> {
    let shown: Value =
        serde_json::from_str(&lab.node(1).shoal().ok(&["service", "inspect", "http"])?)?;
    let image = shown[0]["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"].as_str();
    Ok(image.context("the service has no image")?.to_owned())
}

/// Returns the version of the image that runs on each node.
pub fn versions(lab: &Lab) -> Result<BTreeMap<usize, String>> {
    let mut versions = BTreeMap::new();
    for node in lab.nodes() {
        for pid in node.tasks().into_values().flatten() {
            // A supervisor does not have the variable, and a process that has ended has no environment.
            let environment =
                fs::read_to_string(format!("/proc/{pid}/environ")).unwrap_or_default();
            let mut values = environment
                .split('\0')
                .filter_map(|pair| pair.strip_prefix(VERSION)?.strip_prefix('='));
            versions.extend(
                values
                    .next()
                    .map(|version| (node.index, version.to_owned())),
            );
        }
    }
    Ok(versions)
}

/// Checks that no node shows the password or has it on its disk.
fn nowhere(lab: &Lab) -> Result<()> {
    let encoded = STANDARD.encode(format!("{USER}:{MARKER}"));
    for node in lab.nodes() {
        for path in [
            "/services",
            "/services/http",
            "/tasks",
            "/info",
            "/swarm",
            "/shoal/status",
        ] {
            let shown = http::unix(&node.socket(), "GET", path, "", COMMAND_WAIT)?;
            let shown = String::from_utf8_lossy(&shown.body);
            ensure!(
                !shown.contains(MARKER) && !shown.contains(&encoded),
                "{path} of node {} shows it",
                node.index
            );
        }
        nowhere_on_disk(node)?;
    }
    Ok(())
}
