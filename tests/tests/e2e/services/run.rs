//! Commands that find their node by themselves: `run`, `ps`, `logs` and `restart`.

use std::process::Stdio;

use anyhow::{Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use shoal_tests::lab::Lab;
use shoal_tests::wait::wait_until;

use crate::{CREATE, WAIT, check, formed};

#[test]
#[ignore = "needs root"]
fn a_program_runs_once_on_another_node() -> Result<()> {
    let cluster = formed(2)?;
    check(&cluster, run(&cluster))
}

fn run(lab: &Lab) -> Result<()> {
    let shoal = lab.node(1).shoal();
    let image = crate::load_busybox(lab)?;
    let on_n2 = [
        "run",
        "--no-resolve-image",
        "--constraint",
        "node.hostname==n2",
    ];
    let line = |flags: &[&'static str], script| {
        [&on_n2[..], flags, &[&image, "sh", "-c", script]].concat()
    };

    let failed = shoal.run(&line(
        &["--rm", "-e", "A=b"],
        "echo $A; sleep 1; echo late >&2; exit 3",
    ))?;
    ensure!(
        (failed.code, &*failed.stdout, &*failed.stderr) == (3, "b\n", "late\n"),
        "{failed:?}"
    );
    ensure!(
        shoal
            .ok(&line(&["--name", "kept"], "printf done"))?
            .trim_end()
            == "done"
    );
    ensure!(shoal.ok(&["logs", "--raw", "kept"])?.trim_end() == "done");
    let missing = shoal.run(&[&on_n2[..], &[&image, "/missing"]].concat())?;
    ensure!(
        missing.code == 125 && missing.stderr.contains("/missing"),
        "{missing:?}"
    );

    let mut client = shoal
        .command(&line(&[], "trap exit TERM; sleep 999 & wait"))
        .stdout(Stdio::null())
        .spawn()?;
    wait_until("the program runs", WAIT, || {
        Ok(shoal.ok(&["ps"])?.contains("Running ") && lab.node(2).tasks().len() == 1)
    })?;
    kill_process(Pid::from_child(&client), Signal::INT)?;
    ensure!(client.wait()?.code() == Some(130));
    wait_until("it has ended", WAIT, || Ok(lab.node(2).tasks().is_empty()))?;
    ensure!(shoal.ok(&["service", "ls", "--format", "{{.Name}}"])? == "kept\n");

    let settings = [
        "--name",
        "web",
        "--stop-signal",
        "SIGKILL",
        &image,
        "sleep",
        "999",
    ];
    shoal.ok(&[&CREATE[..], &settings].concat())?;
    let before = shoal.ok(&["ps", "-q"])?;
    shoal.ok(&["restart", "web"])?;
    let after = shoal.ok(&["ps", "-q"])?;
    ensure!(
        after != before && after.lines().count() == 1,
        "{before} {after}"
    );
    ensure!(shoal.ok(&["ps", "-q", "--all"])?.contains(&before));
    Ok(())
}
