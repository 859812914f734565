//! Counts, times and logs the calls of any driver.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use async_trait::async_trait;
use futures::stream::BoxStream;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use shoal_control::network::routes::EnginePorts;
use shoal_control::storage::images::{GcPolicy, Wanted};
use shoal_control::task::health::HealthStatus;
use shoal_control::task::{ContainerPlan, FoundContainer, Running};
use shoal_protocol::TaskId;
use shoal_protocol::credentials::registry_auth::RegistryAuth;
use shoal_protocol::docker_api::ContainerStats;
use shoal_protocol::spec::Mount;
use tokio::io::AsyncRead;
use tracing::{Instrument, field};

use super::container_manager::ContainerManager;
use super::exec::{ExecProcess, Program};
use super::inventory::Inventory;
use super::standalone::StandaloneContainers;
use super::volumes::Volumes;
use super::{
    Capacity, Driver, DriverError, Exit, HealthReport, ImageInfo, LogLine, LogQuery, Processes,
    PullProgress, RemovedImage,
};

/// Bucket bounds in seconds. Starting a container takes milliseconds, and pulling a large image up to half an hour.
const BUCKETS: [f64; 10] = [
    0.001, 0.005, 0.025, 0.1, 0.5, 2.5, 10.0, 60.0, 300.0, 1800.0,
];

/// The calls that Docker Engine also measures, each with Docker's name for it.
const ACTIONS: [(&str, &str); 3] = [
    ("prepare", "create"),
    ("start", "start"),
    ("remove", "delete"),
];

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct CallLabels {
    call: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct OutcomeLabels {
    call: &'static str,
    outcome: &'static str,
}

type Durations<L> = Family<L, Histogram, fn() -> Histogram>;

/// Metrics for driver calls. Clones share their counters.
#[derive(Debug, Clone)]
pub struct DriverMetrics {
    calls: Family<OutcomeLabels, Counter>,
    seconds: Durations<CallLabels>,
    /// A subset of `seconds`, under Docker Engine's names.
    actions: Durations<[(&'static str, &'static str); 1]>,
}

impl DriverMetrics {
    /// Creates the metrics and registers them.
    pub fn register(registry: &mut Registry) -> Self {
        let metrics = Self {
            calls: Family::default(),
            seconds: Family::new_with_constructor(histogram),
            actions: Family::new_with_constructor(histogram),
        };

        let help = "Finished calls of the container driver, by call and outcome";
        registry.register("shoal_driver_calls", help, metrics.calls.clone());

        let help =
            "Duration of container driver calls, without those that last as long as a container";
        registry.register("shoal_driver_call_seconds", help, metrics.seconds.clone());

        let help = "Time to create, start and delete the containers of tasks";
        registry.register(
            "engine_daemon_container_actions_seconds",
            help,
            metrics.actions.clone(),
        );

        metrics
    }
}

fn histogram() -> Histogram {
    Histogram::new(BUCKETS)
}

/// A driver whose calls are counted, timed and logged.
pub struct InstrumentedDriver {
    driver: Arc<dyn Driver>,
    metrics: DriverMetrics,
}

/// One kind of call. `is_long_running` is true if the duration depends on the container rather than on the driver.
#[derive(Clone, Copy)]
struct Call {
    name: &'static str,
    is_long_running: bool,
}

impl Call {
    const fn short(name: &'static str) -> Self {
        Self {
            name,
            is_long_running: false,
        }
    }

    const fn long_running(name: &'static str) -> Self {
        Self {
            name,
            is_long_running: true,
        }
    }
}

/// A call in progress. It is counted exactly once, even if its caller cancels it.
struct Pending<'a> {
    metrics: &'a DriverMetrics,
    call: Call,
    started: Instant,
    outcome: &'static str,
}

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        // It is normal for a caller to stop waiting for a container's exit or health.
        let is_left = self.call.is_long_running && self.outcome == ABANDONED;
        let call = self.call.name;
        let outcome = if is_left { "left" } else { self.outcome };
        let seconds = self.started.elapsed().as_secs_f64();

        self.metrics
            .calls
            .get_or_create(&OutcomeLabels { call, outcome })
            .inc();
        if !self.call.is_long_running {
            self.metrics
                .seconds
                .get_or_create(&CallLabels { call })
                .observe(seconds);
        }
        if let Some((_, action)) = ACTIONS.iter().find(|(name, _)| *name == call) {
            self.metrics
                .actions
                .get_or_create(&[("action", action)])
                .observe(seconds);
        }

        tracing::debug!(outcome, seconds, "driver call ended");
    }
}

/// Outcome of a call that its caller cancelled.
const ABANDONED: &str = "abandoned";

fn outcome(error: &DriverError) -> &'static str {
    match error {
        DriverError::NoSuchImage { .. } => "no_such_image",
        DriverError::NotPulled { .. } => "not_pulled",
        DriverError::Refused(_) => "refused",
        DriverError::Invalid(_) | DriverError::CannotExecute { .. } => "invalid",
        DriverError::Full { .. } => "full",
        DriverError::NoSuchTask(_) => "no_such_task",
        DriverError::Failed { .. } => "failed",
    }
}

impl InstrumentedDriver {
    /// Returns a driver that forwards all calls to `driver` and measures them.
    pub fn wrap(driver: Arc<dyn Driver>, metrics: DriverMetrics) -> Arc<dyn Driver> {
        Arc::new(Self { driver, metrics })
    }

    async fn measure<T>(
        &self,
        call: Call,
        task: Option<TaskId>,
        image: Option<&str>,
        running: impl Future<Output = Result<T, DriverError>>,
    ) -> Result<T, DriverError> {
        let span = tracing::info_span!(
            "driver",
            call = call.name,
            task = task.map(field::display),
            image
        );

        let measured = async {
            let mut pending = Pending {
                metrics: &self.metrics,
                call,
                started: Instant::now(),
                outcome: ABANDONED,
            };
            let result = running.await;
            pending.outcome = match &result {
                Ok(_) => "ok",
                Err(error) => outcome(error),
            };
            result
        };
        measured.instrument(span).await
    }
}

#[async_trait]
impl Driver for InstrumentedDriver {
    fn engine(&self) -> String {
        self.driver.engine()
    }

    fn engine_ports(&self) -> EnginePorts {
        self.driver.engine_ports()
    }

    async fn cdi_directories(&self) -> Result<Vec<PathBuf>, DriverError> {
        self.driver.cdi_directories().await
    }

    fn has_exited(&self, task: TaskId) -> bool {
        self.driver.has_exited(task)
    }

    fn host_problem(&self) -> Option<String> {
        self.driver.host_problem()
    }

    fn damage_warnings(&self) -> Vec<String> {
        self.driver.damage_warnings()
    }

    fn setup_failure(&self) -> Option<String> {
        self.driver.setup_failure()
    }

    fn limitations(&self) -> Vec<String> {
        self.driver.limitations()
    }

    async fn check(&self) -> Result<PathBuf, DriverError> {
        self.driver.check().await
    }

    async fn capacity(&self) -> Result<Capacity, DriverError> {
        self.measure(Call::short("capacity"), None, None, self.driver.capacity())
            .await
    }

    async fn has_image(&self, image: &str) -> Result<bool, DriverError> {
        self.measure(
            Call::short("has_image"),
            None,
            Some(image),
            self.driver.has_image(image),
        )
        .await
    }

    fn reserved_memory_bytes(&self) -> Option<u64> {
        self.driver.reserved_memory_bytes()
    }

    async fn pull_from_peers(&self, pin: &str, tag: Option<&str>, arrived: &PullProgress) -> bool {
        self.driver.pull_from_peers(pin, tag, arrived).await
    }

    async fn pull(
        &self,
        image: &str,
        auth: Option<&RegistryAuth>,
        arrived: &PullProgress,
    ) -> Result<(), DriverError> {
        self.measure(
            Call::short("pull"),
            None,
            Some(image),
            self.driver.pull(image, auth, arrived),
        )
        .await
    }

    async fn prepare(&self, plan: &ContainerPlan) -> Result<String, DriverError> {
        self.measure(
            Call::short("prepare"),
            Some(plan.task),
            Some(&plan.spec.image),
            self.driver.prepare(plan),
        )
        .await
    }

    async fn find_program(&self, task: TaskId, volumes: &[Mount]) -> Result<(), DriverError> {
        self.measure(
            Call::short("find program"),
            Some(task),
            None,
            self.driver.find_program(task, volumes),
        )
        .await
    }

    async fn start(&self, task: TaskId) -> Result<Running, DriverError> {
        self.measure(
            Call::short("start"),
            Some(task),
            None,
            self.driver.start(task),
        )
        .await
    }

    async fn wait(&self, task: TaskId) -> Result<Exit, DriverError> {
        self.measure(
            Call::long_running("wait"),
            Some(task),
            None,
            self.driver.wait(task),
        )
        .await
    }

    async fn health(
        &self,
        task: TaskId,
        known: Option<HealthStatus>,
    ) -> Result<Option<HealthReport>, DriverError> {
        self.measure(
            Call::long_running("health"),
            Some(task),
            None,
            self.driver.health(task, known),
        )
        .await
    }

    async fn stop(&self, task: TaskId) -> Result<(), DriverError> {
        self.measure(
            Call::short("stop"),
            Some(task),
            None,
            self.driver.stop(task),
        )
        .await
    }

    async fn remove(&self, task: TaskId) -> Result<(), DriverError> {
        self.measure(
            Call::short("remove"),
            Some(task),
            None,
            self.driver.remove(task),
        )
        .await
    }

    async fn list(&self) -> Result<Vec<FoundContainer>, DriverError> {
        self.measure(Call::short("list"), None, None, self.driver.list())
            .await
    }

    async fn logs(
        &self,
        task: TaskId,
        query: LogQuery,
    ) -> Result<BoxStream<'static, Result<LogLine, DriverError>>, DriverError> {
        self.measure(
            Call::short("logs"),
            Some(task),
            None,
            self.driver.logs(task, query),
        )
        .await
    }

    async fn execute(&self, task: TaskId, program: &Program) -> Result<ExecProcess, DriverError> {
        self.measure(
            Call::short("execute"),
            Some(task),
            None,
            self.driver.execute(task, program),
        )
        .await
    }

    async fn stats(&self, task: TaskId) -> Result<ContainerStats, DriverError> {
        self.measure(
            Call::short("stats"),
            Some(task),
            None,
            self.driver.stats(task),
        )
        .await
    }

    async fn processes(&self, task: TaskId, ps_args: &str) -> Result<Processes, DriverError> {
        self.measure(
            Call::short("processes"),
            Some(task),
            None,
            self.driver.processes(task, ps_args),
        )
        .await
    }

    async fn load_image(
        &self,
        archive: &mut (dyn AsyncRead + Send + Unpin),
    ) -> Result<Vec<String>, DriverError> {
        self.measure(
            Call::short("load_image"),
            None,
            None,
            self.driver.load_image(archive),
        )
        .await
    }

    async fn images(&self) -> Result<Vec<ImageInfo>, DriverError> {
        self.measure(Call::short("images"), None, None, self.driver.images())
            .await
    }

    async fn remove_unused_images(
        &self,
        wanted: &Wanted,
        policy: GcPolicy,
    ) -> Result<(), DriverError> {
        self.driver.remove_unused_images(wanted, policy).await
    }

    async fn remove_image(&self, image: &str, force: bool) -> Result<RemovedImage, DriverError> {
        self.measure(
            Call::short("remove_image"),
            None,
            Some(image),
            self.driver.remove_image(image, force),
        )
        .await
    }

    async fn close(&self) -> Result<(), DriverError> {
        self.measure(Call::short("close"), None, None, self.driver.close())
            .await
    }

    fn inventory(self: Arc<Self>) -> Option<Arc<dyn Inventory>> {
        self.driver.clone().inventory()
    }

    fn volumes(&self) -> Option<Arc<dyn Volumes>> {
        self.driver.volumes()
    }

    fn container_manager(self: Arc<Self>) -> Option<Arc<dyn ContainerManager>> {
        self.driver.clone().container_manager()
    }

    fn standalone(self: Arc<Self>) -> Option<Arc<dyn StandaloneContainers>> {
        self.driver.clone().standalone()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use prometheus_client::encoding::text;

    use shoal_control::task::NodeIdentity;
    use shoal_protocol::spec::{ContainerSpec, TaskTemplate};
    use shoal_protocol::value::NodeStatus;
    use shoal_protocol::{ClusterId, NodeId, ServiceId};

    use super::*;
    use crate::conformance::plan_of;
    use crate::fake::{FakeCall, FakeDriver};
    use crate::log_capture::LogCapture;

    fn text_of(registry: &Registry) -> String {
        let mut text = String::new();
        text::encode(&mut text, registry).unwrap();
        text
    }

    fn measured() -> (Arc<FakeDriver>, Arc<dyn Driver>, Registry) {
        let capacity = Capacity {
            nano_cpus: 1,
            memory_bytes: 1,
        };
        let fake = Arc::new(FakeDriver::new("n1", capacity));
        let mut registry = Registry::default();
        let metrics = DriverMetrics::register(&mut registry);
        (
            fake.clone(),
            InstrumentedDriver::wrap(fake, metrics),
            registry,
        )
    }

    fn plan(image: &str) -> ContainerPlan {
        let container_spec = ContainerSpec {
            image: image.to_owned(),
            ..ContainerSpec::default()
        };
        let template = TaskTemplate {
            container_spec,
            ..TaskTemplate::default()
        };
        let node = NodeIdentity::new(NodeId(1), ClusterId(1), &NodeStatus::default());
        plan_of(ServiceId(1), TaskId(7), &template, &node)
    }

    #[tokio::test]
    async fn calls_are_counted_by_kind_and_outcome_and_timed() {
        let (fake, driver, registry) = measured();
        driver.prepare(&plan("fake/app")).await.unwrap();
        driver.start(TaskId(7)).await.unwrap();
        driver.prepare(&plan("fake/invalid")).await.unwrap_err();
        driver
            .pull("fake/missing", None, &PullProgress::default())
            .await
            .unwrap_err();
        driver.start(TaskId(8)).await.unwrap_err();
        fake.fail_next(FakeCall::Stop, 1);
        driver.stop(TaskId(7)).await.unwrap_err();
        driver.stop(TaskId(7)).await.unwrap();
        driver.wait(TaskId(7)).await.unwrap();
        let text = text_of(&registry);
        for line in [
            "shoal_driver_calls_total{call=\"prepare\",outcome=\"ok\"} 1",
            "shoal_driver_calls_total{call=\"prepare\",outcome=\"invalid\"} 1",
            "shoal_driver_calls_total{call=\"pull\",outcome=\"not_pulled\"} 1",
            "shoal_driver_calls_total{call=\"start\",outcome=\"ok\"} 1",
            "shoal_driver_calls_total{call=\"start\",outcome=\"no_such_task\"} 1",
            "shoal_driver_calls_total{call=\"stop\",outcome=\"failed\"} 1",
            "shoal_driver_calls_total{call=\"stop\",outcome=\"ok\"} 1",
            "shoal_driver_calls_total{call=\"wait\",outcome=\"ok\"} 1",
            "shoal_driver_call_seconds_count{call=\"prepare\"} 2",
            "shoal_driver_call_seconds_count{call=\"stop\"} 2",
        ] {
            assert!(text.contains(line), "{line}: {text}");
        }
        assert!(
            !text.contains("seconds_count{call=\"wait\"}"),
            "how long containers last is no measure of the driver"
        );
    }

    #[tokio::test]
    async fn a_call_that_nobody_waits_for_is_counted_as_abandoned() {
        let (_, driver, registry) = measured();
        let plan = plan("fake/slow:3600000");
        let call = tokio::time::timeout(Duration::from_millis(10), driver.prepare(&plan));
        assert!(call.await.is_err());
        let line = "shoal_driver_calls_total{call=\"prepare\",outcome=\"abandoned\"} 1";
        assert!(text_of(&registry).contains(line));
    }

    #[tokio::test]
    async fn a_call_is_logged_with_the_task_that_it_is_for() {
        let logged = LogCapture::capture();
        let (_, driver, _) = measured();
        driver.prepare(&plan("fake/app")).await.unwrap();
        let line = logged.lines().pop().unwrap();
        assert_eq!(line["fields"]["outcome"], "ok");
        assert!(line["fields"]["seconds"].as_f64().is_some());
        let span = &line["span"];
        let task = TaskId(7).to_string();
        assert_eq!(
            (&span["name"], &span["call"]),
            (&"driver".into(), &"prepare".into())
        );
        assert_eq!(
            (&span["task"], &span["image"]),
            (&task.into(), &"fake/app".into())
        );
    }
}
