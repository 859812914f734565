//! Daemons whose wall clocks are wrong by an hour to 30 years, at their start or later, while keys are replaced: none
//! is locked out.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::Result;
use shoal_tests::lab::{Lab, Node};
use shoal_tests::shoal;
use shoal_tests::wait::wait_until;

use crate::{START_WAIT, WAIT, check, formed_with_roles, serve, wait_healthy};

/// Time after which all nodes have to be linked again once the clocks are right.
const WHOLE_WAIT: Duration = Duration::from_secs(30);

const HOUR: i64 = 3600;
const DAY: i64 = 24 * HOUR;
const YEAR: i64 = 365 * DAY;

/// Adds the seconds in the file `WRONG_BY` to what a program sees of the wall clock.
const LIBRARY: &str = r#"
#include <fcntl.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *now) {
    int result = syscall(SYS_clock_gettime, clock, now);
    const char *path = getenv("WRONG_BY");
    if (result == 0 && clock == CLOCK_REALTIME && path) {
        char text[32] = "";
        int file = open(path, O_RDONLY | O_CLOEXEC);
        if (file >= 0) {
            if (read(file, text, sizeof text - 1) > 0) now->tv_sec += atoll(text);
            close(file);
        }
    }
    return result;
}
"#;

/// What is wrong before all clocks are right again.
struct Case {
    name: &'static str,
    /// Nodes, and the seconds by which their clocks are ahead.
    wrong: &'static [(usize, i64)],
    /// Nodes whose daemons start with these clocks. The others see them jump.
    started: &'static [usize],
    /// The manager that is asked to replace the keys meanwhile.
    rotated: usize,
}

/// Nodes 1 to 3 are managers.
const CASES: [Case; 5] = [
    Case {
        name: "all start ten weeks ahead",
        wrong: &[(1, 70 * DAY), (2, 70 * DAY), (3, 70 * DAY), (4, 70 * DAY)],
        started: &[1, 2, 3, 4],
        rotated: 1,
    },
    Case {
        name: "a manager jumps 30 years ahead",
        wrong: &[(1, 30 * YEAR)],
        started: &[],
        rotated: 1,
    },
    Case {
        name: "a manager starts 30 years behind",
        wrong: &[(2, -30 * YEAR)],
        started: &[2],
        rotated: 3,
    },
    Case {
        name: "a worker starts a year behind, a manager an hour ahead",
        wrong: &[(4, -YEAR), (3, HOUR)],
        started: &[4, 3],
        rotated: 3,
    },
    Case {
        name: "all jump, by different times",
        wrong: &[(1, -DAY), (2, 100 * DAY), (3, -3 * YEAR), (4, 5 * HOUR)],
        started: &[],
        rotated: 2,
    },
];

#[test]
#[ignore = "needs root"]
fn wrong_clocks_lock_nobody_out() -> Result<()> {
    let cluster = formed_with_roles(4)?;
    check(&cluster, locked_out(&cluster))
}

fn locked_out(lab: &Lab) -> Result<()> {
    serve(lab, 4)?;
    let library = build_library(&lab.config.dir)?;
    for node in lab.nodes() {
        give_clock(node, &library)?;
    }
    restart(lab, &[1, 2, 3, 4])?;
    wait_until("all nodes are ready", WAIT, || lab.all_ready())?;
    for Case {
        name,
        wrong,
        started,
        rotated,
    } in CASES
    {
        let old = lab.node(rotated).shoal().ok(&["ca"])?;
        for (index, seconds) in wrong {
            set_clock(lab.node(*index), *seconds)?;
        }
        restart(lab, started)?;
        let manager = lab.node(rotated).shoal();
        wait_until("a manager replaces the keys", WAIT, || {
            Ok(manager
                .run_within(&["ca", "--rotate", "--detach"], START_WAIT)?
                .code
                == 0)
        })?;
        wait_until("there are new keys", WAIT, || {
            Ok(manager.ok(&["ca"])? != old)
        })?;

        for node in lab.nodes() {
            set_clock(node, 0)?;
        }
        // Links outlive much. Only new ones show who admits whom.
        let right = Instant::now();
        restart(lab, &[1, 2, 3, 4])?;
        wait_until(&format!("{name}: all nodes are ready"), WHOLE_WAIT, || {
            lab.all_ready()
        })?;
        println!(
            "{name}: whole {:.1} s after the clocks were right",
            right.elapsed().as_secs_f64()
        );
        let label = format!("case={rotated}");
        lab.node(rotated).shoal().ok(&[
            "service",
            "update",
            "--detach",
            "--label-add",
            &label,
            "http",
        ])?;
    }
    wait_healthy(lab, 4, &[])
}

fn restart(lab: &Lab, nodes: &[usize]) -> Result<()> {
    nodes.iter().try_for_each(|index| lab.node(*index).stop())?;
    nodes
        .iter()
        .try_for_each(|index| lab.node(*index).start())?;
    nodes
        .iter()
        .try_for_each(|index| lab.node(*index).wait_answers(START_WAIT))
}

fn build_library(dir: &Path) -> Result<PathBuf> {
    let source = dir.join("clock.c");
    let library = dir.join("clock.so");
    fs::write(&source, LIBRARY)?;
    let mut compiler = Command::new("cc");
    compiler
        .args(["-shared", "-fPIC", "-o"])
        .arg(&library)
        .arg(&source);
    shoal::run(compiler, WAIT)?.success()?;
    Ok(library)
}

/// Gives a node's daemon a clock of its own from its next start on.
fn give_clock(node: Node<'_>, library: &Path) -> Result<()> {
    let programs = node.dir().join("with-clock");
    let real = &node.lab.config.bin_dir;
    fs::create_dir_all(&programs)?;
    set_clock(node, 0)?;
    let script = format!(
        "#!/bin/sh\nLD_PRELOAD={} WRONG_BY={} exec {} \"$@\"\n",
        library.display(),
        clock_of(node).display(),
        real.join("shoald").display()
    );
    fs::write(programs.join("shoald"), script)?;
    fs::set_permissions(programs.join("shoald"), Permissions::from_mode(0o755))?;
    symlink(real.join("shoal"), programs.join("shoal"))?;
    node.install(&programs)
}

fn clock_of(node: Node<'_>) -> PathBuf {
    node.dir().join("wrong-by")
}

fn set_clock(node: Node<'_>, seconds: i64) -> Result<()> {
    Ok(fs::write(clock_of(node), seconds.to_string())?)
}
