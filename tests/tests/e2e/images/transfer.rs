//! Images that leave a node: to an archive, to a registry, and layer by layer to other nodes.

use std::fs;
use std::time::Instant;

use anyhow::{Result, ensure};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use shoal_containers::conformance::TestImage;
use shoal_tests::lab::{Driver, IMAGE, Lab};
use shoal_tests::wait::wait_until;

use crate::images::registry::Registry;
use crate::intrusion_checks::MARKER;
use crate::{CREATE, WAIT, check, cluster};

/// With `SHOAL_SHARING=NODES,MEGABYTES` this measures a larger case.
#[test]
#[ignore = "needs root"]
fn an_image_is_saved_and_pushed_and_the_cluster_pulls_it_once() -> Result<()> {
    let sizes = std::env::var("SHOAL_SHARING").unwrap_or_else(|_| "5,4".to_owned());
    let (nodes, megabytes) = sizes.split_once(',').unwrap_or_default();
    let lab = cluster(nodes.parse()?, Driver::Embedded, |config| {
        config.managers = Some(1)
    })?;
    lab.form()?;
    check(&lab, share(&lab, megabytes.parse::<usize>()? * 1_000_000))
}

fn share(lab: &Lab, bytes: usize) -> Result<()> {
    let registry = Registry::of_cluster(lab)?;
    let one = lab.node(1);
    let two = lab.node(2);
    let image = registry.image("1");
    let archive = one.dir().join("image.tar").to_string_lossy().into_owned();
    fs::write(
        &archive,
        TestImage::from_layer(IMAGE, &layer(bytes)?)?.archive,
    )?;
    two.shoal().ok(&["image", "load", "-i", &archive])?;
    two.shoal().ok(&["tag", IMAGE, &image])?;
    let id = |node: usize| {
        lab.node(node)
            .shoal()
            .ok(&["image", "ls", "-q", "--no-trunc"])
    };
    let made = id(2)?.lines().next().unwrap_or_default().to_owned();

    two.shoal().ok(&["save", "-o", &archive, &image])?;
    ensure!(
        one.shoal()
            .ok(&["image", "load", "-i", &archive])?
            .contains(&image)
            && id(1)?.trim() == made
    );
    let refused = registry.shoal(one, "another password", &["push", &image])?;
    ensure!(
        refused.code == 1 && refused.stderr.contains("push access denied"),
        "{refused:?}"
    );
    for want in ["Pushed", "Layer already exists"] {
        let pushed = registry.shoal(one, MARKER, &["push", &image])?;
        ensure!(
            pushed.code == 0 && pushed.stderr.contains(want),
            "{pushed:?}"
        );
    }
    let pushes = [
        "events",
        "--since=0",
        "--until=0s",
        "--filter=event=push",
        "--format={{.Actor.ID}}",
    ];
    wait_until("both pushes are events", WAIT, || {
        Ok(one.shoal().ok(&pushes)?.lines().eq([&image, &image]))
    })?;
    for node in [one, two] {
        node.shoal().ok(&["system", "prune", "--all", "--force"])?;
        ensure!(id(node.index)?.is_empty(), "the image is still there");
    }

    let last = format!("node.hostname!=n{}", lab.nodes().count());
    let began = Instant::now();
    let flags = [
        "--with-registry-auth",
        "--name=box",
        "--mode=global",
        "--constraint",
        &last,
        &image,
        "sleep",
        "1000",
    ];
    registry
        .shoal(one, MARKER, &[&CREATE[..], &flags].concat())?
        .success()?;
    println!(
        "{:.1?} and {} bytes from the registry",
        began.elapsed(),
        registry.sent_bytes()?
    );
    // The last node comes when the others have unpacked the image, and no longer have the registry's blob.
    let pinned = one.shoal().ok(&[
        "service",
        "inspect",
        "-f",
        "{{.Spec.TaskTemplate.ContainerSpec.Image}}",
        "box",
    ])?;
    registry
        .shoal(
            lab.node(lab.nodes().count()),
            MARKER,
            &["pull", pinned.trim()],
        )?
        .success()?;
    for node in lab.nodes() {
        ensure!(
            id(node.index)?.trim() == made,
            "node {} has another image",
            node.index
        );
    }
    let sent = registry.sent_bytes()? as usize;
    ensure!(
        (bytes..2 * bytes).contains(&sent),
        "the registry sent {sent} bytes for an image of {bytes}"
    );
    Ok(())
}

/// Returns a layer with busybox, and a file of so many bytes that no compression makes smaller.
pub(crate) fn layer(bytes: usize) -> Result<Vec<u8>> {
    let mut noise = vec![0; bytes];
    StdRng::seed_from_u64(1).fill_bytes(&mut noise);
    let mut layer = tar::Builder::new(Vec::new());
    for (path, content) in [("bin/sleep", fs::read("/bin/busybox")?), ("noise", noise)] {
        let mut header = tar::Header::new_ustar();
        header.set_size(content.len() as u64);
        header.set_mode(0o755);
        layer.append_data(&mut header, path, &*content)?;
    }
    Ok(layer.into_inner()?)
}
