//! The images and files of old revisions make room for deployments, copies and restores.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read};

use anyhow::{Result, ensure};
use serde_json::json;
use shoal_tests::lab::{Driver, IMAGE, Lab};
use shoal_tests::standby::wait_for_copies;
use shoal_tests::wait::wait_until;

use super::engine::docker;
use super::registry::Registry;
use crate::intrusion_checks::MARKER;
use crate::services::deploy::laptop::Laptop;
use crate::{WAIT, check, cluster};

const PICTURES: usize = 16;
const PICTURE_BYTES: u64 = 500_000;

/// A stack with an image from a registry, and 8 MB of files.
struct Shop {
    laptop: Laptop,
    registry: Registry,
}

impl Shop {
    fn new(lab: &Lab, daemon_flags: &[&str]) -> Result<Self> {
        lab.form()?;
        lab.load_image()?;
        let registry = Registry::of_cluster_with(lab, daemon_flags)?;
        let mut laptop = Laptop::new(lab, IMAGE)?;
        laptop.docker_config = Some(registry.log_in(MARKER)?);
        Ok(Self { laptop, registry })
    }

    fn change_pictures(&self, count: usize) -> Result<()> {
        for number in 0..count {
            let mut file = File::create(self.laptop.path(&format!("html/{number}.jpg")))?;
            io::copy(
                &mut File::open("/dev/urandom")?.take(PICTURE_BYTES),
                &mut file,
            )?;
        }
        Ok(())
    }

    /// Deploys a new image and a new page, and returns the output.
    fn release(&self, release: u8, image_bytes: usize) -> Result<String> {
        let tag = release.to_string();
        self.registry.forget()?;
        self.registry.push_release(&tag, release, image_bytes)?;
        self.laptop
            .write("html/index.html", &"news".repeat(release.into()))?;

        let quickly = json!({"monitor": "100ms", "parallelism": 0});
        let web = json!({
            "image": self.registry.image(&tag),
            "volumes": ["./html:/www:ro"],
            "deploy": {"mode": "global", "update_config": quickly, "rollback_config": quickly},
        });
        self.laptop.write(
            "compose.yml",
            &json!({"services": {"web": web}}).to_string(),
        )?;
        self.laptop.deploy(&["--with-registry-auth"])
    }

    /// Checks that a rollback needs nothing but the nodes: the registry has only the newest image.
    fn roll_back(&self, flags: &[&str]) -> Result<()> {
        let output = self.laptop.stack(&[&["rollback", "-q"], flags].concat())?;
        ensure!(
            output.code == 0 && !output.stderr.contains("WARNING"),
            "{output:?}"
        );
        Ok(())
    }
}

/// `SHOAL_ROUNDS` sets another number of deployments.
#[test]
#[ignore = "needs root"]
fn many_deployments_on_small_disks_need_no_cleanup() -> Result<()> {
    let rounds = std::env::var("SHOAL_ROUNDS").map_or(Ok(20), |rounds| rounds.parse())?;
    let lab = cluster(2, Driver::Embedded, |_| {})?;
    lab.nodes().try_for_each(|node| node.mount_disk("900M"))?;
    check(&lab, deploy_often(&lab, rounds))
}

fn deploy_often(lab: &Lab, rounds: u8) -> Result<()> {
    const IMAGE_BYTES: usize = 30 << 20;
    let shop = Shop::new(lab, &[])?;
    shop.release(1, IMAGE_BYTES)?;

    for release in 2..rounds {
        // Nine full sets exceed the cluster's space for secrets.
        shop.change_pictures(if release <= 10 { PICTURES } else { 1 })?;
        shop.release(release, IMAGE_BYTES)?;
        shop.roll_back(if release % 10 == 5 {
            &[]
        } else {
            &["--dry-run"]
        })?;
    }

    let edited = shop.release(rounds, IMAGE_BYTES)?;
    ensure!(
        edited.matches("Creating secret").count() <= 2,
        "unchanged pictures were sent: {edited}"
    );
    let copied = shop.laptop.path("copied.jpg");
    let shoal = lab.node(1).shoal();
    let tasks = shoal.ok(&[
        "service",
        "ps",
        "-q",
        "--filter=desired-state=running",
        "app_web",
    ])?;
    for task in tasks.lines() {
        shoal.ok(&[
            "cp",
            &format!("{task}:/www/7.jpg"),
            &copied.to_string_lossy(),
        ])?;
        ensure!(fs::read(&copied)? == fs::read(shop.laptop.path("html/7.jpg"))?);
    }

    // Less than the reserve of copies is free by now.
    shoal.ok(&[
        "service",
        "create",
        "-d",
        "--name=db",
        "--mount=source=db,target=/data",
        "--standby=5s",
        IMAGE,
    ])?;
    wait_for_copies(lab, 1, WAIT)?;
    shop.roll_back(&[])
}

#[test]
#[ignore = "needs root and Docker Engine"]
fn an_engine_loses_only_the_images_that_shoal_has_pulled() -> Result<()> {
    let lab = cluster(1, Driver::Docker, |_| {})?;
    check(&lab, deploy_on_engine(&lab))
}

fn deploy_on_engine(lab: &Lab) -> Result<()> {
    let shop = Shop::new(lab, &["--image-min-free=99", "--image-retention=4s"])?;
    let node = lab.node(1);
    node.shoal()
        .ok(&["swarm", "update", "--task-history-limit=1"])?;
    let images = || {
        Ok::<_, anyhow::Error>(BTreeSet::from_iter(
            docker(node, &["images", "-aq"])?.lines().map(str::to_owned),
        ))
    };

    let mut kept = images()?;
    for release in 1..=6 {
        let before = images()?;
        shop.release(release, 1 << 20)?;

        for new in &images()? - &before {
            if release == 1 {
                docker(node, &["tag", &new, "mine:1"])?;
            }
            if [1, 5, 6].contains(&release) {
                kept.insert(new);
            }
        }
    }

    ensure!(kept.len() == 4, "{kept:?}");
    wait_until("the images in between are gone", WAIT, || {
        Ok(images()? == kept)
    })?;
    let old = shop.laptop.stack(&["rollback", "--dry-run", "--to=2"])?;
    ensure!(
        old.stderr.contains("neither a node nor the registry"),
        "{old:?}"
    );
    shop.roll_back(&[])
}
