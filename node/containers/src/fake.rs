//! A fake driver for tests: containers are tokio tasks that interpret a tiny subset of the shell language.
//!
//! It passes the same test suite as the real drivers. The image determines how a container behaves: see [`Behaviour`].
//! Clones share their containers, like several clients of one engine, so containers survive when a test restarts the
//! daemon.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::stream::BoxStream;
use parking_lot::{Mutex, MutexGuard};
use shoal_control::network::routes::EnginePorts;
use shoal_control::task::health::{HealthStatus, Policy};
use shoal_control::task::{ContainerPlan, FoundContainer, FoundState, Running};
use shoal_protocol::TaskId;
use shoal_protocol::credentials::registry_auth::RegistryAuth;
use shoal_protocol::docker_api::ContainerStats;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::sync::{mpsc, watch};

use self::logs::Output;
use crate::clock::wall_now;
use crate::driver::{
    Capacity, Driver, DriverError, Exit, HealthReport, ImageInfo, LogLine, LogQuery, PullProgress,
    RemovedImage, create_bind_sources,
};
use script::{Process, Signal};

mod archive;
mod health;
mod logs;
mod script;

/// Maximum size of an image archive in bytes; larger ones are refused.
pub const ARCHIVE_BYTES_MAX: u64 = 256 * 1024 * 1024;

/// Maximum number of pending signals per container; further ones are dropped, as the kernel does.
const SIGNALS_MAX: usize = 8;

/// Lowest process ID of a container. It is above what Linux assigns, so that it never names a real process.
const PID_MIN: u32 = 5_000_000;

/// The behaviour of a container, as determined by its image.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Behaviour {
    /// `fake/missing`: there is no such image. The same applies to any image that does not start with `fake/` and has
    /// not been loaded.
    Missing,
    /// `fake/far`: its pull never completes.
    EndlessPull,
    /// `fake/invalid`: its settings cannot work on any node.
    Invalid,
    /// `fake/refused`: this node cannot start it.
    Refused,
    /// `fake/broken`: the engine fails to start it.
    Broken,
    /// `fake/exit:3`: exits immediately with that code.
    Exit(i32),
    /// `fake/slow:100`: takes that many milliseconds to prepare.
    Slow(Duration),
    /// `fake/stubborn`: ignores its stop signal.
    IgnoresStop,
    /// Any other image: follows the plan's `sh -c SCRIPT`, or runs until its stop signal.
    Normal,
}

/// The calls that a test can make fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FakeCall {
    /// Calls of [`Driver::stop`].
    Stop,
    /// Calls of [`Driver::remove`].
    Remove,
    /// [`Driver::wait`], including calls in progress.
    Wait,
    /// Calls of [`Driver::list`].
    List,
}

/// A driver that simulates containers in memory.
#[derive(Clone)]
pub struct FakeDriver {
    hostname: String,
    capacity: Capacity,
    engine: Arc<Mutex<Engine>>,
    interrupted: watch::Sender<u64>,
}

#[derive(Default)]
struct Engine {
    images: BTreeMap<String, ImageInfo>,
    removed: BTreeSet<String>,
    containers: BTreeMap<TaskId, Container>,
    started: u32,
    faults: BTreeMap<FakeCall, u32>,
}

struct Container {
    id: String,
    plan: ContainerPlan,
    running: Option<Running>,
    signals: Option<mpsc::Sender<Signal>>,
    exit: watch::Sender<Option<Exit>>,
    output: Arc<Mutex<Output>>,
    /// Result of its health checks; `None` if it has none.
    health: watch::Sender<Option<HealthReport>>,
    /// A result that a test has forced for its checks, regardless of their command.
    forced_health: Arc<Mutex<Option<bool>>>,
}

impl FakeDriver {
    /// Creates a driver with no images or containers.
    pub fn new(hostname: &str, capacity: Capacity) -> Self {
        Self {
            hostname: hostname.to_owned(),
            capacity,
            engine: Arc::default(),
            interrupted: watch::Sender::new(0),
        }
    }

    /// Returns the tasks whose containers are running.
    pub fn running(&self) -> BTreeSet<TaskId> {
        self.lock()
            .containers
            .iter()
            .filter(|(_, container)| container.is_running())
            .map(|(task, _)| *task)
            .collect()
    }

    fn lock(&self) -> MutexGuard<'_, Engine> {
        self.engine.lock()
    }

    fn check_fault(&self, call: FakeCall) -> Result<(), DriverError> {
        match self.lock().faults.get_mut(&call) {
            Some(times) if *times > 0 => {
                *times -= 1;
                Err(failed(&format!("{call:?}").to_lowercase(), "told to fail"))
            }
            Some(_) | None => Ok(()),
        }
    }

    fn behaviour(&self, image: &str) -> Behaviour {
        let engine = self.lock();
        let Some(name) = image.strip_prefix("fake/") else {
            let is_loaded = engine.images.contains_key(image)
                || (!image.contains(':') && engine.images.contains_key(&format!("{image}:latest")));
            return if is_loaded {
                Behaviour::Normal
            } else {
                Behaviour::Missing
            };
        };

        let (name, tag) = name.split_once(':').unwrap_or((name, ""));
        match name {
            "missing" => Behaviour::Missing,
            "far" => Behaviour::EndlessPull,
            "invalid" => Behaviour::Invalid,
            "refused" => Behaviour::Refused,
            "broken" => Behaviour::Broken,
            "exit" => Behaviour::Exit(tag.parse().unwrap_or(0)),
            "slow" => Behaviour::Slow(Duration::from_millis(tag.parse().unwrap_or(0))),
            "stubborn" => Behaviour::IgnoresStop,
            _ if engine.removed.contains(image) => Behaviour::Missing,
            _ => Behaviour::Normal,
        }
    }
}

/// Fault injection, which released binaries do not include.
#[cfg(any(test, feature = "testing"))]
impl FakeDriver {
    /// Makes the next `times` calls of a kind fail.
    pub fn fail_next(&self, call: FakeCall, times: u32) {
        *self.lock().faults.entry(call).or_default() += times;
        if call == FakeCall::Wait {
            self.interrupted.send_modify(|count| *count += 1);
        }
    }

    /// Makes a container exit as if its process had crashed.
    pub fn crash(&self, task: TaskId, code: i32) {
        if let Some(container) = self.lock().containers.get(&task) {
            container.signal(Signal::Exit(code));
        }
    }

    /// Makes a container's health checks succeed or fail from now on, regardless of their command.
    pub fn set_health(&self, task: TaskId, is_healthy: bool) {
        if let Some(container) = self.lock().containers.get(&task) {
            *container.forced_health.lock() = Some(is_healthy);
        }
    }
}

#[async_trait]
impl Driver for FakeDriver {
    fn engine(&self) -> String {
        format!("fake {}", env!("CARGO_PKG_VERSION"))
    }

    fn engine_ports(&self) -> EnginePorts {
        EnginePorts::All
    }

    async fn close(&self) -> Result<(), DriverError> {
        for found in self.list().await? {
            self.remove(found.task).await?;
        }
        Ok(())
    }

    async fn check(&self) -> Result<std::path::PathBuf, DriverError> {
        Ok(std::env::temp_dir())
    }

    async fn capacity(&self) -> Result<Capacity, DriverError> {
        Ok(self.capacity.clone())
    }

    async fn has_image(&self, image: &str) -> Result<bool, DriverError> {
        Ok(!matches!(
            self.behaviour(image),
            Behaviour::Missing | Behaviour::EndlessPull
        ))
    }

    async fn pull(
        &self,
        image: &str,
        _: Option<&RegistryAuth>,
        arrived: &PullProgress,
    ) -> Result<(), DriverError> {
        if self.behaviour(image) == Behaviour::EndlessPull {
            arrived.send_replace((1, 4));
            return std::future::pending().await;
        }
        Err(DriverError::NotPulled {
            image: image.to_owned(),
            node: self.hostname.clone(),
            reason: "told to be missing".to_owned(),
        })
    }

    async fn prepare(&self, plan: &ContainerPlan) -> Result<String, DriverError> {
        match self.behaviour(&plan.spec.image) {
            Behaviour::Missing | Behaviour::EndlessPull => {
                return Err(DriverError::NoSuchImage {
                    image: plan.spec.image.clone(),
                    node: self.hostname.clone(),
                });
            }
            Behaviour::Invalid => {
                return Err(DriverError::Invalid("told to be invalid".to_owned()));
            }
            Behaviour::Slow(delay) => tokio::time::sleep(delay).await,
            Behaviour::Refused
            | Behaviour::Broken
            | Behaviour::Exit(_)
            | Behaviour::IgnoresStop
            | Behaviour::Normal => {}
        }
        create_bind_sources(plan)?;

        let mut engine = self.lock();
        let container = engine
            .containers
            .entry(plan.task)
            .or_insert_with(|| Container::new(plan));
        Ok(container.id.clone())
    }

    async fn start(&self, task: TaskId) -> Result<Running, DriverError> {
        let image = self.lock().container(task)?.plan.spec.image.clone();
        let behaviour = self.behaviour(&image);

        let mut engine = self.lock();
        engine.started += 1;
        let count = engine.started;
        let container = engine
            .containers
            .get_mut(&task)
            .ok_or(DriverError::NoSuchTask(task))?;
        if let Some(running) = &container.running
            && container.is_running()
        {
            return Ok(container.with_health(running));
        }

        let script = match behaviour {
            Behaviour::Refused => return Err(DriverError::Refused("told to refuse".to_owned())),
            Behaviour::Broken => return Err(failed("start", "told to fail")),
            Behaviour::Exit(code) => format!("exit {code}"),
            Behaviour::IgnoresStop => "sleep infinity".to_owned(),
            Behaviour::Missing
            | Behaviour::EndlessPull
            | Behaviour::Invalid
            | Behaviour::Slow(_)
            | Behaviour::Normal => script::from_plan(&container.plan),
        };

        let address = Ipv4Addr::from_bits(0x0aff_0000 | (count & 0xffff));
        let running = Running {
            container_id: container.id.clone(),
            pid: PID_MIN + count,
            address: Some(IpAddr::V4(address)),
            started: wall_now(),
            health: None,
            keeps_data: false,
            unnamed_volumes: None,
        };
        Ok(container.start(running, &script))
    }

    async fn wait(&self, task: TaskId) -> Result<Exit, DriverError> {
        self.check_fault(FakeCall::Wait)?;
        let mut interrupted = self.interrupted.subscribe();
        let mut exit = self.lock().container(task)?.exit.subscribe();

        tokio::select! {
            ended = exit.wait_for(Option::is_some) => match ended {
                Ok(ended) => ended.clone().ok_or(DriverError::NoSuchTask(task)),
                Err(_) => Err(DriverError::NoSuchTask(task)),
            },
            _ = interrupted.changed() => {
                self.check_fault(FakeCall::Wait)?;
                Err(failed("wait", "interrupted"))
            }
        }
    }

    async fn health(
        &self,
        task: TaskId,
        known: Option<HealthStatus>,
    ) -> Result<Option<HealthReport>, DriverError> {
        let mut health = self.lock().container(task)?.health.subscribe();
        let report = health
            .wait_for(|report| match report {
                Some(report) => Some(report.status) != known,
                None => true,
            })
            .await
            .map_err(|_| DriverError::NoSuchTask(task))?;
        Ok(report.clone())
    }

    async fn stop(&self, task: TaskId) -> Result<(), DriverError> {
        self.check_fault(FakeCall::Stop)?;

        let (mut exit, grace) = {
            let engine = self.lock();
            let container = engine.container(task)?;
            if !container.is_running() {
                return Ok(());
            }
            let name = script::signal_name(&container.plan.spec.stop_signal);
            container.signal(Signal::Named(name));
            (container.exit.subscribe(), container.plan.stop_grace)
        };

        if tokio::time::timeout(grace, exit.wait_for(Option::is_some))
            .await
            .is_err()
        {
            if let Some(container) = self.lock().containers.get(&task) {
                container.signal(Signal::Kill);
            }
            // An error means that the container was removed in the meantime, so it has exited too.
            let _ = exit.wait_for(Option::is_some).await;
        }
        Ok(())
    }

    async fn remove(&self, task: TaskId) -> Result<(), DriverError> {
        self.check_fault(FakeCall::Remove)?;
        if let Some(container) = self.lock().containers.remove(&task) {
            container.signal(Signal::Kill);
        }
        Ok(())
    }

    async fn list(&self) -> Result<Vec<FoundContainer>, DriverError> {
        self.check_fault(FakeCall::List)?;
        let engine = self.lock();
        Ok(engine.containers.values().map(Container::found).collect())
    }

    async fn logs(
        &self,
        task: TaskId,
        query: LogQuery,
    ) -> Result<BoxStream<'static, Result<LogLine, DriverError>>, DriverError> {
        let engine = self.lock();
        let container = engine.container(task)?;
        let output = Arc::clone(&container.output);
        let exit = container.exit.subscribe();
        Ok(logs::stream(output, exit, query))
    }

    async fn stats(&self, task: TaskId) -> Result<ContainerStats, DriverError> {
        Err(DriverError::NoSuchTask(task))
    }

    async fn load_image(
        &self,
        archive: &mut (dyn AsyncRead + Send + Unpin),
    ) -> Result<Vec<String>, DriverError> {
        let mut bytes = Vec::new();
        let read = archive
            .take(ARCHIVE_BYTES_MAX + 1)
            .read_to_end(&mut bytes)
            .await;
        let size = read.map_err(|source| DriverError::Failed {
            what: "failed to read the archive".to_owned(),
            source: source.into(),
        })?;
        if size as u64 > ARCHIVE_BYTES_MAX {
            return Err(DriverError::Invalid(format!(
                "the archive is larger than {ARCHIVE_BYTES_MAX} bytes"
            )));
        }

        let images = archive::list_images(&bytes)
            .map_err(|error| DriverError::Invalid(error.to_string()))?;

        let mut engine = self.lock();
        let mut loaded = Vec::new();
        for image in images {
            for tag in &image.tags {
                engine.images.insert(tag.clone(), image.clone());
                engine.removed.remove(tag);
                loaded.push(tag.clone());
            }
        }
        Ok(loaded)
    }

    async fn images(&self) -> Result<Vec<ImageInfo>, DriverError> {
        let engine = self.lock();
        let mut images: BTreeMap<String, ImageInfo> = BTreeMap::new();
        for (tag, image) in &engine.images {
            let entry = images.entry(image.id.clone()).or_insert_with(|| ImageInfo {
                tags: Vec::new(),
                ..image.clone()
            });
            entry.tags.push(tag.clone());
        }
        Ok(images.into_values().collect())
    }

    async fn remove_image(&self, image: &str, force: bool) -> Result<RemovedImage, DriverError> {
        let mut engine = self.lock();
        let mut matching = engine
            .images
            .iter()
            .filter(|(tag, info)| *tag == image || info.id == image)
            .peekable();
        let Some((_, info)) = matching.peek() else {
            return Err(DriverError::NoSuchImage {
                image: image.to_owned(),
                node: self.hostname.clone(),
            });
        };
        let id = info.id.clone();
        let untagged: Vec<String> = matching.map(|(tag, _)| tag.clone()).collect();

        let mut users = engine
            .containers
            .values()
            .filter(|container| untagged.contains(&container.plan.spec.image));
        if users.any(|container| container.is_running() || !force) {
            return Err(DriverError::Refused(format!(
                "image {image} is used by a container"
            )));
        }

        engine.images.retain(|tag, _| !untagged.contains(tag));
        engine.removed.insert(image.to_owned());
        let is_gone = !engine.images.values().any(|info| info.id == id);
        Ok(RemovedImage {
            untagged,
            deleted: is_gone.then_some(id),
        })
    }
}

impl Engine {
    fn container(&self, task: TaskId) -> Result<&Container, DriverError> {
        self.containers
            .get(&task)
            .ok_or(DriverError::NoSuchTask(task))
    }
}

impl Container {
    fn new(plan: &ContainerPlan) -> Self {
        Self {
            id: format!("{:064x}", plan.task.0),
            plan: plan.clone(),
            running: None,
            signals: None,
            exit: watch::Sender::new(None),
            output: Arc::default(),
            health: watch::Sender::new(None),
            forced_health: Arc::default(),
        }
    }

    /// Returns the container as [`Driver::list`] reports it.
    fn found(&self) -> FoundContainer {
        let exit = self.exit.borrow().clone();
        let state = match (&self.running, exit) {
            (None, _) => FoundState::Created,
            (Some(_), Some(exit)) => FoundState::exited(exit.code),
            (Some(running), None) => FoundState::Running(self.with_health(running)),
        };

        let attachments = self.plan.attachments.iter();
        FoundContainer {
            task: self.plan.task,
            service: self.plan.service,
            slot: self.plan.slot,
            state,
            networks: attachments
                .map(|attachment| (attachment.network, attachment.address))
                .collect(),
        }
    }

    fn is_running(&self) -> bool {
        self.running.is_some() && self.exit.borrow().is_none()
    }

    fn signal(&self, signal: Signal) {
        if let Some(signals) = &self.signals {
            // A full queue means that other signals are pending, and a closed one that the container has exited.
            let _ = signals.try_send(signal);
        }
    }

    fn with_health(&self, running: &Running) -> Running {
        Running {
            health: self.health.borrow().as_ref().map(|report| report.status),
            ..running.clone()
        }
    }

    fn start(&mut self, running: Running, script: &str) -> Running {
        let (signals, received) = mpsc::channel(SIGNALS_MAX);
        let mut env = vec!["PATH=/bin".to_owned()];
        env.extend(self.plan.spec.env.iter().cloned());
        let process = Process::new(script, env, received);

        self.running = Some(running.clone());
        self.signals = Some(signals);
        self.exit.send_replace(None);

        let exit = self.exit.clone();
        let output = Arc::clone(&self.output);
        tokio::spawn(async move {
            let code = process
                .run(|stream, text| logs::append(&output, stream, text))
                .await;
            exit.send_replace(Some(Exit {
                code,
                error: String::new(),
            }));
        });

        if let Some(policy) = Policy::resolve(self.plan.spec.healthcheck.as_ref(), None) {
            health::start(self, policy);
        }
        self.with_health(&running)
    }
}

fn failed(what: &str, why: &str) -> DriverError {
    DriverError::Failed {
        what: what.to_owned(),
        source: why.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conformance;

    #[tokio::test]
    async fn the_fake_driver_conforms() {
        let node = conformance::test_node();
        let capacity = Capacity {
            nano_cpus: 2_000_000_000,
            memory_bytes: 1 << 30,
        };
        let driver = FakeDriver::new(&node.hostname, capacity);
        // This driver runs no program of the image, so an empty archive will do as its layer.
        let image =
            conformance::TestImage::from_layer("shoal-test/busybox:latest", &[0; 1024]).unwrap();
        conformance::run(&driver, &node, &image).await.unwrap();
    }
}
