//! Volumes and mounts.

use super::*;

fn volume(source: &str, target: &str) -> Mount {
    Mount {
        kind: MountKind::Volume,
        source: source.to_owned(),
        target: target.to_owned(),
        ..Mount::default()
    }
}

#[test]
#[ignore = "needs root"]
fn volumes_are_kept_and_filled_once() {
    isolated(async {
        let (node, driver) = Node::new().await?;
        let labels = BTreeMap::from([("a".to_owned(), "b".to_owned())]);
        let mut named = volume("kept", "/etc");
        named.volume_options = Some(VolumeOptions {
            labels: labels.clone(),
            ..VolumeOptions::default()
        });
        let mut plan = node.plan(
            1,
            "echo mine > /etc/group; echo other > /private/file; mknod /private/null c 1 3",
        );
        plan.spec.mounts = vec![named.clone(), volume("", "/private")];
        output(&driver, &plan).await?;
        let private = node.container(&plan).join("volumes/1/_data/file");
        ensure!(fs::read_to_string(&private)? == "other\n");
        driver.remove(plan.task).await?;
        ensure!(
            !private.exists(),
            "a volume without a name outlives its container"
        );

        let place = node.data.path().join("volumes/kept");
        let record: VolumeRecord = serde_json::from_slice(&fs::read(place.join("volume.json"))?)?;
        ensure!(record.labels == labels, "{record:?}");
        // A crash in the middle of the first copy would leave this, with one file that a container wrote meanwhile.
        fs::remove_file(place.join("_data/passwd"))?;
        fs::write(place.join("filling"), "")?;
        fs::write(place.join("partial"), "half")?;
        let mut plan = node.plan(2, "cat /etc/group; id -un nobody; cat /etc/partial");
        plan.spec.mounts = vec![named.clone()];
        let lines = output(&driver, &plan).await?;
        ensure!(
            lines[..2] == ["mine", "nobody"],
            "the copy continues and overwrites nothing: {lines:?}"
        );
        ensure!(!place.join("filling").exists() && !place.join("partial").exists());
        driver.remove(plan.task).await?;
        node.close(driver).await
    });
}

#[test]
#[ignore = "needs root"]
fn mounts_that_a_node_cannot_have_are_refused() {
    isolated(async {
        let (node, driver) = Node::new().await?;
        let bind = |source: &str, propagation| Mount {
            kind: MountKind::Bind,
            source: source.to_owned(),
            target: "/mnt".to_owned(),
            bind_options: Some(BindOptions {
                propagation,
                ..BindOptions::default()
            }),
            ..Mount::default()
        };
        for (mount, want) in [
            (bind("/tmp", Propagation::Rshared), "shared propagation"),
            (
                Mount {
                    target: "/dev".to_owned(),
                    ..bind("/tmp", Propagation::Unset)
                },
                "a bind mount at /dev",
            ),
        ] {
            let mut plan = node.plan(1, "exit 0");
            plan.spec.mounts = vec![mount];
            match driver.prepare(&plan).await {
                Err(DriverError::Refused(said)) if said.contains(want) => {}
                other => anyhow::bail!("{other:?} is not {want}"),
            }
        }
        let host = tempfile::tempdir()?;
        ensure!(
            Command::new("mknod")
                .arg(host.path().join("null"))
                .args(["c", "1", "3"])
                .status()?
                .success()
        );
        for (number, propagation, want) in [
            (2, Propagation::Unset, false),
            (3, Propagation::Rslave, true),
        ] {
            let mut plan = node.plan(
                number,
                "cat /mnt/null || echo closed; grep ' /mnt ' /proc/self/mountinfo",
            );
            plan.spec.mounts = vec![bind(&host.path().to_string_lossy(), propagation)];
            let lines = output(&driver, &plan).await?;
            ensure!(
                lines.iter().any(|line| line == "closed"),
                "a device in a mount can be opened: {lines:?}"
            );
            let follows = lines.iter().any(|line| line.contains(" master:"));
            let table = fs::read_to_string("/proc/self/mountinfo")?;
            // If the host shares none of its mounts, there is nothing to follow.
            let can = table.lines().all(|line| line.contains(" shared:"));
            ensure!(!follows || want, "{propagation:?}: {lines:?}");
            ensure!(follows || !want || !can, "{propagation:?}: {lines:?}");
            driver.remove(plan.task).await?;
        }
        node.close(driver).await
    });
}

#[test]
#[ignore = "needs root"]
fn a_missing_bind_source_is_created_on_request() {
    isolated(async {
        let (node, driver) = Node::new().await?;
        let source = node.data.path().join("new/place");
        let mut plan = node.plan(1, "echo here > /mnt/file");
        plan.spec.mounts = vec![Mount {
            kind: MountKind::Bind,
            source: source.display().to_string(),
            target: "/mnt".to_owned(),
            bind_options: Some(BindOptions {
                create_mountpoint: true,
                ..BindOptions::default()
            }),
            ..Mount::default()
        }];
        output(&driver, &plan).await?;
        ensure!(fs::read_to_string(source.join("file"))? == "here\n");
        driver.remove(plan.task).await?;
        node.close(driver).await
    });
}
