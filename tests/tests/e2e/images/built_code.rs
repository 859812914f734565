//! The code that was built is the code that runs.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use anyhow::{Result, ensure};
use shoal_tests::lab::{IMAGE, Lab, PACKAGES_WAIT};
use shoal_tests::shoal::{Output, run};

use crate::{CREATE, check, formed};

const DOCKERFILE: &str = "FROM scratch\nCOPY busybox /busybox\nCOPY code /code\nCMD [\"/busybox\", \"sleep\", \"900\"]\n";
/// Nothing listens at the registry's port in a node's network.
const COMPOSE_FILE: &str = "
x-common: &common {image: 'localhost:1/shop', stop_signal: KILL, deploy: {update_config: {monitor: 1s}}}
services:
  web: {<<: *common, build: .}
  worker: *common
";
/// Docker's client with a builder that keeps a result in its cache unless it gets `--load`, made of buildah.
const DOCKER: &str = r#"#!/bin/sh
verb=$1
shift
case "$verb $*" in
  version*) echo '{}' ;;
  build*--load*)
    for word; do shift; [ "$word" = --load ] || set -- "$@" "$word"; done
    exec buildah build --format=docker "$@" ;;
  build*) while [ "$1" != --iidfile ]; do shift; done; : >"$2" ;;
  save*) exec buildah push --quiet "$3" "docker-archive:$2" ;;
esac
"#;

#[test]
#[ignore = "needs root and buildah"]
fn each_service_that_names_a_built_image_runs_the_last_build() -> Result<()> {
    let cluster = formed(1)?;
    check(&cluster, ship(&cluster))
}

fn ship(lab: &Lab) -> Result<()> {
    let shoal = lab.node(1).shoal();
    let all_run = |code: &str| {
        for service in ["app_web", "app_worker"] {
            let runs = shoal.ok(&["exec", service, "/busybox", "cat", "/code"])?;
            ensure!(runs == code, "{service} runs '{runs}' instead of '{code}'");
        }
        Ok(())
    };
    let laptop = tempfile::tempdir()?;
    let app = laptop.path().join("app");
    fs::create_dir(&app)?;
    fs::copy("/bin/busybox", app.join("busybox"))?;
    fs::write(app.join("Dockerfile"), DOCKERFILE)?;
    fs::write(app.join("compose.yml"), COMPOSE_FILE)?;
    fs::write(laptop.path().join("docker"), DOCKER)?;
    fs::set_permissions(laptop.path().join("docker"), Permissions::from_mode(0o755))?;

    fs::write(app.join("code"), "one")?;
    deploy(lab, &app, "buildah", &[])?.success()?;
    all_run("one")?;
    fs::write(app.join("code"), "two")?;
    let refused = deploy(lab, &app, "none", &[])?;
    ensure!(
        refused.code == 1 && refused.stderr.contains("--no-build"),
        "{refused:?}"
    );
    ensure!(deploy(lab, &app, "none", &["--no-build"])?.success()? == "nothing to change\n");
    deploy(lab, &app, "docker", &[])?.success()?;
    all_run("two")?;

    fs::remove_file(app.join("Dockerfile"))?;
    ensure!(deploy(lab, &app, "none", &[])?.success()? == "nothing to change\n");
    Ok(())
}

/// Deploys the application in `app`. The directory above it has buildah's store and the program `docker`.
fn deploy(lab: &Lab, app: &Path, builder: &str, flags: &[&str]) -> Result<Output> {
    let settings = app.with_file_name("storage.conf");
    let [store, state] = ["store", "run"].map(|name| app.with_file_name(name));
    fs::write(
        &settings,
        format!("[storage]\ndriver = 'vfs'\ngraphroot = {store:?}\nrunroot = {state:?}\n"),
    )?;
    let path = format!("{}:{}", app.join("..").display(), std::env::var("PATH")?);
    let mut command = lab.node(1).shoal().command(&["stack", "deploy", "-q"]);
    command
        .args(flags)
        .current_dir(app)
        .env("PATH", path)
        .env("SHOAL_BUILDER", builder)
        .env("CONTAINERS_STORAGE_CONF", settings);
    run(command, PACKAGES_WAIT)
}

#[test]
#[ignore = "needs root"]
fn no_resolve_image_leaves_a_new_service_unpinned() -> Result<()> {
    let cluster = formed(1)?;
    let is_pinned = |name: &str, flags: &[&str]| -> Result<bool> {
        let node = cluster.node(1);
        node.shoal()
            .ok(&[&CREATE[..], &["-d", "--name", name], flags, &[IMAGE]].concat())?;
        let filter = format!("%7B%22name%22%3A%5B%22{name}%22%5D%7D");
        let path = format!("/services?resolvedImages=true&filters={filter}");
        let listed = shoal_tests::http::unix(&node.socket(), "GET", &path, "", crate::WAIT)?;
        Ok(String::from_utf8_lossy(&listed.body).contains("sha256:"))
    };
    let result = (|| {
        ensure!(is_pinned("usual", &[])?);
        ensure!(!is_pinned("free", &["--no-resolve-image"])?);
        Ok(())
    })();
    check(&cluster, result)
}
