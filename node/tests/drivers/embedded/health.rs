//! Health checks: they have the restrictions of their container, and end with it.

use super::*;

/// Waits until the health status of a container differs from `known`, and returns the new one.
async fn next_health(
    driver: &EmbeddedDriver,
    plan: &ContainerPlan,
    known: HealthStatus,
) -> anyhow::Result<HealthReport> {
    let report = tokio::time::timeout(TIMEOUT, driver.health(plan.task, Some(known))).await??;
    report.context("it has a health check")
}

#[test]
#[ignore = "needs root"]
fn a_health_check_is_confined_as_its_container() {
    isolated(async {
        let (node, driver) = Node::new().await?;
        let line = "grep -E '^(Seccomp|NoNewPrivs|Cap...|Uid|Gid|Groups):' /proc/self/status; cat /proc/self/cgroup; \
                    ls -l /proc/self/ns | grep -o '[a-z]*:.[0-9]*'; ls /proc/self/fd; hostname; env | grep -v SHLVL";
        let mut plan = node.plan(1, &format!("{line}; sleep 1000"));
        plan.spec.user = "65534:7".to_owned();
        plan.spec.healthcheck = check(line);
        start(&driver, &plan).await?;
        let report = next_health(&driver, &plan, HealthStatus::Starting).await?;
        ensure!(report.status == HealthStatus::Healthy, "{report:?}");
        let lines: Vec<_> = driver
            .logs(plan.task, LogQuery::default())
            .await?
            .collect()
            .await;
        let own: anyhow::Result<Vec<String>> = lines
            .into_iter()
            .map(|line| Ok(String::from_utf8_lossy(&line?.bytes).into_owned()))
            .collect();
        let own = own?.concat();
        ensure!(
            own.contains("Seccomp:\t2") && own.contains("Uid:\t65534"),
            "{own}"
        );
        ensure!(
            report.output == own,
            "the check's:\n{}\nthe container's own:\n{own}",
            report.output
        );
        node.close(driver).await
    });
}

#[test]
#[ignore = "needs root"]
fn checks_continue_without_the_daemon() {
    isolated(async {
        let (node, driver) = Node::new().await?;
        let mut plan = node.plan(1, "sleep 1000");
        plan.spec.healthcheck = check("! [ -e /bad ]");
        let before = start(&driver, &plan).await?;
        ensure!(
            next_health(&driver, &plan, HealthStatus::Starting)
                .await?
                .status
                == HealthStatus::Healthy
        );
        drop(driver);
        fs::write(format!("/proc/{}/root/bad", before.pid), "")?;
        let driver = node.open().await?;
        ensure!(
            next_health(&driver, &plan, HealthStatus::Healthy)
                .await?
                .status
                == HealthStatus::Unhealthy
        );
        let found = driver.list().await?.remove(0).state;
        let want = Running {
            health: Some(HealthStatus::Unhealthy),
            ..before
        };
        ensure!(found == FoundState::Running(want), "{found:?}");
        node.close(driver).await
    });
}

#[test]
#[ignore = "needs root"]
fn a_paused_container_keeps_its_health() {
    isolated(async {
        let (node, driver) = Node::new().await?;
        let mut plans = [node.plan(1, "sleep 1000"), node.plan(2, "sleep 1000")];
        let mut pids = Vec::new();
        for plan in &mut plans {
            // A check in the paused container would run out of time while the other one is checked.
            plan.spec.healthcheck = check("echo >>/checks").map(|check| Healthcheck {
                timeout: 5_000_000_000,
                ..check
            });
            pids.push(start(&driver, plan).await?.pid);
            ensure!(
                next_health(&driver, plan, HealthStatus::Starting)
                    .await?
                    .status
                    == HealthStatus::Healthy
            );
        }
        let checks = |of: usize| {
            fs::read(format!("/proc/{}/root/checks", pids[of])).map(|lines| lines.len())
        };
        let goes_on = async |of: usize, by: usize| {
            let before = checks(of)?;
            host_ports::until("checks continue", || {
                (checks(of)? >= before + by)
                    .then_some(())
                    .context("too few")
            })
            .await
        };
        let driver = std::sync::Arc::new(driver);
        let inventory = driver
            .clone()
            .inventory()
            .context("the driver has no inventory")?;
        inventory.pause(plans[0].task, true).await?;
        let before = checks(0)?;
        goes_on(1, 8).await?;
        let found = inventory.containers(false).await?;
        let paused = found
            .iter()
            .find(|container| container.is_paused)
            .context("none is paused")?;
        let failures = paused.health.as_ref().map(|health| health.failures);
        ensure!(
            paused.plan.task == plans[0].task && failures == Some(0) && checks(0)? == before,
            "{paused:?}"
        );
        inventory.pause(plans[0].task, false).await?;
        goes_on(0, 2).await?;
        node.close(std::sync::Arc::into_inner(driver).context("the driver is in use")?)
            .await
    });
}

/// The check's own process inherits them until it executes its program, and the container can see that process.
#[test]
#[ignore = "needs root"]
fn the_parent_of_a_check_has_no_file_of_the_supervisor() {
    isolated(async {
        let (node, driver) = Node::new().await?;
        let hang = format!("sleep {}", 2_000_000 + std::process::id());
        let mut plan = node.plan(1, "sleep 1000");
        plan.spec.healthcheck = check(&format!("exec {hang}"));
        start(&driver, &plan).await?;

        let found = super::host_ports::until("the check runs", || {
            proc_directories(&hang)?.pop().context("no such process")
        });
        let status = fs::read_to_string(found.await?.join("status"))?;
        let parent = status.lines().find_map(|line| line.strip_prefix("PPid:"));
        let parent = parent.context("no parent")?.trim();

        for entry in fs::read_dir(format!("/proc/{parent}/fd"))? {
            // The parent may be closing one of its own.
            let target = fs::read_link(entry?.path()).unwrap_or_default();
            let is_socket = target.to_string_lossy().starts_with("socket:");
            ensure!(
                !target.starts_with(node.data.path()) && !is_socket,
                "{target:?} is open"
            );
        }
        node.close(driver).await
    });
}

#[test]
#[ignore = "needs root"]
fn a_check_that_hangs_is_killed_with_what_it_started() {
    isolated(async {
        let (node, driver) = Node::new().await?;
        let hang = format!("sleep {}", 1_000_000 + std::process::id());
        let mut plan = node.plan(1, "sleep 1000");
        let line = format!("echo begun; {hang} & {hang}");
        plan.spec.healthcheck = check(&line).map(|check| Healthcheck {
            timeout: 300_000_000,
            start_interval: 1_000_000,
            ..check
        });
        plan.spec
            .healthcheck
            .iter_mut()
            .for_each(|check| check.interval = 1_000_000_000);
        start(&driver, &plan).await?;
        let report = next_health(&driver, &plan, HealthStatus::Starting).await?;
        ensure!(
            report.status == HealthStatus::Unhealthy && report.output.contains("exceeded timeout"),
            "{report:?}"
        );
        ensure!(processes(&hang)? == 0, "the check left processes behind");
        // A check that is running when its container ends has to end, too.
        let deadline = Instant::now() + TIMEOUT;
        while processes(&hang)? == 0 {
            ensure!(Instant::now() < deadline, "there was no second check");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        driver.remove(plan.task).await?;
        ensure!(processes(&hang)? == 0, "a check outlived its container");
        node.close(driver).await
    });
}

/// Counts the processes of this machine with a command line.
pub fn processes(command: &str) -> anyhow::Result<usize> {
    Ok(proc_directories(command)?.len())
}

fn proc_directories(command: &str) -> anyhow::Result<Vec<std::path::PathBuf>> {
    let wanted = format!("{}\0", command.replace(' ', "\0"));
    let paths = fs::read_dir("/proc")?.flatten().map(|entry| entry.path());
    let is_wanted = |path: &std::path::PathBuf| {
        fs::read(path.join("cmdline")).unwrap_or_default() == wanted.as_bytes()
    };
    Ok(paths.filter(is_wanted).collect())
}
