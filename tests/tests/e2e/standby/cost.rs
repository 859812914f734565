//! What a round costs a service that is idle, and one with a large busy file.

use std::process::Command;

use shoal_tests::lab::repository;

use super::*;

#[test]
#[ignore = "needs root"]
fn an_idle_service_is_not_frozen() -> Result<()> {
    let cluster = three_nodes(Driver::Embedded)?;
    let run = |lab: &Lab| {
        let flags = "--name db --standby 1s --mount source=db,target=/data";
        create(
            lab,
            &load_busybox(lab)?,
            flags,
            "exec 3>/data/open; echo row >&3; sleep 1000",
        )?;
        wait_for_text(lab, "exec db busybox cat /data/open", "row")?;
        wait_for_copies(lab, 1, WAIT)?;

        // No freeze is this short.
        shoal(
            lab,
            "service update -d --label-add shoal.standby.max-pause=1ms db",
        )?;
        for _ in 0..3 {
            ensure!(wait_for_copies(lab, 1, WAIT)?[0].pause_ms == 0);
        }
        Ok(())
    };
    check(&cluster, run(&cluster))
}

#[test]
#[ignore = "needs root and mkfs.xfs"]
fn the_recipe_of_the_manual_puts_volumes_on_xfs() -> Result<()> {
    let cluster = three_nodes(Driver::Embedded)?;
    check(&cluster, follow_recipe(&cluster))
}

fn follow_recipe(lab: &Lab) -> Result<()> {
    start_writer(lab)?;
    let rows = files_of(lab, "db")?.join("rows");
    fs::write(&rows, vec![b'\n'; 128 << 20])?;
    let node = lab.node(2);
    node.stop()?;
    node.crash()?;

    let manual = fs::read_to_string(repository().join("docs/standby.md"))?;
    let mut blocks = manual
        .split("```")
        .filter_map(|block| block.strip_prefix("sh\n"));
    let recipe = blocks
        .find(|block| block.contains("mkfs.xfs"))
        .context("the manual has no recipe")?;
    let fstab = node.dir().join("fstab").display().to_string();
    let recipe = recipe
        .replace("/var/lib/shoal", &node.data_dir().to_string_lossy())
        .replace("/etc/fstab", &fstab)
        .replace("\nmount ", &format!("\nmount --fstab {fstab} "))
        .replace("systemctl ", ": ")
        .replace("50G", "2G");
    ensure!(
        Command::new("sh")
            .args(["-exc", &recipe])
            .status()?
            .success()
    );

    node.start_and_wait(START_WAIT)?;
    ensure!(wait_for_growth(&rows)? > 128 << 20);
    (0..2).try_for_each(|_| wait_for_copies(lab, 2, WAIT).map(drop))?;
    let before = read_bytes(node)?;
    wait_for_copies(lab, 2, WAIT)?;
    let read = read_bytes(node)? - before;
    ensure!(read < 32 << 20, "a round has read {read} bytes");
    Ok(())
}
