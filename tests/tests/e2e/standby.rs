//! Standby copies of volumes: their life from the first round to a promotion, and the faults around them.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use rand::RngExt;
use shoal_containers::embedded::cgroup;
use shoal_tests::lab::{Driver, Lab};
use shoal_tests::standby::{copies, read_bytes, wait_for_copies};
use shoal_tests::wait::wait_until;

use crate::{Cluster, START_WAIT, WAIT, check, cluster, load_busybox};

mod cost;
mod databases;
mod failover;
mod volumes;

/// Appends to a file in each of two volumes, so that the first is never shorter, and at most one line longer.
const WRITER: &str = "while :; do echo >>/data/rows; echo >>/log/rows; busybox usleep 20000; done";

fn three_nodes(driver: Driver) -> Result<Cluster> {
    let cluster = cluster(3, driver, |config| config.managers = Some(1))?;
    cluster.node(3).separate_volumes()?;
    cluster.form()?;
    Ok(cluster)
}

/// Runs the client on n1, with arguments that spaces separate.
fn shoal(lab: &Lab, line: &str) -> Result<String> {
    lab.node(1).shoal().ok(&Vec::from_iter(line.split(' ')))
}

/// Waits until a command prints a text, whatever its exit status. Returns that.
fn wait_for_text(lab: &Lab, line: &str, text: &str) -> Result<i32> {
    let mut code = 0;
    wait_until(&format!("'{line}' prints '{text}'"), WAIT, || {
        let output = lab.node(1).shoal().run(&Vec::from_iter(line.split(' ')))?;
        ensure!(
            output.stdout.contains(text) || output.stderr.contains(text),
            "{}{}",
            output.stdout,
            output.stderr
        );
        code = output.code;
        Ok(true)
    })?;
    Ok(code)
}

fn files_of(lab: &Lab, volume: &str) -> Result<PathBuf> {
    Ok(shoal(
        lab,
        &format!("volume inspect -f {{{{.Mountpoint}}}} {volume}"),
    )?
    .trim()
    .into())
}

fn create(lab: &Lab, image: &str, flags: &str, script: &str) -> Result<()> {
    let line = format!("service create -d --stop-signal SIGKILL {flags} {image} sh -c");
    lab.node(1)
        .shoal()
        .ok(&Vec::from_iter(line.split(' ').chain([script])))
        .map(drop)
}

/// Starts [`WRITER`] as the service `db`, on n2 if there is one, and waits for its first copy. Returns the image.
fn start_writer(lab: &Lab) -> Result<String> {
    let image = load_busybox(lab)?;
    let place = if lab.config.nodes > 1 {
        " --label shoal.node=n2 --constraint node.hostname!=n1"
    } else {
        ""
    };
    let flags = format!(
        "--name db --standby 1s --mount source=db,target=/data --mount source=log,target=/log{place}"
    );
    create(lab, &image, &format!("--update-monitor 1s {flags}"), WRITER)?;
    wait_for_copies(lab, 2, WAIT).map(|_| image)
}

/// Waits until a file grows, and returns its length.
fn wait_for_growth(file: &std::path::Path) -> Result<u64> {
    let before = fs::metadata(file).map_or(0, |status| status.len());
    wait_until(&format!("{} grows", file.display()), WAIT, || {
        Ok(fs::metadata(file)?.len() > before + 2)
    })?;
    Ok(fs::metadata(file)?.len())
}

/// Waits until the loss of a node would lead to a promotion.
fn wait_for_takeover(lab: &Lab, primary: usize) -> Result<()> {
    wait_for_text(
        lab,
        &format!("status --format json --if-lost n{primary}"),
        r#""promoted""#,
    )
    .map(drop)
}

fn noise(bytes: usize) -> Vec<u8> {
    let mut noise = vec![0; bytes];
    rand::rng().fill(&mut noise[..]);
    noise
}

fn fail_over_and_back(lab: &Lab) -> Result<()> {
    let image = start_writer(lab)?;
    let ballast = noise(4 << 20);
    fs::write(files_of(lab, "db")?.join("ballast"), &ballast)?;
    read_copy(lab, &image)?;
    ensure!(wait_for_text(lab, "volume promote -y db", "has not been declared down")? == 1);
    println!(
        "{}{}",
        shoal(lab, "volume ls")?,
        lab.node(1).shoal().run(&["status"])?.stdout
    );

    let old = files_of(lab, "db")?.join("rows");
    shoal(
        lab,
        "service update -d --on-node-loss promote --patience 1s db",
    )?;
    wait_for_copies(lab, 2, WAIT)?;
    wait_for_takeover(lab, 2)?;

    lab.cut(&[2])?;
    wait_for_text(
        lab,
        "service ps --format {{.Node}}:{{.CurrentState}} db",
        "n3:Running",
    )?;
    let written = fs::metadata(&old)?.len();
    wait_for_text(
        lab,
        "status",
        "was promoted automatically; it lacks what n2 wrote after",
    )?;

    lab.heal(&[])?;
    // Until then the reader has a copy on n3.
    wait_until("n2 is the standby", WAIT, || {
        let copies = wait_for_copies(lab, 2, WAIT)?;
        Ok(copies
            .iter()
            .all(|copy| copy.node == "n2" && copy.generation > 1))
    })?;
    shoal(lab, "service rm reader")?;
    shoal(lab, "volume prune -af")?;
    ensure!(
        fs::metadata(files_of(lab, "db.aside-1")?.join("rows"))?.len() == written,
        "n2 wrote after the promotion"
    );
    wait_for_text(lab, "status", "db.aside-1")?;

    let written = wait_for_growth(&files_of(lab, "db")?.join("rows"))?;
    let moved = lab.node(1).shoal().run(&["volume", "move", "db", "n2"])?;
    ensure!(
        moved.code == 0 && moved.stderr.contains("kB in") && !moved.stderr.contains("MB"),
        "{moved:?}"
    );
    wait_until("n3 is the standby", WAIT, || {
        Ok(copies(lab)?.iter().all(|copy| copy.node == "n3"))
    })?;
    ensure!(wait_for_growth(&files_of(lab, "db")?.join("rows"))? > written);

    // An empty volume of the same name neither stands in for the data nor replaces their copy.
    shoal(lab, "service scale db=0")?;
    wait_until("the volume is removed", WAIT, || {
        shoal(lab, "volume rm db").map(|_| true)
    })?;
    shoal(lab, "volume create --node n2 db")?;
    shoal(lab, "service scale -d db=1")?;
    wait_for_text(lab, "service ps --no-trunc db", "no longer holds volume db")?;
    ensure!(wait_for_text(lab, "status", "WARNING: node n2 no longer holds")? == 1);
    println!("{}", shoal(lab, "volume promote -y db")?);
    ensure!(fs::read(files_of(lab, "--node n3 db")?.join("ballast"))? == ballast);

    wait_for_copies(lab, 2, WAIT)?;
    shoal(lab, "service update -d --standby 0 --on-node-loss wait db")?;
    // The empty volume on n2 is a problem of the service. The missing copy is none of the cluster.
    ensure!(wait_for_text(lab, "status --nodes", "no copy on a second node: db, log")? == 0);
    ensure!(wait_for_text(lab, "status", "shoal volume rm --node n2 db")? == 3);
    ensure!(
        shoal(lab, "volume ls -q")?.contains("db@standby"),
        "a retired copy is kept for a day"
    );

    // The way back: what n2 wrote while it was cut off becomes the data again.
    let aside = fs::metadata(files_of(lab, "db.aside-1")?.join("rows"))?.ino();
    println!("{}", shoal(lab, "volume promote -y db.aside-1")?);
    let rows = files_of(lab, "--node n2 db")?.join("rows");
    ensure!(fs::metadata(&rows)?.ino() == aside, "db has other files");
    wait_for_growth(&rows)?;
    wait_for_text(
        lab,
        "volume ls --format {{.Name}}:{{.Node}}",
        "log.aside-1:n3",
    )
    .map(drop)
}

/// Leaves a task `reader` running that has the copies mounted.
fn read_copy(lab: &Lab, image: &str) -> Result<()> {
    let mounts = "--mount source=db@standby,target=/data,readonly --mount source=log@standby,target=/log,readonly";
    wait_for_copies(lab, 2, WAIT)?;
    create(
        lab,
        image,
        &format!("--name reader --mode replicated-job {mounts}"),
        "sleep 1000",
    )?;
    let read = "exec reader busybox stat -c %s /data/rows /log/rows";
    wait_until("the reader runs", WAIT, || shoal(lab, read).map(|_| true))?;

    let before = shoal(lab, read)?;
    let sizes: Vec<u64> = before.lines().map(str::parse).collect::<Result<_, _>>()?;
    ensure!(
        sizes[1] > 0 && matches!(sizes[0].checked_sub(sizes[1]), Some(0 | 1)),
        "not of one moment: {sizes:?}"
    );

    ensure!(wait_for_text(lab, "exec reader busybox touch /data/new", "Read-only")? != 0);
    (0..2).try_for_each(|_| wait_for_copies(lab, 2, WAIT).map(drop))?;
    ensure!(
        shoal(lab, read)? == before,
        "the copy changed under its reader"
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn a_job_reads_a_consistent_copy_on_a_single_node() -> Result<()> {
    let cluster = cluster(1, Driver::Embedded, |_| {})?;
    cluster.form()?;
    let run = |lab: &Lab| {
        read_copy(lab, &start_writer(lab)?)?;
        ensure!(wait_for_text(lab, "status", "no copy on a second node: db, log")? == 0);
        shoal(lab, "service rm reader")?;
        wait_for_growth(&files_of(lab, "db@standby")?.join("rows"))?;
        shoal(lab, "volume promote -y --force db")?;
        files_of(lab, "db.aside-1")?;
        wait_for_copies(lab, 2, WAIT).map(drop)
    };
    check(&cluster, run(&cluster))
}

#[test]
#[ignore = "needs root"]
fn frozen_tasks_run_again_without_their_daemon() -> Result<()> {
    let cluster = three_nodes(Driver::Embedded)?;
    check(&cluster, lose_daemon_while_frozen(&cluster))
}

fn lose_daemon_while_frozen(lab: &Lab) -> Result<()> {
    start_writer(lab)?;
    let node = lab.node(2);
    let rows = files_of(lab, "db")?.join("rows");
    let task = node.tasks().into_keys().next().context("no task runs")?;
    let group = format!("shoal/{}/{task}", node.id()?);
    // Reading this much takes long enough to catch the daemon at it.
    fs::write(&rows, vec![b'\n'; 256 << 20])?;
    for is_killed in [false, true] {
        wait_until(
            "the daemon is suspended while the task is frozen",
            WAIT,
            || {
                node.resume()?;
                Ok(cgroup::is_frozen(&group) && node.pause().is_ok() && cgroup::is_frozen(&group))
            },
        )?;
        if is_killed {
            node.kill_daemon()?;
        }
        let took = wait_until("the task is thawed", WAIT, || {
            Ok(!cgroup::is_frozen(&group))
        })?;
        println!("daemon killed: {is_killed}; thawed after {took:?}");
        wait_for_growth(&rows)?;
    }
    node.start_and_wait(START_WAIT)?;
    wait_for_copies(lab, 2, WAIT)?;
    shoal(
        lab,
        "service update -d --label-add shoal.standby.max-pause=5ms db",
    )?;
    wait_for_text(lab, "status", "took more than the pause of 5ms")?;
    ensure!(
        copies(lab)?[0].age_seconds.is_some(),
        "the former copy is gone"
    );
    ensure!(node.tasks().contains_key(&task), "the task was replaced");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn a_full_disk_on_the_standby_harms_no_task_there() -> Result<()> {
    let cluster = cluster(3, Driver::Embedded, |config| config.managers = Some(1))?;
    let volumes = cluster.node(3).data_dir().join("volumes");
    fs::create_dir(&volumes)?;
    // 4 MiB more than the reserve. Taking the cluster down unmounts it.
    rustix::mount::mount(
        "tmpfs",
        &volumes,
        "tmpfs",
        rustix::mount::MountFlags::empty(),
        c"size=260m",
    )?;
    cluster.form()?;
    let run = |lab: &Lab| {
        let image = start_writer(lab)?;
        let flags =
            "--name neighbour --constraint node.hostname==n3 --mount source=own,target=/own";
        create(
            lab,
            &image,
            flags,
            "while echo >>/own/rows; do busybox usleep 20000; done",
        )?;
        wait_for_growth(&volumes.join("own/_data/rows"))?;
        let tasks = Vec::from_iter(lab.node(3).tasks().into_keys());
        let large = files_of(lab, "db")?.join("large");
        fs::write(&large, vec![1; 300 << 20])?;
        wait_for_text(lab, "status", "not enough disk space in")?;
        shoal(
            lab,
            "exec neighbour busybox dd if=/dev/zero of=/own/large bs=1M count=200",
        )?;
        wait_for_growth(&volumes.join("own/_data/rows"))?;
        ensure!(
            lab.node(3).tasks().into_keys().eq(tasks),
            "the neighbour was replaced"
        );
        ensure!(
            copies(lab)?[0].age_seconds.is_some(),
            "the former copy is gone"
        );
        [large, volumes.join("own/_data/large")]
            .iter()
            .try_for_each(fs::remove_file)?;
        wait_for_copies(lab, 2, WAIT).map(drop)
    };
    check(&cluster, run(&cluster))
}

mod story {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn a_copy_takes_over_and_the_old_volume_is_kept() -> Result<()> {
        let cluster = three_nodes(Driver::Embedded)?;
        check(&cluster, fail_over_and_back(&cluster))
    }
}

mod docker {
    use super::*;

    #[test]
    #[ignore = "needs root and Docker Engine"]
    fn a_copy_takes_over_with_engines() -> Result<()> {
        let cluster = three_nodes(Driver::Docker)?;
        check(&cluster, fail_over_and_back(&cluster))
    }
}
