//! Exec: programs have the restrictions of their container, and exit with it.

use shoal_containers::driver::exec::{Program, StdioStream, TerminalSize};
use shoal_protocol::spec::container::NamespaceMode;
use tokio_util::sync::CancellationToken;

use super::health::processes;
use super::*;

fn program(line: &str) -> Program {
    let args = ["/bin/sh", "-c", line].map(str::to_owned).to_vec();
    Program {
        args,
        stdout: true,
        stderr: true,
        ..Program::default()
    }
}

async fn read(end: Option<StdioStream>, ended: &CancellationToken) -> String {
    let mut text = Vec::new();
    let mut buffer = [0; 4096];
    while let Some(end) = &end
        && let count @ 1.. = end.read(&mut buffer, ended).await
    {
        text.extend_from_slice(&buffer[..count]);
    }
    String::from_utf8_lossy_owned(text)
}

/// Runs a program to its end. Returns its exit code and its output on both streams.
async fn run(
    driver: &EmbeddedDriver,
    plan: &ContainerPlan,
    program: &Program,
    input: &str,
) -> anyhow::Result<(i32, String, String)> {
    let launched = driver.execute(plan.task, program).await?;
    let ended = CancellationToken::new();
    if let Some(stdin) = launched.stdin {
        stdin.write_all(input.as_bytes()).await?;
    }
    let code = async {
        let code = launched.exit_code.await;
        ended.cancel();
        code
    };
    let all = async {
        tokio::join!(
            code,
            read(launched.stdout, &ended),
            read(launched.stderr, &ended)
        )
    };
    Ok(tokio::time::timeout(TIMEOUT, all).await?)
}

#[test]
#[ignore = "needs root"]
fn a_program_is_confined_as_its_container() {
    isolated(async {
        let (node, driver) = Node::new().await?;
        let line = "grep -E '^(Seccomp|NoNewPrivs|Cap...|Uid|Gid|Groups):' /proc/self/status; cat /proc/self/cgroup; \
                    for ns in /proc/self/ns/*; do busybox readlink $ns; done; ls /proc/self/fd; hostname; pwd; ulimit -a; \
                    env | grep -v SHLVL; cat /proc/self/oom_score_adj; busybox stat -L -c %d:%i /proc/self/fd/0";
        for (number, user) in [(1, ""), (2, "65534:7")] {
            let mut plan = node.plan(number, &format!("{line}; sleep 1000"));
            plan.spec.user = user.to_owned();
            plan.spec.groups = vec!["50".to_owned()];
            plan.spec.dir = "/tmp".to_owned();
            start(&driver, &plan).await?;
            let (code, output, errors) = run(&driver, &plan, &program(line), "").await?;
            let query = LogQuery {
                follow: true,
                ..LogQuery::default()
            };
            let lines = driver.logs(plan.task, query).await?;
            // The container may still be printing its own lines.
            let lines = lines.take(output.lines().count()).collect::<Vec<_>>();
            let own: anyhow::Result<Vec<String>> = tokio::time::timeout(TIMEOUT, lines)
                .await?
                .into_iter()
                .map(|line| Ok(String::from_utf8_lossy(&line?.bytes).into_owned()))
                .collect();
            let own = own?.concat();
            // The primary group comes first.
            let groups = if number == 1 {
                "Groups:\t0 50"
            } else {
                "Groups:\t7 50"
            };
            ensure!(own.contains("Seccomp:\t2") && own.contains(groups), "{own}");
            ensure!(
                (code, &*output, &*errors) == (0, &*own, ""),
                "its own:\n{output}{errors}\nthe container's:\n{own}"
            );
        }
        node.close(driver).await
    });
}

/// Guards against CVE-2024-21626: open files of the host are in reach.
#[test]
#[ignore = "needs root"]
fn a_process_that_enters_a_container_shows_it_nothing_of_the_host() {
    isolated(async {
        let (node, driver) = Node::new().await?;
        let image = TestImage::from_layer("shoal-test/probe:latest", &probe_layer()?)?;
        driver.load_image(&mut &image.archive[..]).await?;
        let mut plan = node.plan(1, "");
        plan.spec.image.clone_from(&image.reference);
        plan.spec.command = vec![
            "/probe".to_owned(),
            "spy".to_owned(),
            node.data.path().display().to_string(),
        ];
        // Without it, the kernel does not let it look at other processes.
        plan.spec.capability_add = vec!["SYS_PTRACE".to_owned()];
        start(&driver, &plan).await?;
        let wanted = Program {
            args: vec!["/probe".to_owned()],
            ..Program::default()
        };
        for entered in 0..50 {
            run(&driver, &plan, &wanted, "")
                .await
                .with_context(|| format!("after {entered}"))?;
        }
        let state = driver.list().await?.remove(0).state;
        ensure!(
            matches!(state, FoundState::Running(_)),
            "it has seen the host: {state:?}"
        );
        node.close(driver).await
    });
}

#[test]
#[ignore = "needs root"]
fn exec_applies_the_requested_settings() {
    isolated(async {
        let (node, driver) = Node::new().await?;
        let mut plan = node.plan(1, "sleep 1000");
        plan.stop_grace = Duration::ZERO; // the shell is the first process and would ignore the stop signal
        plan.spec.env = vec!["A=1".to_owned(), "B=2".to_owned()];
        start(&driver, &plan).await?;
        let wanted = Program {
            user: "nobody".to_owned(),
            dir: "/tmp".to_owned(),
            env: vec!["A=3".to_owned()],
            stdin: true,
            ..program("id -u; pwd; echo $A $B; cat; echo said > /dev/stderr; exit 7")
        };
        let got = run(&driver, &plan, &wanted, "heard").await?;
        ensure!(
            got == (7, "65534\n/tmp\n3 2\nheard".to_owned(), "said\n".to_owned()),
            "{got:?}"
        );
        let other = Program {
            user: "7".to_owned(),
            ..program("grep CapEff /proc/self/status")
        };
        let rights = run(&driver, &plan, &other, "").await?.1;
        ensure!(rights == "CapEff:\t0000000000000000\n", "{rights}");
        // The program is killed, and leaves a process behind that keeps its output open.
        let got = run(
            &driver,
            &plan,
            &program("sleep 1000 & echo last; kill -9 $$"),
            "",
        )
        .await?;
        ensure!(got == (137, "last\n".to_owned(), String::new()), "{got:?}");

        for (wanted, want) in [
            (
                Program {
                    args: vec!["nosuch".to_owned()],
                    ..Program::default()
                },
                "executable file not found in $PATH",
            ),
            (
                Program {
                    args: vec!["/etc/passwd".to_owned()],
                    ..Program::default()
                },
                "permission denied",
            ),
            (
                Program {
                    args: vec!["/proc/self/exe".to_owned()],
                    ..Program::default()
                },
                "no such file or directory",
            ),
            (
                Program {
                    user: "nosuch".to_owned(),
                    ..program("")
                },
                "unable to find user nosuch",
            ),
            (
                Program {
                    dir: "/nosuch".to_owned(),
                    ..program("")
                },
                "no such file or directory",
            ),
            (
                Program {
                    dir: "/proc/1/root".to_owned(),
                    ..program("")
                },
                "working directory",
            ),
        ] {
            let refusal = driver
                .execute(plan.task, &wanted)
                .await
                .err()
                .context("it was run")?
                .to_string();
            ensure!(refusal.contains(want), "{wanted:?}: {refusal}");
        }
        let left = fs::read_dir(node.container(&plan).join("runtime"))?
            .flatten()
            .map(|entry| entry.file_name());
        let left: BTreeSet<_> = left.collect();
        ensure!(left.iter().eq(["config.json", "container"]), "{left:?}");

        driver.stop(plan.task).await?;
        let refusal = driver
            .execute(plan.task, &program(""))
            .await
            .err()
            .context("it was run")?;
        ensure!(
            matches!(&refusal, DriverError::Refused(text) if text.ends_with("is not running")),
            "{refusal}"
        );
        node.close(driver).await
    });
}

#[test]
#[ignore = "needs root"]
fn a_terminal_is_the_containers_and_has_a_size() {
    isolated(async {
        let (node, driver) = Node::new().await?;
        let plan = node.plan(1, "sleep 1000");
        start(&driver, &plan).await?;
        let line = "busybox tty; busybox stty size; echo $TERM; read word; busybox stty size; echo $word > /dev/tty; ls -l $(busybox tty)";
        let wanted = Program {
            stdin: true,
            user: "nobody".to_owned(),
            terminal: Some(TerminalSize {
                rows: 33,
                columns: 99,
            }),
            ..program(line)
        };
        let launched = driver.execute(plan.task, &wanted).await?;
        let stdin = launched.stdin.context("no input")?;
        let stdout = launched.stdout.context("no output")?;
        let mut text = String::new();
        let mut buffer = [0; 4096];
        let ended = CancellationToken::new();
        while !text.contains("xterm\r\n") {
            let count = tokio::time::timeout(TIMEOUT, stdout.read(&mut buffer, &ended)).await?;
            ensure!(count > 0, "{text}");
            text.push_str(&String::from_utf8_lossy(&buffer[..count]));
        }
        ensure!(text == "/dev/pts/0\r\n33 99\r\nxterm\r\n", "{text}");
        TerminalSize {
            rows: 5,
            columns: 6,
        }
        .apply_to(&launched.terminal.context("no terminal")?)?;
        stdin.write_all(b"typed\n").await?;
        let text = tokio::time::timeout(TIMEOUT, read(Some(stdout), &ended)).await?;
        ensure!(
            text.starts_with("typed\r\n5 6\r\ntyped\r\n") && text.contains(" nobody "),
            "{text}"
        );
        ensure!(launched.exit_code.await == 0);
        node.close(driver).await
    });
}

#[test]
#[ignore = "needs root"]
fn programs_outlive_the_daemon_and_not_their_container() {
    isolated(async {
        let (node, driver) = Node::new().await?;
        let hang = format!("sleep {}", 2_000_000 + std::process::id());
        let plan = node.plan(1, "sleep 1000");
        start(&driver, &plan).await?;
        let unread = |line: &str| Program {
            stdout: false,
            stderr: false,
            ..program(line)
        };
        drop(
            driver
                .execute(plan.task, &unread(&format!("echo lost; {hang}")))
                .await?,
        );
        drop(driver);
        let driver = node.open().await?;
        ensure!(processes(&hang)? > 0, "it ended with the daemon");
        ensure!(run(&driver, &plan, &program("echo again"), "").await?.1 == "again\n");
        driver.remove(plan.task).await?;
        ensure!(processes(&hang)? == 0, "it outlived its container");
        node.close(driver).await
    });
}

#[test]
#[ignore = "needs root"]
fn a_container_in_the_namespaces_of_its_node_is_entered_listed_and_killed() {
    isolated(async {
        let (node, driver) = Node::new().await?;
        let mut plan = node.plan(1, "sleep 1717 & wait");
        plan.spec.pid_mode = NamespaceMode::Host;
        plan.spec.ipc_mode = NamespaceMode::Host;
        plan.spec.init = Some(true);
        start(&driver, &plan).await?;

        let line = "sleep 1718 >/dev/null 2>&1 & for ns in pid ipc; do busybox readlink /proc/self/ns/$ns; done";
        let (_, output, _) = run(&driver, &plan, &program(line), "").await?;
        let pid = fs::read_link("/proc/self/ns/pid")?;
        let ipc = fs::read_link("/proc/self/ns/ipc")?;
        ensure!(
            output == format!("{}\n{}\n", pid.display(), ipc.display()),
            "{output}"
        );

        // These are the init process, the shell and two that sleep, and none of the node's.
        let deadline = Instant::now() + TIMEOUT;
        while processes("sleep 1717")? + processes("sleep 1718")? < 2 {
            ensure!(Instant::now() < deadline, "the programs did not start");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let listed = driver.processes(plan.task, "").await?;
        ensure!(listed.rows.len() == 4, "{listed:?}");

        let supervisor = node.state(&plan)?.supervisor;
        supervisor.signal(rustix::process::Signal::KILL)?;
        tokio::time::timeout(TIMEOUT, driver.wait(plan.task)).await??;
        ensure!(processes("sleep 1717")? + processes("sleep 1718")? == 0);

        driver.remove(plan.task).await?;
        node.close(driver).await
    });
}
