//! Planned replacements whose next task cannot start: the running one continues, and the user is told why.

use std::fs;

use anyhow::{Context, Result, ensure};
use shoal_tests::lab::{Driver, IMAGE, Lab};
use shoal_tests::wait::wait_until;

use crate::{CREATE, WAIT, check, cluster};

/// A planned operation, what keeps the next task from starting, the command, its exit status, and what the user reads.
type Case = (
    &'static str,
    &'static str,
    &'static [&'static str],
    i32,
    &'static str,
);

/// `HOME` is the node that runs the task, `AWAY` another one, which lacks the image.
const CASES: [Case; 9] = [
    (
        "update",
        "a typo in the tag",
        &[
            "service",
            "update",
            "-q",
            "--image",
            "shoal/whoami:typo",
            "web",
        ],
        1,
        "No such image",
    ),
    (
        "update",
        "a missing mount",
        &[
            "service",
            "update",
            "-q",
            "--mount-add",
            "type=bind,source=/no/such,target=/x",
            "web",
        ],
        1,
        "bind source path does not exist: /no/such",
    ),
    (
        "update",
        "a setting that no container can have",
        &["service", "update", "-q", "--stop-signal", "SIGNONE", "web"],
        1,
        "invalid signal: SIGNONE",
    ),
    (
        "changed constraint",
        "the image is missing there",
        &[
            "service",
            "update",
            "-q",
            "--constraint-add",
            "node.hostname==AWAY",
            "web",
        ],
        1,
        "No such image",
    ),
    (
        "service move",
        "the image is missing there",
        &["service", "move", "-q", "web", "AWAY"],
        1,
        "No such image",
    ),
    (
        "volume move",
        "the image is missing there",
        &["volume", "move", "-q", "files", "AWAY"],
        1,
        "No such image",
    ),
    (
        "rollback",
        "a directory is gone",
        &["service", "rollback", "-q", "web"],
        1,
        "bind source path does not exist",
    ),
    (
        "drain",
        "the image is missing elsewhere",
        &["node", "update", "--availability", "drain", "HOME"],
        0,
        "web.1 keeps running: its node is drained, but its successor cannot start: No such image",
    ),
    (
        "changed constraint",
        "no node has room",
        &["service", "update", "-d", "--reserve-memory", "900g", "web"],
        0,
        "insufficient resources",
    ),
];

#[test]
#[ignore = "needs root"]
fn a_task_continues_when_its_successor_cannot_start() -> Result<()> {
    // Otherwise a node would get the missing image from the other one.
    let cluster = cluster(2, Driver::Embedded, |config| {
        config.flags.push("--image-sharing=false".to_owned())
    })?;
    cluster.form()?;
    cluster.load_image()?;
    check(&cluster, go_on(&cluster))
}

fn go_on(lab: &Lab) -> Result<()> {
    let shoal = lab.node(1).shoal();
    for (operation, obstacle, command, code, words) in CASES {
        let what = format!("{operation}: {obstacle}");
        let mount: &[&str] = match operation {
            "volume move" => &["--mount", "type=volume,source=files,target=/files"],
            _ => &[],
        };
        shoal.ok(&[
            &CREATE[..],
            &["-q", "--name", "web", "--no-resolve-image"],
            mount,
            &[IMAGE],
        ]
        .concat())?;
        if operation == "rollback" {
            let directory = lab.config.dir.join("former");
            fs::create_dir(&directory)?;
            let mount = format!("type=bind,source={},target=/former", directory.display());
            shoal.ok(&["service", "update", "-q", "--mount-add", &mount, "web"])?;
            shoal.ok(&["service", "update", "-q", "--mount-rm", "/former", "web"])?;
            fs::remove_dir(directory)?;
        }
        let home = lab
            .nodes()
            .find(|node| !node.tasks().is_empty())
            .context("no node runs the task")?;
        let away = lab.node(3 - home.index);
        away.shoal().ok(&["image", "rm", IMAGE])?;
        let before = home.tasks();

        let here = format!("n{}", home.index);
        let there = format!("n{}", away.index);
        let command: Vec<String> = command
            .iter()
            .map(|word| word.replace("HOME", &here).replace("AWAY", &there))
            .collect();
        let command: Vec<&str> = command.iter().map(String::as_str).collect();
        let output = shoal
            .run_within(&command, WAIT)
            .with_context(|| what.clone())?;
        ensure!(
            home.tasks() == before,
            "{what}: the task was replaced: {:?}; {output:?}",
            home.tasks()
        );
        ensure!(output.code == code, "{what}: {output:?}");
        let told = || -> Result<String> {
            let status = shoal.ok(&[
                "service",
                "inspect",
                "--format",
                "{{json .UpdateStatus}}",
                "web",
            ])?;
            Ok(format!("{}{status}", output.stderr))
        };
        wait_until(&format!("{what}: the user is told"), WAIT, || {
            Ok(told()?.contains(words))
        })
        .with_context(|| told().unwrap_or_default())?;
        ensure!(
            home.tasks() == before,
            "{what}: the task was replaced: {:?}",
            home.tasks()
        );

        shoal.ok(&["node", "update", "--availability", "active", &here])?;
        shoal.ok(&["service", "rm", "web"])?;
        wait_until("nothing runs", WAIT, || {
            Ok(lab.nodes().all(|node| node.tasks().is_empty()))
        })?;
        lab.load_image()?;
    }
    Ok(())
}
