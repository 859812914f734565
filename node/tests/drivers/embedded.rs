//! The embedded driver with real containers. Needs root and `cc`, and `musl-gcc` and Docker Engine's programs where it
//! is compared with them; each test has a network namespace of its own and leaves nothing behind.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use futures::StreamExt;
use rustix::mount::{
    MountFlags, MountPropagationFlags, UnmountFlags, mount, mount_change, unmount,
};
use sha2::{Digest, Sha256};
use shoal_containers::conformance::{self, TestImage};
use shoal_containers::driver::{Driver, DriverError, HealthReport, LogQuery};
use shoal_containers::embedded::bundle::{BundleDir, ProcessState};
use shoal_containers::embedded::cgroup;
use shoal_containers::embedded::volumes::VolumeRecord;
use shoal_containers::embedded::{EmbeddedConfig, EmbeddedDriver};
use shoal_control::task::health::HealthStatus;
use shoal_control::task::{ContainerPlan, FoundState, NodeIdentity, Running};
use shoal_network::overlay::{Overlay, OverlayMetrics};
use shoal_protocol::record::SlotName;
use shoal_protocol::spec::container::Privileges;
use shoal_protocol::spec::mount::{BindOptions, MountKind, Propagation, VolumeOptions};
use shoal_protocol::spec::{ContainerSpec, Healthcheck, Limits, Mount, NodeNetwork};
use shoal_protocol::{NodeId, ServiceId, TaskId};
use tokio::runtime::Handle;

mod exec;
mod firewalls;
mod health;
mod host_check;
mod host_ports;
mod machine;
mod name_servers;
mod names;
mod network;
mod overlay;
mod supervision;
mod volumes;

/// Timeout for waiting, far longer than anything here takes.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Timeout for a repair that a notification of the kernel triggers. The periodic check would take twice as long.
const NOTIFIED_REPAIR_TIMEOUT: Duration = Duration::from_secs(15);

/// Runs a test in a network namespace of its own. Threads that are started from this one are in it, too.
fn isolated(test: impl Future<Output = anyhow::Result<()>>) {
    // SAFETY: only the network is separated; file descriptor tables stay shared.
    unsafe { rustix::thread::unshare_unsafe(rustix::thread::UnshareFlags::NEWNET) }
        .expect("tests need root");
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("threads can be made");
    runtime.block_on(test).expect("the test's own promises");
}

/// A node with its driver.
struct Node {
    data: tempfile::TempDir,
    identity: NodeIdentity,
    overlay: Overlay,
    image: TestImage,
}

impl Node {
    async fn new() -> anyhow::Result<(Self, EmbeddedDriver)> {
        Self::new_in(&std::env::temp_dir()).await
    }

    /// Makes a node whose data directory is below this one.
    async fn new_in(directory: &Path) -> anyhow::Result<(Self, EmbeddedDriver)> {
        let mut identity = conformance::test_node();
        // Names on the host begin with the node's identifier. Identifiers from the same moment begin alike, so a hash
        // is used.
        identity.id = NodeId::from_public_key(&Sha256::digest(identity.id.to_string()).into());
        let overlay = Overlay::start(identity.id, Handle::current(), OverlayMetrics::default())?;
        let node = Self {
            data: tempfile::tempdir_in(directory)?,
            identity,
            overlay,
            image: TestImage::build()?,
        };
        let driver = node.open().await?;
        driver.load_image(&mut &node.image.archive[..]).await?;
        Ok((node, driver))
    }

    async fn open(&self) -> anyhow::Result<EmbeddedDriver> {
        Ok(EmbeddedDriver::open_with_new_storage(self.config()).await?)
    }

    fn config(&self) -> EmbeddedConfig {
        EmbeddedConfig {
            data_dir: self.data.path().to_owned(),
            node: self.identity.id,
            cluster: self.identity.cluster,
            hostname: self.identity.hostname.clone(),
            container_pool: "10.212.0.0/16".parse().expect("a range of addresses"),
            registries: Default::default(),
            overlay: self.overlay.clone(),
            supervisor_exe: env!("CARGO_BIN_EXE_shoald").into(),
            processes: 0,
            write_limit_bytes: 0,
            reserved_memory_bytes: None,
            cdi_directories: Vec::new(),
        }
    }

    fn plan(&self, number: u128, script: &str) -> ContainerPlan {
        ContainerPlan {
            task: TaskId(self.identity.id.0.wrapping_add(number)),
            service: ServiceId(7),
            service_name: "test".to_owned(),
            slot: SlotName::Replica(1),
            node: self.identity.id,
            name: format!("test.1.{number}"),
            spec: ContainerSpec {
                image: self.image.reference.clone(),
                command: ["/bin/sh", "-c", script].map(str::to_owned).to_vec(),
                ..ContainerSpec::default()
            },
            stop_grace: TIMEOUT,
            files: Vec::new(),
            network: NodeNetwork::Bridge,
            log_driver: None,
            limits: Limits::default(),
            host_ports: Vec::new(),
            context: Default::default(),
            attachments: Vec::new(),
            is_isolated: false,
            stable_hostname: None,
            cdi_devices: Vec::new(),
        }
    }

    fn container(&self, plan: &ContainerPlan) -> std::path::PathBuf {
        self.data
            .path()
            .join("containers")
            .join(plan.task.to_string())
    }

    fn state(&self, plan: &ContainerPlan) -> anyhow::Result<ProcessState> {
        BundleDir(self.container(plan))
            .state()?
            .context("never started")
    }

    /// Checks that nothing of the node is left on this machine.
    async fn close(self, driver: EmbeddedDriver) -> anyhow::Result<()> {
        driver.close().await?;
        let id = self.identity.id.to_string();
        let links = Command::new("ip").args(["-o", "link"]).output()?.stdout;
        let links = String::from_utf8_lossy_owned(links);
        let alone = !links.contains("shl-");
        ensure!(
            !links.contains(&id[..8]) && (!alone || !links.contains("shv")),
            "{links}"
        );
        let mounts = fs::read_to_string("/proc/self/mountinfo")?;
        ensure!(
            !mounts.contains(&*self.data.path().to_string_lossy()),
            "{mounts}"
        );
        let groups = Command::new("find")
            .args(["/sys/fs/cgroup", "-name", &id])
            .output()?
            .stdout;
        ensure!(groups.is_empty(), "{}", String::from_utf8_lossy(&groups));
        let supervisors = Command::new("ps").args(["-eo", "args"]).output()?.stdout;
        let own = format!("supervise {}", self.data.path().display());
        ensure!(
            !String::from_utf8_lossy(&supervisors).contains(&own),
            "a supervisor is left"
        );
        ensure!(fs::read_dir(self.data.path().join("containers"))?.count() == 0);
        Ok(())
    }
}

/// Ends all containers, even after a test that failed.
impl Drop for Node {
    fn drop(&mut self) {
        for entry in fs::read_dir(self.data.path().join("containers"))
            .into_iter()
            .flatten()
            .flatten()
        {
            if let Ok(Some(state)) = BundleDir(entry.path()).state() {
                let _ = state.supervisor.signal(rustix::process::Signal::KILL);
            }
            let _ = cgroup::remove(&format!(
                "shoal/{}/{}",
                self.identity.id,
                entry.file_name().to_string_lossy()
            ));
        }
        let _ = cgroup::remove_node_groups(self.identity.id);
    }
}

async fn start(driver: &EmbeddedDriver, plan: &ContainerPlan) -> Result<Running, DriverError> {
    driver.prepare(plan).await?;
    driver.start(plan.task).await
}

/// Runs a container to its end and returns its output.
async fn output(driver: &EmbeddedDriver, plan: &ContainerPlan) -> anyhow::Result<Vec<String>> {
    start(driver, plan).await?;
    tokio::time::timeout(TIMEOUT, driver.wait(plan.task)).await??;
    let lines: Vec<_> = driver
        .logs(plan.task, LogQuery::default())
        .await?
        .collect()
        .await;
    lines
        .into_iter()
        .map(|line| Ok(String::from_utf8_lossy(&line?.bytes).trim_end().to_owned()))
        .collect()
}

#[test]
#[ignore = "needs root"]
fn the_embedded_driver_conforms() {
    isolated(async {
        let (node, driver) = Node::new().await?;
        let result = conformance::run(&driver, &node.identity, &node.image).await;
        let isolated = conformance::run_isolated(&driver, &node.identity, &node.image).await;
        node.close(driver).await.context("close")?;
        result.and(isolated)
    });
}

/// Builds a layer that holds a static program, and the same as a set-user-ID program.
fn probe_layer() -> anyhow::Result<Vec<u8>> {
    let directory = tempfile::tempdir()?;
    let program = directory.path().join("probe");
    let source = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/drivers/embedded/probe.c"
    );
    ensure!(
        Command::new("cc")
            .args(["-static", "-O1", "-o"])
            .arg(&program)
            .arg(source)
            .status()?
            .success()
    );
    let mut layer = tar::Builder::new(Vec::new());
    layer.append_path_with_name(&program, "probe")?;
    fs::set_permissions(&program, fs::Permissions::from_mode(0o4755))?;
    layer.append_path_with_name(&program, "probe-of-root")?;
    Ok(layer.into_inner()?)
}

/// Guards against GHSA-6fw5-f8r9-fgfm: a CPU's heat tells what others do.
#[test]
#[ignore = "needs root"]
fn a_container_is_confined() {
    isolated(async {
        // As for a daemon that was started with nohup. A container's programs must not inherit it.
        // SAFETY: this sets no handler.
        unsafe { libc::signal(libc::SIGQUIT, libc::SIG_IGN) };
        let (node, driver) = Node::new().await?;
        let image = TestImage::from_layer("shoal-test/probe:latest", &probe_layer()?)?;
        driver.load_image(&mut &image.archive[..]).await?;
        let mut plan = node.plan(1, "");
        plan.spec.image.clone_from(&image.reference);
        plan.spec.command = vec!["/probe".to_owned()];
        let answers = output(&driver, &plan).await?;
        for (call, want) in [
            ("mount", "EPERM"),
            ("unshare-user", "EPERM"),
            ("unshare-mounts", "EPERM"),
            ("clone-user", "EPERM"),
            ("clone3", "ENOSYS"),
            ("setns", "EPERM"),
            ("keyctl", "EPERM"),
            ("add_key", "EPERM"),
            ("bpf", "EPERM"),
            ("perf_event_open", "EPERM"),
            ("io_uring_setup", "EPERM"),
            ("open_by_handle_at", "EPERM"),
            ("init_module", "EPERM"),
            ("reboot", "EPERM"),
            ("settimeofday", "EPERM"),
            ("vsock", "EPERM"),
            ("alg", "EPERM"),
            ("newer-than-known", "ENOSYS"),
            ("socket", "OK"),
            ("device-in-root", "EPERM"),
            ("device-in-dev", "EPERM"),
            ("null", "OK"),
            ("write-proc-sys", "EROFS"),
            ("groups-written", "0"),
            ("read-cgroup", "OK"),
        ] {
            assert!(
                answers.contains(&format!("{call} {want}")),
                "{call} is not {want}: {answers:#?}"
            );
        }

        if !cgroup::is_unified() {
            let mut plan = ContainerPlan {
                task: node.plan(3, "").task,
                ..plan.clone()
            };
            plan.spec.capability_add = ["SYS_ADMIN", "SYS_TIME"].map(str::to_owned).to_vec();
            let answers = output(&driver, &plan).await?;
            for want in [
                "unshare-mounts OK",
                "keyctl EPERM",
                "reboot EPERM",
                "init_module EPERM",
            ] {
                assert!(
                    answers.contains(&want.to_owned()),
                    "no {want}: {answers:#?}"
                );
            }
            driver.remove(plan.task).await?;
        }

        let mut plan = node.plan(2, "grep -E '^(Seccomp|NoNewPrivs|CapEff|CapBnd|Groups|SigIgn):' /proc/self/status; cat /proc/keys; ls /sys/firmware /sys/fs/cgroup/systemd; ls /sys/devices/system/cpu/cpu0/thermal_throttle; ls /proc/self/fd; ps; cat /proc/1/mountinfo | grep -c shm");
        plan.spec.user = "65534".to_owned();
        let answers = output(&driver, &plan).await?;
        assert!(answers.contains(&"Seccomp:\t2".to_owned()), "{answers:#?}");
        let ignored = answers
            .iter()
            .find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:\t")?, 16).ok());
        // The C library keeps signals 32 and 33 for itself, and lets nobody change them.
        assert_eq!(
            ignored.map(|signals| signals & !(0b11 << 31)),
            Some(0),
            "{answers:#?}"
        );
        assert!(
            !answers
                .iter()
                .any(|line| line.contains("_throttle_") || line.contains(".slice")),
            "{answers:#?}"
        );
        assert!(
            answers.contains(&"NoNewPrivs:\t0".to_owned()),
            "{answers:#?}"
        );
        assert!(
            answers.contains(&"CapEff:\t0000000000000000".to_owned()),
            "{answers:#?}"
        );
        assert!(
            answers.contains(&"CapBnd:\t00000000a80425fb".to_owned()),
            "Docker's default capabilities: {answers:#?}"
        );
        assert!(
            !answers
                .iter()
                .any(|line| line.contains("keyring") || line.contains("supervise")),
            "{answers:#?}"
        );
        driver.remove(plan.task).await?;
        node.close(driver).await
    });
}

#[cfg(target_arch = "x86_64")]
#[test]
#[ignore = "needs root"]
fn the_end_of_a_32_bit_program_says_what_to_do() {
    isolated(async {
        let (node, driver) = Node::new().await?;
        let image = TestImage::from_layer("shoal-test/probe:latest", &probe_layer()?)?;
        driver.load_image(&mut &image.archive[..]).await?;
        let mut plan = node.plan(1, "");
        plan.spec.image = image.reference;
        plan.spec.command = ["/probe", "foreign"].map(str::to_owned).to_vec();
        start(&driver, &plan).await?;
        let exit = driver.wait(plan.task).await?;
        ensure!(
            exit.code == 159 && exit.error.contains("32-bit programs need"),
            "{exit:?}"
        );
        node.close(driver).await
    });
}

#[test]
#[ignore = "needs root"]
fn a_set_user_id_program_gains_the_rights_of_its_owner_unless_that_is_ruled_out() {
    isolated(async {
        let (node, driver) = Node::new().await?;
        let image = TestImage::from_layer("shoal-test/probe:latest", &probe_layer()?)?;
        driver.load_image(&mut &image.archive[..]).await?;
        for (number, no_new_privileges, want) in [
            (1, false, "user 1000 acts as 0"),
            (2, true, "user 1000 acts as 1000"),
        ] {
            let mut plan = node.plan(number, "");
            plan.spec.image.clone_from(&image.reference);
            plan.spec.command = ["/probe-of-root", "rights"].map(str::to_owned).to_vec();
            plan.spec.user = "1000".to_owned();
            plan.spec.privileges = Some(Privileges {
                no_new_privileges,
                ..Privileges::default()
            });
            let answers = output(&driver, &plan).await?;
            ensure!(answers == [want], "{answers:?}");
            driver.remove(plan.task).await?;
        }
        node.close(driver).await
    });
}

#[test]
#[ignore = "needs root"]
fn containers_outlive_the_daemon_and_are_found_again() {
    isolated(async {
        let (node, driver) = Node::new().await?;
        let runs = node.plan(1, "trap 'exit 4' TERM; echo up; sleep 1000 & wait");
        let ended = node.plan(2, "exit 9");
        let created = node.plan(3, "exit 0");
        let running = start(&driver, &runs).await?;
        start(&driver, &ended).await?;
        driver.wait(ended.task).await?;
        driver.prepare(&created).await?;
        drop(driver);

        let driver = node.open().await?;
        let states: BTreeMap<TaskId, FoundState> = driver
            .list()
            .await?
            .into_iter()
            .map(|found| (found.task, found.state))
            .collect();
        ensure!(
            states[&runs.task] == FoundState::Running(running.clone()),
            "{states:?} is not {running:?}"
        );
        ensure!(states[&ended.task] == FoundState::exited(9), "{states:?}");
        ensure!(states[&created.task] == FoundState::Created, "{states:?}");
        let other = start(&driver, &node.plan(4, "sleep 1000")).await?;
        ensure!(
            other.address != running.address,
            "an address was given twice: {other:?}"
        );
        let (exit, stopped) = tokio::join!(driver.wait(runs.task), driver.stop(runs.task));
        stopped?;
        ensure!(exit?.code == 4);
        driver.start(created.task).await?;
        ensure!(driver.wait(created.task).await?.code == 0);
        node.close(driver).await
    });
}

fn check(line: &str) -> Option<Healthcheck> {
    let test = ["CMD-SHELL", line].map(str::to_owned).to_vec();
    Some(Healthcheck {
        test,
        interval: 100_000_000,
        retries: 1,
        ..Healthcheck::default()
    })
}

#[test]
#[ignore = "needs root"]
fn output_is_bounded_and_never_blocks() {
    isolated(async {
        let (node, driver) = Node::new().await?;
        let plan = node.plan(1, "busybox seq 1 6000000; echo last >&2");
        let lines = output(&driver, &plan).await?;
        ensure!(
            lines.contains(&"6000000".to_owned()) && lines.contains(&"last".to_owned()),
            "the newest lines are kept"
        );
        ensure!(
            !lines.contains(&"1".to_owned()),
            "the oldest lines are gone"
        );
        let bytes: u64 = fs::read_dir(node.container(&plan))?
            .filter_map(|entry| entry.ok()?.metadata().ok())
            .filter(std::fs::Metadata::is_file)
            .map(|metadata| metadata.len())
            .sum();
        ensure!(bytes <= 31 << 20, "{bytes} bytes of files");
        node.close(driver).await
    });
}

#[test]
#[ignore = "needs root"]
fn a_container_that_writes_too_much_is_ended_and_its_files_are_removed() {
    isolated(async {
        let (node, driver) = Node::new().await?;
        drop(driver);
        let driver = EmbeddedDriver::open_with_new_storage(EmbeddedConfig {
            write_limit_bytes: 4 << 20,
            ..node.config()
        })
        .await?;
        let write = |file: &str| {
            format!("busybox dd if=/dev/zero of={file} bs=1M count=5; busybox sleep 1000")
        };
        let mut modest = node.plan(1, &write("/data/file"));
        let greedy = node.plan(2, &write("/file"));
        let source = "data".to_owned();
        let target = "/data".to_owned();
        modest.spec.mounts.push(Mount {
            kind: MountKind::Volume,
            source,
            target,
            ..Mount::default()
        });
        start(&driver, &modest).await?;
        let written = node.data.path().join("volumes/data/_data/file");
        let deadline = Instant::now() + TIMEOUT;
        while !fs::metadata(&written).is_ok_and(|file| file.len() == 5 << 20) {
            ensure!(Instant::now() < deadline, "the volume was not written");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        start(&driver, &greedy).await?;
        let exit = tokio::select! {
            biased;
            exit = driver.wait(modest.task) => anyhow::bail!("its volume counted: {exit:?}"),
            exit = tokio::time::timeout(TIMEOUT, driver.wait(greedy.task)) => exit??,
        };
        ensure!(
            exit.code == 137 && exit.error.starts_with("wrote more than 4MiB"),
            "{exit:?}"
        );
        ensure!(
            fs::read_dir(node.container(&greedy).join("upper"))?.count() == 0,
            "its files are left"
        );
        ensure!(
            BundleDir(node.container(&modest)).exit()?.is_none(),
            "its neighbour has ended"
        );
        node.close(driver).await
    });
}

#[test]
#[ignore = "needs root"]
fn a_read_only_container_writes_nowhere() {
    isolated(async {
        let (node, driver) = Node::new().await?;
        let names = "/file /etc/hosts /etc/hostname /etc/resolv.conf";
        let script = format!(
            "for name in {names}; do (echo a >> $name) 2> /dev/null && echo $name; done; echo end"
        );
        let mut plan = node.plan(1, &script);
        let lines = output(&driver, &plan).await?;
        ensure!(
            lines == names.split(' ').chain(["end"]).collect::<Vec<_>>(),
            "{lines:?}"
        );
        plan = node.plan(2, &script);
        plan.spec.read_only = true;
        let lines = output(&driver, &plan).await?;
        ensure!(lines == ["end"], "{lines:?}");
        node.close(driver).await
    });
}

#[test]
#[ignore = "needs root"]
fn a_container_does_not_inherit_the_daemons_oom_score() {
    isolated(async {
        let (node, driver) = Node::new().await?;
        let score = Path::new("/proc/self/oom_score_adj");
        let before = fs::read_to_string(score)?;
        fs::write(score, "100")?; // root of a container may not lower it
        let lines = output(&driver, &node.plan(1, "cat /proc/self/oom_score_adj")).await;
        fs::write(score, before)?;
        ensure!(lines? == ["0"]);
        node.close(driver).await
    });
}

#[test]
#[ignore = "needs root"]
fn resource_limits_are_enforced() {
    isolated(async {
        let (node, driver) = Node::new().await?;
        let mut plan = node.plan(1, "x=$(busybox yes | busybox head -c 200000000); echo $x");
        plan.limits.memory_bytes = 32 << 20;
        start(&driver, &plan).await?;
        let exit = tokio::time::timeout(TIMEOUT, driver.wait(plan.task)).await??;
        ensure!(
            exit.code == 137 && exit.error == "out of memory",
            "{exit:?}"
        );

        if cgroup::limits_swap() {
            let line = "cat /sys/fs/cgroup/memory/memory.memsw.limit_in_bytes || cat /sys/fs/cgroup/memory.swap.max";
            let mut plan = node.plan(3, line);
            plan.limits.memory_bytes = 32 << 20;
            let want = if cgroup::is_unified() {
                32 << 20
            } else {
                64 << 20
            };
            ensure!(
                output(&driver, &plan).await?.last() == Some(&want.to_string()),
                "as much swap as memory"
            );
        }

        let mut plan = node.plan(
            2,
            "for i in 1 2 3 4 5 6 7 8 9; do sleep 2 & done; echo forked",
        );
        plan.limits.pids = 4;
        let lines = output(&driver, &plan).await?;
        ensure!(
            lines.iter().any(|line| line.contains("can't fork")),
            "{lines:?}"
        );

        drop(driver);
        let driver = EmbeddedDriver::open_with_new_storage(EmbeddedConfig {
            processes: 7,
            ..node.config()
        })
        .await?;
        for (number, own, want) in [(4, 0, "7"), (5, 9, "9")] {
            let mut plan = node.plan(
                number,
                "cat /sys/fs/cgroup/pids/pids.max || cat /sys/fs/cgroup/pids.max",
            );
            plan.limits.pids = own;
            let lines = output(&driver, &plan).await?;
            ensure!(
                lines.iter().any(|line| line == want),
                "the node's limit counts without the service's: {lines:?}"
            );
        }
        node.close(driver).await
    });
}

/// Sends a request to a web server, which may not listen yet.
fn get(address: std::net::IpAddr) -> anyhow::Result<String> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match TcpStream::connect((address, 80)) {
            Ok(mut stream) => {
                stream.write_all(b"GET /name HTTP/1.0\r\n\r\n")?;
                let mut text = String::new();
                stream.read_to_string(&mut text)?;
                return Ok(text);
            }
            Err(error)
                if error.kind() == std::io::ErrorKind::ConnectionRefused
                    && Instant::now() < deadline =>
            {
                std::thread::sleep(Duration::from_millis(5));
            }
            Err(error) => return Err(error.into()),
        }
    }
}

#[test]
#[ignore = "needs root"]
fn nodes_of_one_machine_do_not_collide_and_reach_their_containers() {
    isolated(async {
        let image = TestImage::build()?;
        let nodes = [0, 1, 2].map(|_| async {
            let (node, driver) = Node::new().await?;
            let mut plan = node.plan(
                1,
                "hostname > /tmp/name; exec busybox httpd -f -p 80 -h /tmp",
            );
            plan.spec.hostname = format!("web-{}", node.identity.id.short());
            plan.spec.user = "65534".to_owned();
            let running = start(&driver, &plan).await?;
            anyhow::Ok((node, driver, plan, running))
        });
        let nodes = futures::future::try_join_all(nodes).await?;
        for (_, _, plan, running) in &nodes {
            let answer =
                tokio::task::block_in_place(|| get(running.address.context("no address")?))?;
            ensure!(answer.contains(&plan.spec.hostname), "{answer}");
        }
        for (node, driver, plan, _) in nodes {
            // The next container gets the same address. This must not confuse neighbours that remember the first one.
            driver.remove(plan.task).await?;
            let again = start(
                &driver,
                &ContainerPlan {
                    task: TaskId(plan.task.0 + 1),
                    ..plan.clone()
                },
            )
            .await?;
            let answer =
                tokio::task::block_in_place(|| get(again.address.context("no address")?))?;
            ensure!(answer.contains(&plan.spec.hostname), "{answer}");
            let refused = driver.remove_image(&image.reference, false).await;
            ensure!(
                matches!(refused, Err(DriverError::Refused(_))),
                "{refused:?}"
            );
            driver.remove(TaskId(plan.task.0 + 1)).await?;
            driver.remove_image(&image.reference, false).await?;
            ensure!(driver.images().await?.is_empty());
            node.close(driver).await?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn leftovers_of_another_node_or_a_crash_are_removed() {
    isolated(async {
        let (node, driver) = Node::new().await?;
        let plan = node.plan(1, "sleep 1000");
        start(&driver, &plan).await?;
        drop(driver);
        let containers = node.data.path().join("containers");
        fs::create_dir_all(containers.join("partial-abc/upper"))?;
        fs::create_dir_all(containers.join("removed-abc/upper"))?;
        let state = node.state(&plan)?;
        let mut config = node.config();
        config.cluster = shoal_protocol::ClusterId(1);
        let driver = EmbeddedDriver::open_with_new_storage(config).await?;
        ensure!(driver.list().await?.is_empty());
        ensure!(
            !state.container.is_alive()?,
            "a container of another cluster still runs"
        );
        node.close(driver).await
    });
}

#[test]
#[ignore = "needs root"]
fn without_root_it_names_the_other_driver() {
    let run = std::thread::spawn(|| {
        let nobody = rustix::process::Uid::from_raw(65534);
        rustix::thread::set_thread_res_uid(nobody, nobody, nobody).unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(async {
            let config = EmbeddedConfig {
                data_dir: "/nonexistent".into(),
                node: NodeId(1),
                cluster: shoal_protocol::ClusterId(1),
                hostname: "node".to_owned(),
                container_pool: "10.212.0.0/16".parse().expect("a range of addresses"),
                registries: Default::default(),
                overlay: Overlay::start(NodeId(1), Handle::current(), OverlayMetrics::default())
                    .unwrap(),
                supervisor_exe: Path::new("/nonexistent").to_owned(),
                processes: 0,
                write_limit_bytes: 0,
                reserved_memory_bytes: None,
                cdi_directories: Vec::new(),
            };
            EmbeddedDriver::open_with_new_storage(config)
                .await
                .err()
                .map(|error| error.to_string())
        })
    });
    let error = run.join().unwrap().expect("refused");
    assert!(
        error.contains("root") && error.contains("--driver docker"),
        "{error}"
    );
}

#[test]
#[ignore = "needs root"]
fn many_containers_start_and_end() {
    isolated(async {
        let (node, driver) = Node::new().await?;
        let mut times = Vec::new();
        for number in 0..30 {
            let plan = node.plan(number, "exit 0");
            let began = Instant::now();
            driver.prepare(&plan).await?;
            let prepared = began.elapsed();
            driver.start(plan.task).await?;
            let started = began.elapsed();
            driver.wait(plan.task).await?;
            let ended = began.elapsed();
            driver.remove(plan.task).await?;
            times.push((began.elapsed(), prepared, started, ended));
        }
        times.sort_unstable();
        println!(
            "removed, prepared, started, ended, each since the beginning: median {:?}, worst {:?}",
            times[15], times[29]
        );

        let began = Instant::now();
        let plans: Vec<ContainerPlan> = (100..200)
            .map(|number| node.plan(number, "sleep 1000"))
            .collect();
        futures::stream::iter(&plans)
            .map(|plan| start(&driver, plan))
            .buffer_unordered(8)
            .collect::<Vec<_>>()
            .await;
        println!(
            "100 containers, 8 at a time: started after {:?}",
            began.elapsed()
        );
        ensure!(
            driver
                .list()
                .await?
                .iter()
                .filter(|found| matches!(found.state, FoundState::Running(_)))
                .count()
                == 100
        );
        let state = node.state(&plans[50])?;
        let memory = fs::read_to_string(format!("/proc/{}/smaps_rollup", state.supervisor.pid))?;
        println!(
            "a supervisor: {}",
            memory
                .lines()
                .filter(|line| line.starts_with("Rss")
                    || line.starts_with("Pss:")
                    || line.starts_with("Private"))
                .collect::<Vec<_>>()
                .join(", ")
        );
        let began = Instant::now();
        node.close(driver).await?;
        println!(
            "100 containers removed one by one after {:?}",
            began.elapsed()
        );
        // Ten times as long as on an idle machine.
        ensure!(times[15].2 < Duration::from_millis(500), "{times:?}");
        Ok(())
    });
}
