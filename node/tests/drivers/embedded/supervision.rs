//! Supervisors of containers: what they survive, what they leave behind, and what a container can do to them.

use shoal_containers::embedded::process::ProcessId;

use super::*;

#[test]
#[ignore = "needs root"]
fn without_its_supervisor_a_container_is_dead() {
    isolated(async {
        let (node, driver) = Node::new().await?;
        let plan = node.plan(1, "sleep 1000");
        start(&driver, &plan).await?;
        let state = node.state(&plan)?;
        ensure!(state.supervisor.signal(rustix::process::Signal::KILL)?);
        let exit = tokio::time::timeout(TIMEOUT, driver.wait(plan.task)).await??;
        ensure!(
            exit.code == 137 && exit.error.contains("supervisor"),
            "{exit:?}"
        );
        ensure!(
            state.container.exits_within(TIMEOUT).await?,
            "the container outlived its supervisor"
        );
        ensure!(
            matches!(&driver.list().await?[0].state, FoundState::Exited { code: 137, error } if error.contains("supervisor"))
        );
        node.close(driver).await
    });
}

/// Waits until `poll` returns a value.
async fn until<T>(mut poll: impl AsyncFnMut() -> anyhow::Result<Option<T>>) -> anyhow::Result<T> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(found) = poll().await? {
            return Ok(found);
        }
        ensure!(Instant::now() < deadline, "waited for nothing");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Returns the plan of a container that runs the probe, whose image is loaded.
async fn probe(
    node: &Node,
    driver: &EmbeddedDriver,
    number: u128,
    argument: &str,
) -> anyhow::Result<ContainerPlan> {
    let image = TestImage::from_layer("shoal-test/probe:latest", &probe_layer()?)?;
    driver.load_image(&mut &image.archive[..]).await?;
    let command = ["/probe", argument].map(str::to_owned).to_vec();
    let spec = ContainerSpec {
        image: image.reference,
        command,
        ..ContainerSpec::default()
    };
    Ok(ContainerPlan {
        spec,
        ..node.plan(number, "")
    })
}

/// Starts a container whose program ignores SIGTERM and the death of its parent.
async fn start_ignoring_signals(
    node: &Node,
    driver: &EmbeddedDriver,
    number: u128,
) -> anyhow::Result<(ContainerPlan, ProcessState)> {
    let mut plan = probe(node, driver, number, "stay").await?;
    plan.stop_grace = Duration::from_secs(1);
    start(driver, &plan).await?;
    until(async || {
        let lines: Vec<_> = driver
            .logs(plan.task, LogQuery::default())
            .await?
            .collect()
            .await;
        Ok((!lines.is_empty()).then_some(()))
    })
    .await?;
    let state = node.state(&plan)?;
    Ok((plan, state))
}

#[test]
#[ignore = "needs root"]
fn no_container_outlives_its_supervisor() {
    isolated(async {
        let (node, mut driver) = Node::new().await?;
        let (_, state) = start_ignoring_signals(&node, &driver, 1).await?;
        drop(driver);
        // This is what a shutdown does after the daemon has exited, where nothing else has exited the container.
        ensure!(state.supervisor.signal(rustix::process::Signal::TERM)?);
        ensure!(
            state.container.exits_within(TIMEOUT).await?,
            "the container outlived its supervisor"
        );

        driver = node.open().await?;
        let (plan, state) = start_ignoring_signals(&node, &driver, 2).await?;
        drop(driver);
        ensure!(state.supervisor.signal(rustix::process::Signal::KILL)?);
        driver = node.open().await?;
        ensure!(driver.wait(plan.task).await?.code == 137);
        ensure!(
            state.container.exits_within(TIMEOUT).await?,
            "the container outlived its supervisor and a new daemon"
        );

        let (plan, state) = start_ignoring_signals(&node, &driver, 3).await?;
        let freezer = format!(
            "/sys/fs/cgroup/freezer/shoal/{}/{}/freezer.state",
            node.identity.id, plan.task
        );
        if !cgroup::is_unified() {
            fs::write(freezer, "FROZEN")?;
        }
        tokio::time::timeout(TIMEOUT, driver.remove(plan.task)).await??;
        ensure!(
            state.container.exits_within(TIMEOUT).await?,
            "a frozen container was not killed"
        );
        node.close(driver).await
    });
}

#[test]
#[ignore = "needs root"]
fn a_shutdown_uses_the_containers_stop_signal() {
    isolated(async {
        let (node, mut driver) = Node::new().await?;
        // The program ignores what every process gets at the very end, as it has a stop signal of its own.
        let script = "trap : TERM; trap 'sleep 1; echo flushed; exit 0' USR1; echo up; while :; do sleep 1000 & wait; done";
        for (number, has_unit) in [(1, true), (2, false)] {
            let mut plan = node.plan(number, script);
            plan.spec.stop_signal = "SIGUSR1".to_owned();
            start(&driver, &plan).await?;
            until(async || {
                Ok(output_so_far(&driver, &plan)
                    .await?
                    .contains("up")
                    .then_some(()))
            })
            .await?;
            let state = node.state(&plan)?;
            drop(driver);
            if has_unit {
                let mut unit = Command::new(env!("CARGO_BIN_EXE_shoald"));
                let ended = unit
                    .arg("end-containers")
                    .arg("--data-dir")
                    .arg(node.data.path())
                    .output()?;
                ensure!(ended.status.success(), "{ended:?}");
            } else {
                // Source: systemd, `broadcast_signal`.
                let inside =
                    cgroup::processes(&format!("shoal/{}/{}", node.identity.id, plan.task))?;
                for pid in inside.into_iter().chain([state.supervisor.pid]) {
                    // A process that has exited meanwhile needs no signal.
                    let _ = ProcessId::from_pid(pid)
                        .and_then(|process| process.signal(rustix::process::Signal::TERM));
                }
            }
            ensure!(
                state.supervisor.exits_within(TIMEOUT).await?,
                "its supervisor is left"
            );

            driver = node.open().await?;
            ensure!(
                output_so_far(&driver, &plan).await?.contains("flushed"),
                "killed before it had flushed: {has_unit}"
            );
            let exit = driver.wait(plan.task).await?;
            ensure!(
                exit.code == 143 && exit.error.contains("shut down"),
                "its task would not begin again: {exit:?}"
            );
            driver.remove(plan.task).await?;
        }
        node.close(driver).await
    });
}

/// Returns the output of a container so far.
async fn output_so_far(driver: &EmbeddedDriver, plan: &ContainerPlan) -> anyhow::Result<String> {
    let lines: Vec<_> = driver
        .logs(plan.task, LogQuery::default())
        .await?
        .collect()
        .await;
    lines
        .into_iter()
        .map(|line| Ok(String::from_utf8_lossy(&line?.bytes).into_owned()))
        .collect()
}

/// Opens the programs of the processes that supervise a node's containers or enter them.
fn programs(node: &Node) -> anyhow::Result<Vec<fs::File>> {
    let data = node.data.path().to_string_lossy().into_owned();
    let processes = fs::read_dir("/proc")?
        .flatten()
        .map(|entry| entry.path())
        .filter(|process| {
            fs::read(process.join("cmdline"))
                .is_ok_and(|line| String::from_utf8_lossy(&line).contains(&data))
        });
    // A process that has exited meanwhile has no program.
    Ok(processes
        .filter_map(|process| fs::File::open(process.join("exe")).ok())
        .collect())
}

/// Guards against CVE-2019-5736: the program that enters a container is overwritten.
#[test]
#[ignore = "needs root"]
fn a_container_cannot_change_the_program_that_enters_it() {
    isolated(async {
        let (node, driver) = Node::new().await?;
        let mut plan = node.plan(1, "sleep 1000");
        plan.spec.healthcheck = check("sleep 1000");
        start(&driver, &plan).await?;
        drop(driver);
        let driver = node.open().await?;
        start(&driver, &node.plan(2, "sleep 1000")).await?;
        let held =
            until(async || Ok(Some(programs(&node)?).filter(|programs| programs.len() >= 3)))
                .await?;
        let copies: BTreeSet<u64> = held
            .iter()
            .map(|program| Ok(program.metadata()?.ino()))
            .collect::<anyhow::Result<_>>()?;
        ensure!(
            copies.len() == 1,
            "supervisors, checks and a restarted daemon share one copy: {copies:?}"
        );
        node.close(driver).await?;
        // A container could do this if it kept the program open until no process executes it any more.
        let path = format!("/proc/self/fd/{}", held[0].as_raw_fd());
        // The bytes that are there already, so that this does no harm if the protection fails.
        let first = &fs::read(&path)?[..1];
        let written = fs::File::options()
            .write(true)
            .open(&path)
            .and_then(|mut file| file.write_all(first));
        ensure!(written.is_err(), "the program can be overwritten");
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn a_container_with_deep_directories_is_removed() {
    isolated(async {
        let (node, driver) = Node::new().await?;
        let plan = probe(&node, &driver, 1, "nest").await?;
        start(&driver, &plan).await?;
        ensure!(
            tokio::time::timeout(TIMEOUT, driver.wait(plan.task))
                .await??
                .code
                == 0
        );
        driver.remove(plan.task).await?;
        node.close(driver).await
    });
}

#[test]
#[ignore = "needs root"]
fn a_directory_that_cannot_be_removed_holds_up_no_start() {
    // The test needs a mount that only this thread and those that it starts can see.
    // SAFETY: only mounts are separated; file descriptor tables stay shared.
    unsafe { rustix::thread::unshare_unsafe(rustix::thread::UnshareFlags::NEWNS) }
        .expect("tests need root");
    mount_change(
        "/",
        MountPropagationFlags::PRIVATE | MountPropagationFlags::REC,
    )
    .expect("mounts can be private");
    isolated(async {
        let (node, driver) = Node::new().await?;
        drop(driver);
        let removed = node.data.path().join("containers/removed-abc");
        let point = removed.join("upper/mount");
        fs::create_dir_all(&point)?;
        mount("tmpfs", &point, "tmpfs", MountFlags::empty(), None)?;
        fs::write(point.join("file"), "")?;
        let driver = node.open().await?;
        ensure!(point.join("file").exists(), "a mount was entered");
        unmount(&point, UnmountFlags::empty())?;
        let plan = node.plan(1, "exit 0");
        output(&driver, &plan).await?;
        driver.remove(plan.task).await?;
        ensure!(!removed.exists(), "it was not tried again");
        node.close(driver).await
    });
}
