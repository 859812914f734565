//! The check for hosts on which no container can start.

use shoal_containers::embedded::EmbeddedDriver;

use super::*;

/// Mounts an overlay, which cannot be the writable layer of another one, where only this thread and its children see
/// it.
fn overlay_in(directory: &Path) -> anyhow::Result<std::path::PathBuf> {
    // SAFETY: only mounts are separated; file descriptor tables stay shared.
    unsafe { rustix::thread::unshare_unsafe(rustix::thread::UnshareFlags::NEWNS) }
        .expect("tests need root");
    mount_change(
        "/",
        MountPropagationFlags::PRIVATE | MountPropagationFlags::REC,
    )?;
    let [lower, upper, work, merged] =
        ["lower", "upper", "work", "merged"].map(|name| directory.join(name));
    for directory in [&lower, &upper, &work, &merged] {
        fs::create_dir(directory)?;
    }
    let options = format!(
        "lowerdir={},upperdir={},workdir={}",
        lower.display(),
        upper.display(),
        work.display()
    );
    let options = std::ffi::CString::new(options)?;
    mount(
        "overlay",
        &merged,
        "overlay",
        MountFlags::empty(),
        options.as_c_str(),
    )?;
    Ok(merged)
}

#[test]
#[ignore = "needs root"]
fn a_data_directory_that_cannot_hold_containers_is_named() {
    let place = tempfile::tempdir().unwrap();
    let data = overlay_in(place.path()).unwrap();
    isolated(async {
        let (node, driver): (Node, EmbeddedDriver) = Node::new_in(&data).await?;
        let reason = driver
            .host_problem()
            .context("nothing keeps containers from starting")?;
        ensure!(
            reason.contains("is on the file system overlay") && reason.contains("ext4"),
            "{reason}"
        );
        ensure!(
            !node.data.path().join("trial").exists(),
            "the trial left its directory"
        );
        match driver.prepare(&node.plan(1, "true")).await {
            Err(DriverError::Refused(text)) => ensure!(text == reason, "{text}"),
            other => anyhow::bail!("{other:?}"),
        }
        Ok(driver.close().await?)
    });
    isolated(async {
        let (node, driver) = Node::new().await?;
        ensure!(
            driver.host_problem().is_none(),
            "{:?}",
            driver.host_problem()
        );
        node.close(driver).await
    });
}
