//! Services with GPUs see the same as under Docker Engine, and follow their devices. The CDI file in `tests/compose/gpus`
//! describes stand-ins.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use rustix::fs::{CWD, FileType, Mode, makedev, mknodat};
use shoal_tests::lab::{Driver, Lab, Node, debian_image, repository};
use shoal_tests::wait::{wait_for, wait_until};

use super::compose::Compose;
use crate::services::deploy::laptop::Laptop;
use crate::{START_WAIT, WAIT, check, cluster};

const SERVICES: [&str; 3] = ["all", "first", "second"];

fn fixture(name: &str) -> PathBuf {
    repository().join("tests/compose/gpus").join(name)
}

/// Creates the driver's files in a directory, and the CDI file in its subdirectory `cdi`.
fn install_driver(host: &Path) -> Result<()> {
    // Containers may not open loop-control and fuse unless a rule allows it. Opening them has no effect.
    for (name, minor) in [("nvidia0", 237), ("nvidia1", 229)] {
        let mode = Mode::from_raw_mode(0o644);
        mknodat(
            CWD,
            host.join(name),
            FileType::CharacterDevice,
            mode,
            makedev(10, minor),
        )?;
    }
    fs::write(host.join("libcuda.so.570"), "the library\n")?;
    fs::write(host.join("persistenced"), "")?;
    fs::copy(fixture("hook.sh"), host.join("hook.sh"))?;
    fs::copy(fixture("probe.sh"), host.join("nvidia-smi"))?;

    let spec = fs::read_to_string(fixture("nvidia.yaml"))?;
    fs::create_dir(host.join("cdi"))?;
    Ok(fs::write(
        host.join("cdi/nvidia.yaml"),
        spec.replace("HOST", &host.to_string_lossy()),
    )?)
}

fn report(logs: impl Fn() -> Result<String>) -> Result<String> {
    wait_for("the probe has reported", WAIT, || {
        Ok(Some(logs()?).filter(|text| text.ends_with("end\n")))
    })
    .map(|(text, _)| text)
}

/// Returns what each service sees under Docker Engine.
fn with_compose(host: &Path) -> Result<Vec<String>> {
    let compose = Compose::start(&debian_image("busybox", &[])?, Some(&host.join("cdi")))?;
    let file = fs::read_to_string(fixture("compose.yml"))?
        .replace("gpus: all", "devices: [nvidia.com/gpu=all]")
        .replace(
            "driver: nvidia, count: 1",
            "driver: cdi, device_ids: [nvidia.com/gpu=0]",
        );
    fs::write(compose.project().join("compose.yml"), file)?;

    compose.run(&["up", "--detach"])?;
    let reports =
        SERVICES.map(|service| report(|| compose.run(&["logs", "--no-log-prefix", service])));
    reports.into_iter().collect()
}

/// Returns the directory from which a node reads CDI files, which is empty at first.
fn restart_with_cdi(node: Node<'_>) -> Result<PathBuf> {
    let directory = node.dir().join("engine/cdi");
    fs::create_dir_all(&directory)?;

    node.stop()?;
    if node.lab.config.driver == Driver::Docker {
        node.restart_engine()?;
    }
    node.start_with(&[format!("--cdi-spec-dir={}", directory.display())])?;
    node.wait_answers(START_WAIT)?;
    Ok(directory)
}

fn nodes_of(lab: &Lab, service: &str) -> Result<String> {
    let format = "{{.Node}} {{.Error}}";
    let args = [
        "service",
        "ps",
        "--no-trunc",
        "-f",
        "desired-state=running",
        "--format",
        format,
        service,
    ];
    Ok(lab.node(1).shoal().ok(&args)?.trim().to_owned())
}

fn run_on_gpus(lab: &Lab) -> Result<()> {
    let host = tempfile::tempdir()?;
    install_driver(host.path())?;
    let want = with_compose(host.path())?;
    println!("{}", want.join("\n"));
    ensure!(want[0].contains("the library\nvariable: void"), "{want:?}");

    let directories = [
        restart_with_cdi(lab.node(2))?,
        restart_with_cdi(lab.node(3))?,
    ];
    let add_gpus = |node: usize| -> Result<()> {
        fs::copy(
            host.path().join("cdi/nvidia.yaml"),
            directories[node - 2].join("nvidia.yaml"),
        )?;
        let inspect = ["node", "inspect", "--pretty", &format!("n{node}")];
        wait_until("the node offers its GPUs", WAIT, || {
            Ok(lab
                .node(1)
                .shoal()
                .ok(&inspect)?
                .contains("Devices:\n nvidia.com/gpu=0\n"))
        })
        .map(drop)
    };
    wait_until("all nodes are ready", WAIT, || lab.all_ready())?;
    let laptop = Laptop::new(lab, &lab.load_packages("busybox", &[])?)?;
    laptop.write("compose.yml", &fs::read_to_string(fixture("compose.yml"))?)?;

    let plan = laptop.stack(&["deploy", "--dry-run"])?;
    let reason = "app_all will not start: no suitable node (missing GPU or CDI device on 3 nodes)";
    ensure!(plan.stderr.contains(reason), "{plan:?}");

    add_gpus(3)?;
    laptop.deploy(&[])?;
    for (service, want) in SERVICES.into_iter().zip(&want) {
        let service = format!("app_{service}");
        ensure!(nodes_of(lab, &service)? == "n3");
        let seen = report(|| laptop.shoal.ok(&["logs", "--raw", &service]))?;
        // Docker Engine 28 drops the file's additional groups.
        let want = match lab.config.driver {
            Driver::Embedded => want.replace("\nend\n", " 44\nend\n"),
            Driver::Docker => want.clone(),
        };
        ensure!(
            seen == want,
            "{service} sees:\n{seen}\nbut with Compose:\n{want}"
        );
    }

    lab.cut(&[3])?;
    lab.node(3).crash()?;
    wait_until("the task says why it waits", WAIT, || {
        Ok(nodes_of(lab, "app_all")?.contains("missing GPU or CDI device on 2 nodes"))
    })?;
    add_gpus(2)?;
    wait_until("the service has followed its device", WAIT, || {
        laptop
            .shoal
            .ok(&["exec", "app_all", "test", "-c", "/dev/nvidia1"])?;
        Ok(nodes_of(lab, "app_all")? == "n2")
    })?;

    fail_hook(lab, host.path())
}

fn fail_hook(lab: &Lab, host: &Path) -> Result<()> {
    let hook = "#!/bin/sh\necho 'libcuda.so.570 is missing' >&2\nexit 1\n";
    fs::write(host.join("hook.sh"), hook)?;
    let shoal = lab.node(1).shoal();
    shoal.ok(&["service", "update", "--detach", "--force", "app_all"])?;

    let errors = ["service", "ps", "--no-trunc", "app_all"];
    wait_until("the task's error has the hook's message", WAIT, || {
        Ok(shoal.ok(&errors)?.contains("libcuda.so.570 is missing"))
    })
    .map(drop)
}

fn with_driver(driver: Driver) -> Result<()> {
    let cluster = cluster(3, driver, |_| {})?;
    cluster.form()?;
    check(&cluster, run_on_gpus(&cluster))
}

#[test]
#[ignore = "needs root, the newest Docker Engine and Docker Compose"]
fn services_get_and_follow_their_gpus_with_the_embedded_driver() -> Result<()> {
    with_driver(Driver::Embedded)
}

#[test]
#[ignore = "needs root, the newest Docker Engine and Docker Compose"]
fn services_get_and_follow_their_gpus_with_the_docker_driver() -> Result<()> {
    with_driver(Driver::Docker)
}
