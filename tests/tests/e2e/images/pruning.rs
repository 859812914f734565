//! Images that operators pull and remove, and those that go by themselves once nothing needs them.

use std::ffi::CString;
use std::fs;

use anyhow::{Result, bail, ensure};
use rustix::fs::statvfs;
use rustix::mount::{MountFlags, mount};
use shoal_tests::lab::{Driver, IMAGE, Lab, Node};
use shoal_tests::shoal::{run_with, text};
use shoal_tests::wait::wait_until;

use crate::images::registry::{COMMAND_WAIT, Registry, USER, versions};
use crate::intrusion_checks::MARKER;
use crate::{PUBLISHED, WAIT, check, cluster, wait_healthy};

const RELEASES: u8 = 6;
/// Size of the layer that each release has for itself.
const RELEASE_BYTES: usize = 4 << 20;

/// Releases a service often. Goes back and forth each time while the registry is down.
#[test]
#[ignore = "needs root"]
fn old_releases_leave_the_disk_and_every_rollback_starts() -> Result<()> {
    let cluster = cluster(1, Driver::Embedded, |_| {})?;
    cluster.form()?;
    cluster.load_image()?;
    check(&cluster, many_releases(&cluster))
}

fn many_releases(lab: &Lab) -> Result<()> {
    let mut registry = Registry::of_cluster_with(lab, &["--image-retention", "1s"])?;
    let node = lab.node(1);
    let ports = format!("{PUBLISHED}:80");
    // The containers of past tasks keep their images, too.
    node.shoal()
        .ok(&["swarm", "update", "--task-history-limit", "1"])?;
    for release in 1..=RELEASES {
        registry.push_release(&release.to_string(), release, RELEASE_BYTES)?;
        let image = registry.image(&release.to_string());
        if release == 1 {
            let create = [
                "service",
                "create",
                "--with-registry-auth",
                "--update-monitor",
                "1s",
                "--name",
                "http",
            ];
            registry
                .shoal(
                    node,
                    MARKER,
                    &[&create[..], &["-p", &ports, &image]].concat(),
                )?
                .success()?;
            runs(lab, release)?;
            continue;
        }
        let update = [
            "service",
            "update",
            "--with-registry-auth",
            "--image",
            &image,
            "http",
        ];
        registry.shoal(node, MARKER, &update)?.success()?;
        runs(lab, release)?;
        wait_until("older releases are gone", WAIT, || has_two_releases(node))?;
        registry.stop()?;
        for other in [release - 1, release] {
            node.shoal().ok(&["service", "rollback", "http"])?;
            runs(lab, other)?;
        }
        registry.restore()?;
    }
    node.shoal().ok(&["service", "rm", "http"])?;
    wait_until("only the loaded image is left", WAIT, || {
        let images = node.shoal().json(&["image", "ls"])?;
        let name = |image| format!("{}:{}", text(image, "Repository"), text(image, "Tag"));
        let names: Vec<String> = images.iter().map(name).collect();
        if names == [IMAGE] {
            Ok(true)
        } else {
            bail!("{names:?}")
        }
    })
    .map(drop)
}

/// Releases faster than a node looks for old images, and at last an image that needs most of the disk. With
/// `SHOAL_RELEASES=COUNT,MEGABYTES` this measures a larger case; the disk has room for 43 releases.
#[test]
#[ignore = "needs root"]
fn old_releases_leave_a_small_disk_in_time() -> Result<()> {
    let sizes = std::env::var("SHOAL_RELEASES").unwrap_or_else(|_| "50,5".to_owned());
    let (count, megabytes) = sizes.split_once(',').unwrap_or_default();
    let count = count.parse::<u8>()?;
    let bytes = megabytes.parse::<usize>()? * 1_000_000;
    let lab = cluster(1, Driver::Embedded, |_| {})?;
    let options = CString::new(format!("size={}", 43 * bytes))?;
    // Taking the test cluster down unmounts it.
    mount(
        "tmpfs",
        lab.node(1).data_dir(),
        "tmpfs",
        MountFlags::empty(),
        options.as_c_str(),
    )?;
    lab.form()?;
    check(&lab, fill_with_releases(&lab, count, bytes))
}

fn fill_with_releases(lab: &Lab, count: u8, bytes: usize) -> Result<()> {
    let mut registry = Registry::of_cluster(lab)?;
    let node = lab.node(1);
    let mut least = u64::MAX;
    let create = [
        "service",
        "create",
        "--name=http",
        "--update-monitor=100ms",
        "--rollback-monitor=100ms",
        "-p",
        &format!("{PUBLISHED}:80"),
    ];
    for release in 1..=count {
        let image = registry.image(&release.to_string());
        registry.push_release(
            &release.to_string(),
            release,
            if release == count { 10 * bytes } else { bytes },
        )?;
        let words: &[&str] = if release == 1 {
            &create
        } else {
            &["service", "update", "http", "--image"]
        };
        let words = [
            &words[..2],
            &["--with-registry-auth"],
            &words[2..],
            &[&image],
        ]
        .concat();
        registry.shoal(node, MARKER, &words)?.success()?;
        runs(lab, release)?;
        let space = statvfs(node.data_dir())?;
        least = least.min(space.f_bavail * space.f_frsize);
        if release > 1 {
            registry.stop()?;
            for other in [release - 1, release] {
                node.shoal().ok(&["service", "rollback", "http"])?;
                runs(lab, other)?;
            }
            registry.forget()?;
            registry.restore()?;
        }
    }
    println!(
        "{count} releases; at least {} MB were free after each",
        least / 1_000_000
    );
    Ok(())
}

/// Waits until the service runs this release and no other.
fn runs(lab: &Lab, release: u8) -> Result<()> {
    wait_healthy(lab, 1, &[])?;
    wait_until("the release runs", WAIT, || {
        let running = versions(lab)?;
        if running.values().eq([&release.to_string()]) {
            Ok(true)
        } else {
            bail!("{running:?} and not {release}")
        }
    })
    .map(drop)
}

/// Fails unless the node has the images of two releases besides the loaded one, and no more layers than that on its
/// disk.
fn has_two_releases(node: Node<'_>) -> Result<bool> {
    let images = node.shoal().json(&["image", "ls"])?.len();
    let layers = fs::read_dir(node.data_dir().join("layers"))?;
    let own = layers
        .filter(|entry| {
            entry
                .as_ref()
                .is_ok_and(|entry| entry.path().join("release").exists())
        })
        .count();
    if (images, own) == (3, 2) {
        Ok(true)
    } else {
        bail!("{images} images, {own} layers of releases")
    }
}

/// Logs in at a registry with a password, pulls an image, removes it and logs out. No password is given in any other
/// way.
#[test]
#[ignore = "needs root"]
fn an_operator_logs_in_pulls_and_prunes() -> Result<()> {
    let cluster = cluster(1, Driver::Embedded, |_| {})?;
    cluster.form()?;
    check(&cluster, by_hand(&cluster))
}

fn by_hand(lab: &Lab) -> Result<()> {
    let registry = Registry::of_cluster(lab)?;
    registry.push("1", 1)?;
    let address = registry.address.to_string();
    let image = registry.image("1");
    let home = tempfile::tempdir()?;
    let run = |args: &[&str], input: &str| {
        let mut command = lab.node(1).shoal().command(args);
        command.env("DOCKER_CONFIG", home.path());
        run_with(command, input.to_owned(), COMMAND_WAIT)
    };
    let pull = ["image", "pull", &image];
    let refused = run(&pull, "")?;
    ensure!(
        refused.code == 1 && refused.stderr.contains("no basic auth credentials"),
        "{refused:?}"
    );
    let login = ["login", "--username", USER, "--password-stdin", &address];
    let refused = run(&login, "another password\n")?;
    ensure!(
        refused.code == 1 && refused.stderr.contains("refused the login"),
        "{refused:?}"
    );
    ensure!(
        !home.path().join("config.json").exists(),
        "a login that was refused is stored"
    );
    ensure!(run(&login, &format!("{MARKER}\n"))?.success()? == "Login Succeeded\n");

    for status in ["Downloaded newer image", "Image is up to date"] {
        let pulled = run(&pull, "")?;
        ensure!(
            pulled.code == 0 && pulled.stdout == format!("{image}\n"),
            "{pulled:?}"
        );
        ensure!(
            pulled
                .stderr
                .contains(&format!("Status: {status} for {image}\n")),
            "{pulled:?}"
        );
    }
    let shoal = lab.node(1).shoal();
    ensure!(
        shoal.ok(&["image", "prune", "--force"])? == "Total reclaimed space: 0B\n",
        "it has a tag"
    );
    let pruned = shoal.ok(&["image", "prune", "--force", "--all"])?;
    ensure!(
        pruned.contains(&format!("untagged: {image}\ndeleted: sha256:")),
        "{pruned}"
    );
    ensure!(shoal.json(&["image", "ls"])?.is_empty());

    ensure!(
        run(&["logout", &address], "")?.success()?
            == format!("Removing login credentials for {address}\n")
    );
    ensure!(run(&pull, "")?.code == 1, "the login is still known");
    Ok(())
}
