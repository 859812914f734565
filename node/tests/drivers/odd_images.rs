//! Images as builders write them: each row of the table makes one, and runs it on Docker Engine and on the embedded
//! driver. What its program sees has to be the same: arguments, variables, user, and the tree of files. Needs root,
//! busybox, and the engine that `scripts/test docker` starts.
//!
//! `SHOAL_ODD_IMAGES=TEXT` tries only the rows whose name or builder has this text.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use futures::StreamExt;
use sha2::{Digest, Sha256};
use shoal_containers::conformance::test_node;
use shoal_containers::docker::{DockerConfig, DockerDriver};
use shoal_containers::driver::{Driver, LogQuery};
use shoal_containers::embedded::{EmbeddedConfig, EmbeddedDriver};
use shoal_control::task::health::HealthStatus;
use shoal_control::task::{ContainerPlan, NodeIdentity};
use shoal_network::overlay::{Overlay, OverlayMetrics};
use shoal_protocol::record::SlotName;
use shoal_protocol::spec::{ContainerSpec, Limits, NodeNetwork};
use shoal_protocol::{NodeId, ServiceId, TaskId};
use tokio::runtime::Handle;
use tokio::time::timeout;

use self::image::Image;
use self::rows::{End, Row};

mod image;
mod rows;

/// Timeout for a call of a driver, far longer than any takes.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of images that are tried at the same time, each on both drivers.
const CONCURRENT_ROWS: usize = 4;
/// Number of lines that are shown of an image that differs.
const DIFFERENCES_SHOWN: usize = 10;
/// What the program prints when it waits for a signal.
const READY: &str = "ready";
/// Entries that are newer than this were not made by the builder. In seconds since 1970.
const NEW_SINCE: u64 = 1_700_000_000;

/// The two drivers, for one node.
struct Drivers {
    engine: DockerDriver,
    own: EmbeddedDriver,
    node: NodeIdentity,
}

impl Drivers {
    async fn open(data: &Path) -> anyhow::Result<Self> {
        let host = std::env::var("SHOAL_TEST_DOCKER_HOST").context(
            "SHOAL_TEST_DOCKER_HOST is not set: `scripts/test docker` starts an engine; by hand: `scripts/engine up DIR` and \
             SHOAL_TEST_DOCKER_HOST=unix://DIR/docker.sock",
        )?;
        let mut node = test_node();
        // Names on the host begin with the node's identifier. Identifiers from the same moment begin alike, so a hash
        // is used.
        node.id = NodeId::from_public_key(&Sha256::digest(node.id.to_string()).into());
        let overlay = Overlay::start(node.id, Handle::current(), OverlayMetrics::default())?;
        let hostname = node.hostname.clone();
        let docker = DockerConfig {
            host: Some(host),
            node: node.id,
            cluster: Some(node.cluster),
            hostname: hostname.clone(),
            data_dir: data.to_owned(),
            container_pool: "10.213.0.0/16".parse()?,
            overlay: overlay.clone(),
        };
        let embedded = EmbeddedConfig {
            data_dir: data.to_owned(),
            node: node.id,
            cluster: node.cluster,
            hostname,
            container_pool: "10.213.0.0/16".parse()?,
            registries: Default::default(),
            overlay,
            supervisor_exe: env!("CARGO_BIN_EXE_shoald").into(),
            processes: 0,
            write_limit_bytes: 0,
            reserved_memory_bytes: None,
            cdi_directories: Vec::new(),
        };
        Ok(Self {
            engine: DockerDriver::connect(docker).await?,
            own: EmbeddedDriver::open_with_new_storage(embedded).await?,
            node,
        })
    }

    /// Runs the image of a row on both sides, and checks that they differ in nothing but what the row lists.
    async fn compare(&self, number: usize, row: &Row) -> anyhow::Result<()> {
        let mut image = Image::new()?;
        (row.make)(&mut image);
        let reference = format!("odd/{number}:1");
        let archive = image.archive(&reference)?;
        let plan = self.plan(
            number,
            ContainerSpec {
                image: reference,
                ..image.spec
            },
        );
        let (engine, own) = tokio::join!(
            observe(&self.engine, &archive, &plan, row.end),
            observe(&self.own, &archive, &plan, row.end)
        );
        let engine = engine.context("Docker Engine")?;
        let own = own.context("shoal")?;
        for text in row.shows {
            ensure!(
                engine.shows(text),
                "Docker Engine does not show {text:?}: {engine:#?}"
            );
        }
        let only = |one: &Observed, other: &Observed, side: &str| {
            one.lines
                .difference(&other.lines)
                .map(|line| format!("{side} {line}"))
                .collect::<Vec<_>>()
        };
        let mut differences = [only(&engine, &own, "-"), only(&own, &engine, "+")].concat();
        for (text, reason) in row.differs {
            ensure!(
                differences.iter().any(|line| line.contains(text)),
                "both are equal in {text:?}, although {reason}"
            );
        }
        differences.retain(|line| !row.differs.iter().any(|(text, _)| line.contains(text)));
        let count = differences.len();
        differences.truncate(DIFFERENCES_SHOWN);
        let errors = [engine.error, own.error]
            .map(Option::unwrap_or_default)
            .join("\n  ");
        ensure!(
            count == 0,
            "{count} differences, Docker Engine (-) and shoal (+):\n  {}\n  {errors}",
            differences.join("\n  ")
        );
        Ok(())
    }

    fn plan(&self, number: usize, spec: ContainerSpec) -> ContainerPlan {
        ContainerPlan {
            task: TaskId(self.node.id.0.wrapping_add(number as u128)),
            service: ServiceId(7),
            service_name: "odd".to_owned(),
            slot: SlotName::Replica(1),
            node: self.node.id,
            name: format!("odd.1.{number}.{}", self.node.id),
            spec,
            stop_grace: CALL_TIMEOUT,
            files: Vec::new(),
            network: NodeNetwork::None,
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
}

/// What the program of an image has printed, and how it ended.
#[derive(Debug, Default)]
struct Observed {
    lines: BTreeSet<String>,
    /// Why the driver refused the image, in its own words.
    error: Option<String>,
}

impl Observed {
    fn shows(&self, text: &str) -> bool {
        self.lines.iter().any(|line| line.contains(text))
    }
}

/// Loads an image and runs it to its end.
async fn observe(
    driver: &dyn Driver,
    mut archive: &[u8],
    plan: &ContainerPlan,
    end: End,
) -> anyhow::Result<Observed> {
    let run = async {
        driver.load_image(&mut archive).await?;
        driver.prepare(plan).await?;
        driver.start(plan.task).await
    };
    let seen = match timeout(CALL_TIMEOUT, run)
        .await
        .context("it does not start")?
    {
        Err(error) => Observed {
            lines: ["refused".to_owned()].into(),
            error: Some(error.to_string()),
        },
        Ok(_) => timeout(CALL_TIMEOUT, run_to_exit(driver, plan.task, end))
            .await
            .context("it does not end")??,
    };
    driver.remove(plan.task).await?;
    Ok(seen)
}

async fn run_to_exit(driver: &dyn Driver, task: TaskId, end: End) -> anyhow::Result<Observed> {
    let mut seen = Observed::default();
    match end {
        End::ByItself => {}
        End::Stopped => {
            while !lines(driver, task).await?.iter().any(|line| line == READY) {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            driver.stop(task).await?;
        }
        End::Checked => {
            let health = driver.health(task, Some(HealthStatus::Starting)).await?;
            let health = health
                .map(|report| format!("health {:?}: {}", report.status, report.output.trim_end()));
            seen.lines
                .insert(health.unwrap_or_else(|| "no health check".to_owned()));
            return Ok(seen);
        }
    }
    let exit = driver.wait(task).await?;
    seen.lines = lines(driver, task)
        .await?
        .iter()
        .map(|line| comparable(line))
        .collect();
    seen.lines.insert(format!("exit {}", exit.code));
    Ok(seen)
}

async fn lines(driver: &dyn Driver, task: TaskId) -> anyhow::Result<Vec<String>> {
    let lines: Vec<_> = driver
        .logs(task, LogQuery::default())
        .await?
        .collect()
        .await;
    lines
        .into_iter()
        .map(|line| {
            Ok(String::from_utf8_lossy(&line?.bytes)
                .trim_end_matches('\n')
                .to_owned())
        })
        .collect()
}

/// Returns a line without what depends on the moment or the file system: the time of new files, and sizes and links of
/// directories.
fn comparable(line: &str) -> String {
    let fields: Vec<&str> = line.splitn(8, '|').collect();
    let [kind, mode, owner, device, mut size, mut links, time, name] = fields[..] else {
        return line.to_owned();
    };
    let time = if time.parse::<u64>().is_ok_and(|time| time > NEW_SINCE) {
        "new"
    } else {
        time
    };
    if kind == "entry directory" {
        (size, links) = ("", "");
    }
    if ["/etc/hosts", "/etc/hostname", "/etc/resolv.conf"].contains(&name) {
        size = "";
    }
    [kind, mode, owner, device, size, links, time, name].join(" ")
}

#[test]
#[ignore = "needs root and Docker Engine"]
fn odd_images_run_as_with_docker_engine() {
    // SAFETY: only the network is separated; file descriptor tables stay shared.
    unsafe { rustix::thread::unshare_unsafe(rustix::thread::UnshareFlags::NEWNET) }
        .expect("tests need root");
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build();
    runtime
        .expect("threads can be made")
        .block_on(compare_all())
        .expect("the same on both sides");
}

async fn compare_all() -> anyhow::Result<()> {
    let only = std::env::var("SHOAL_ODD_IMAGES").unwrap_or_default();
    let chosen = |row: &Row| row.name.contains(&only) || row.builder.contains(&only);
    let rows: Vec<Row> = rows::all().into_iter().filter(chosen).collect();
    ensure!(
        !rows.is_empty(),
        "no row has {only:?} in its name or builder"
    );
    let data = tempfile::tempdir()?;
    let drivers = Drivers::open(data.path()).await?;
    let one = async |(number, row): (usize, &Row)| {
        let compared = drivers.compare(number, row).await;
        compared
            .err()
            .map(|error| format!("{}, {}: {error:#}", row.builder, row.name))
    };
    let failed: Vec<String> = futures::stream::iter(rows.iter().enumerate())
        .map(one)
        .buffer_unordered(CONCURRENT_ROWS)
        .filter_map(async |failed| failed)
        .collect()
        .await;
    drivers.engine.close().await?;
    drivers.own.close().await?;
    ensure!(
        failed.is_empty(),
        "{} of {} images differ:\n{}",
        failed.len(),
        rows.len(),
        failed.join("\n")
    );
    Ok(())
}
