//! Moves volumes together with the task that writes to them, while one of both nodes is killed.

use std::fs::{self, File};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use rand::RngExt;
use shoal_containers::conformance::TestImage;
use shoal_tests::always;
use shoal_tests::lab::{Driver, Lab};
use shoal_tests::shoal::text;
use shoal_tests::wait::wait_until;

use crate::{CREATE, START_WAIT, WAIT, ballast, check, cluster, seeded};

/// Shell script that appends consecutive numbers to a file. After a restart it continues from the last number. It notes
/// each one in another volume first, and ends if that was lost.
const WRITER: &str = "n=$(grep -c . /data/rows); [ ! \"$n\" ] || [ -e /log/last ] || exit 1
    while :; do n=$((n+1)); echo $n > /log/last; echo $n >> /data/rows; sleep 0.02; done";

/// Moves a volume to another node and back, then tests backup and restore.
fn move_and_back_up(lab: &Lab) -> Result<()> {
    let shoal = lab.node(1).shoal();
    let image = TestImage::build()?;
    let archive = lab.node(1).dir().join("busybox.tar");
    fs::write(&archive, &image.archive)?;
    shoal.ok(&[
        "image",
        "load",
        "--all",
        "-i",
        archive.to_str().context("a path that is not UTF-8")?,
    ])?;

    let settings = [
        "--name",
        "db",
        "--stop-signal",
        "SIGKILL",
        "--constraint",
        "node.hostname!=n1",
    ];
    let mount = [
        "--mount",
        "type=volume,source=rows,target=/data",
        "--mount",
        "type=volume,source=log,target=/log",
    ];
    shoal.ok(&[
        &CREATE[..],
        &settings,
        &mount,
        &[&image.reference, "sh", "-c", WRITER],
    ]
    .concat())?;
    let first = holder(lab)?;
    let count = rows(lab, first)?;
    fs::write(volume(lab, first)?.join("ballast"), ballast()?)?;

    let to = format!("n{}", 5 - first);
    shoal.ok(&["volume", "create", "--node", &to, "log"])?;
    let refused = shoal.run(&["volume", "move", "rows", &to])?;
    let told = [
        format!("nothing was moved: there is a volume log on n{first} ("),
        format!(" and on {to} (0B, never written)"),
    ];
    ensure!(
        refused.code == 1 && told.iter().all(|part| refused.stderr.contains(part)),
        "{refused:?}"
    );
    shoal.ok(&["volume", "rm", "--node", &to, "log"])?;

    shoal.ok(&["volume", "move", "rows", &format!("n{}", 5 - first)])?;
    ensure!(holder(lab)? == 5 - first && rows(lab, 5 - first)? >= count);
    shoal.ok(&["service", "move", "db", &format!("n{first}")])?;
    ensure!(holder(lab)? == first && rows(lab, first)? >= count);

    let refused = shoal.run(&["volume", "move", "rows", "n1"])?;
    ensure!(
        refused
            .stderr
            .contains("cannot accept the tasks of service db"),
        "{refused:?}"
    );
    check_port_conflict_blocks_move(lab, &to)?;
    back_up_and_restore(lab, first)
}

/// Another service has the port of the machine that the task needs.
fn check_port_conflict_blocks_move(lab: &Lab, to: &str) -> Result<()> {
    let shoal = lab.node(1).shoal();
    let port = "--publish=mode=host,published=9090,target=80";
    let image = shoal.ok(&[
        "service",
        "inspect",
        "-f",
        "{{.Spec.TaskTemplate.ContainerSpec.Image}}",
        "db",
    ])?;
    let create = |name: &str, place: &str| {
        shoal.ok(&[
            &CREATE[..],
            &[
                "--name",
                name,
                "--constraint",
                place,
                port,
                image.trim(),
                "sleep",
                "1000",
            ],
        ]
        .concat())
    };
    create("there", &format!("node.hostname=={to}"))?;
    create("elsewhere", "node.platform.os==linux")?;

    let refused = shoal.run(&["service", "move", "elsewhere", to])?;
    ensure!(
        refused.code == 1 && refused.stderr.contains("host-mode port already in use"),
        "{refused:?}"
    );
    shoal.ok(&["service", "rm", "there", "elsewhere"]).map(drop)
}

/// Backs the volume up while its task runs, and restores it under another name.
fn back_up_and_restore(lab: &Lab, node: usize) -> Result<()> {
    let shoal = lab.node(1).shoal();
    let archive = lab.node(1).dir().join("rows.tar");
    let from = volume(lab, node)?;
    let back_up = |flags: &[&str]| -> Result<()> {
        let backup = [&["volume", "backup"], flags, &["rows"]].concat();
        let output = shoal
            .command(&backup)
            .stdout(File::create(&archive)?)
            .output()?;
        ensure!(output.status.success(), "{output:?}");
        Ok(())
    };

    let count = rows(lab, node)?;
    back_up(&[])?;
    ensure!(
        holder(lab)? == node,
        "the task did not begin again where its volume is"
    );

    let copy = ["volume", "restore", "--node", "n1", "copy"];
    let restored = shoal.command(&copy).stdin(File::open(&archive)?).output()?;
    ensure!(restored.status.success(), "{restored:?}");
    let shown = shoal.json(&["volume", "inspect", "copy"])?;
    ensure!(text(&shown[0], "Node") == "n1");
    let files = Path::new(text(&shown[0], "Mountpoint"));
    ensure!(
        whole_rows(&files.join("rows"))? >= count,
        "the archive lacks rows"
    );
    ensure!(
        fs::read(from.join("ballast"))? == fs::read(files.join("ballast"))?,
        "a file is another"
    );

    let again = shoal.command(&copy).stdin(File::open(&archive)?).output()?;
    ensure!(!again.status.success(), "a volume was replaced");

    let volumes = from.ancestors().nth(2).context("no directory of volumes")?;
    wait_until("the copy for the backup is removed", WAIT, || {
        let names = fs::read_dir(volumes)?
            .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
        Ok(!names
            .collect::<Result<Vec<_>>>()?
            .iter()
            .any(|name| name.starts_with("backup-")))
    })?;

    shoal.ok(&["service", "scale", "db=0"])?;
    back_up(&["--live"])?;
    let whole = fs::metadata(from.join("rows"))?.len() + fs::metadata(from.join("ballast"))?.len();
    ensure!(
        fs::metadata(&archive)?.len() > whole,
        "the archive lacks files"
    );

    shoal.ok(&["volume", "create", "--node", "n1", "other"])?;
    shoal.ok(&["volume", "rm", "--node", "n1", "other"])?;
    shoal.ok(&["service", "scale", "db=1"])?;
    ensure!(
        holder(lab)? == node,
        "it does not begin where its volume is"
    );

    let unasked = shoal.run(&["volume", "prune", "--all"])?;
    ensure!(
        unasked.code == 1 && unasked.stderr.contains("--force"),
        "{unasked:?}"
    );
    shoal.ok(&["volume", "prune", "--force"])?;
    let pruned = shoal.ok(&["volume", "prune", "--all", "--force"])?;
    ensure!(
        pruned.starts_with("Deleted Volumes:\ncopy on n1\n\n"),
        "{pruned}"
    );
    ensure!(holder(lab)? == node, "a volume in use was removed");
    Ok(())
}

/// Kills one of both nodes at a random moment of each move.
fn crash_during_moves(lab: &Lab) -> Result<()> {
    let rounds: u32 = std::env::var("SHOAL_ROUNDS").map_or(Ok(2), |rounds| rounds.parse())?;
    let mut random = seeded()?;
    let to = format!("n{}", 5 - holder(lab)?);
    let undisturbed = lab.node(1).shoal().run(&["volume", "move", "rows", &to])?;
    ensure!(undisturbed.code == 0, "{undisturbed:?}");
    println!("undisturbed: {}", undisturbed.stderr.trim());

    for round in 0..rounds {
        let from = holder(lab)?;
        let count = rows(lab, from)?;
        let victim = random.random_range(2..=3);
        let after = undisturbed.took.mul_f64(random.random());

        let moved = std::thread::scope(|scope| {
            let to = format!("n{}", 5 - from);
            let moving =
                scope.spawn(move || lab.node(1).shoal().run(&["volume", "move", "rows", &to]));
            std::thread::sleep(after); // a moment that the seed chose, not a wait
            lab.node(victim).crash()?;
            lab.node(victim).start_and_wait(START_WAIT)?;
            moving
                .join()
                .map_err(|_| anyhow::anyhow!("the client panicked"))?
        })?;

        let now = holder(lab)?;
        println!(
            "round {round}: n{victim} died after {after:.1?} of a move from n{from}; it is on n{now}: {}",
            moved.stderr.trim()
        );
        ensure!(rows(lab, now)? >= count, "rows are lost");
        ensure!(
            fs::read(volume(lab, now)?.join("ballast"))? == ballast()?,
            "a file is damaged"
        );

        let listed = lab
            .node(1)
            .shoal()
            .json(&["volume", "ls", "--filter", "name=log", "--format", "json"])?;
        let nodes: Vec<&str> = listed.iter().map(|volume| text(volume, "Node")).collect();
        ensure!(
            nodes == [format!("n{now}")],
            "its other volume is on {nodes:?}"
        );
    }
    Ok(())
}

/// Waits until exactly one node has the volume and the task runs there and writes. Returns that node.
fn holder(lab: &Lab) -> Result<usize> {
    let mut found = 0;
    wait_until(
        "the task runs where its volume is, on one node",
        WAIT,
        || {
            let listed = lab
                .node(1)
                .shoal()
                .json(&["volume", "ls", "--format", "json"])?;
            let holders: Vec<_> = listed
                .iter()
                .filter(|volume| volume["Name"] == "rows")
                .collect();
            let [holder] = holders[..] else {
                bail!("not one node has the volume: {holders:?}")
            };
            found = text(holder, "Node").trim_start_matches('n').parse()?;
            if text(holder, "Users") != "db.1" || lab.node(found).tasks().len() != 1 {
                return Ok(false);
            }

            let before = rows(lab, found)?;
            std::thread::sleep(Duration::from_millis(100));
            Ok(rows(lab, found)? > before)
        },
    )?;
    Ok(found)
}

fn volume(lab: &Lab, node: usize) -> Result<std::path::PathBuf> {
    let shown = lab.node(node).shoal().json(&[
        "volume",
        "inspect",
        "--node",
        &format!("n{node}"),
        "rows",
    ])?;
    Ok(text(&shown[0], "Mountpoint").into())
}

fn rows(lab: &Lab, node: usize) -> Result<usize> {
    whole_rows(&volume(lab, node)?.join("rows"))
}

/// Returns the count of numbers in a file that the task wrote. Fails if one is missing or repeated.
fn whole_rows(file: &Path) -> Result<usize> {
    let all = fs::read_to_string(file)?;
    let whole = all.rsplit_once('\n').map_or("", |(whole, _)| whole);
    for (number, line) in (1..).zip(whole.lines()) {
        always!(line.parse() == Ok(number), "row {number} is {line:?}");
    }
    Ok(whole.lines().count())
}

mod central {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn a_volume_is_whole_on_one_node_whichever_dies() -> Result<()> {
        let cluster = cluster(3, Driver::Embedded, |config| config.managers = Some(1))?;
        cluster.node(2).separate_volumes()?;
        cluster.form()?;
        check(
            &cluster,
            move_and_back_up(&cluster).and_then(|()| crash_during_moves(&cluster)),
        )
    }
}

mod twin {
    use super::*;

    #[test]
    #[ignore = "needs root and Docker Engine"]
    fn volumes_move_with_engines() -> Result<()> {
        let cluster = cluster(3, Driver::Docker, |config| config.managers = Some(1))?;
        cluster.form()?;
        check(&cluster, move_and_back_up(&cluster))
    }
}
