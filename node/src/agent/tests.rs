use std::collections::BTreeSet;

use shoal_containers::conformance::{plan_of, test_node};
use shoal_containers::driver::Capacity;
use shoal_containers::driver::secrets::StaticFiles;
use shoal_containers::fake::{FakeCall, FakeDriver};
use shoal_control::task::{NodeIdentity, PlannedFile};
use shoal_protocol::ServiceId;
use shoal_protocol::credentials::registry_auth::RegistryAuth;
use shoal_protocol::spec::{ContainerSpec, TaskTemplate};

use super::*;

const TIMEOUT: Duration = Duration::from_secs(30);
const GRACE: Duration = Duration::from_secs(10);

struct Fixture {
    node: NodeIdentity,
    driver: FakeDriver,
    agent: AgentHandle,
    reports: mpsc::Receiver<(TaskId, DriverReport)>,
}

impl Fixture {
    fn new() -> Self {
        let driver = FakeDriver::new(
            "test-node",
            Capacity {
                nano_cpus: 1,
                memory_bytes: 1,
            },
        );
        Self::with_driver(driver)
    }

    fn with_driver(driver: FakeDriver) -> Self {
        Self::with_timeouts(driver, TIMEOUTS)
    }

    fn with_timeouts(driver: FakeDriver, timeouts: Timeouts) -> Self {
        let (sender, reports) = mpsc::channel(1);
        let files = TaskFiles::new(test_node().id, Arc::new(StaticFiles::default()));
        let agent = Agent::spawn_with(
            Arc::new(driver.clone()),
            files,
            None,
            None,
            Arc::default(),
            sender,
            timeouts,
        );
        Self {
            node: test_node(),
            driver,
            agent,
            reports,
        }
    }

    fn prepare(&self, task: TaskId, image: &str) {
        let plan = self.plan(task, image);
        self.agent.call(task, DriverCall::Prepare(Box::new(plan)));
    }

    fn plan(&self, task: TaskId, image: &str) -> ContainerPlan {
        let template = TaskTemplate {
            container_spec: ContainerSpec {
                image: image.to_owned(),
                stop_grace_period: Some(50_000_000),
                ..ContainerSpec::default()
            },
            ..TaskTemplate::default()
        };
        plan_of(ServiceId(1), task, &template, &self.node)
    }

    async fn next(&mut self) -> (TaskId, DriverReport) {
        tokio::time::timeout(TIMEOUT, self.reports.recv())
            .await
            .expect("no report came")
            .expect("the agent lives")
    }

    async fn expect(&mut self, want: &str) {
        let (_, report) = self.next().await;
        assert_eq!(kind(&report), want, "{report:?}");
    }
}

fn kind(report: &DriverReport) -> String {
    match report {
        DriverReport::PortProbed(_) | DriverReport::PortsScanned(_) => "probed".to_owned(),
        DriverReport::Checked => "checked".to_owned(),
        DriverReport::Prepared { .. } => "prepared".to_owned(),
        DriverReport::Pulling { received, total } => format!("pulling {received} of {total}"),
        DriverReport::RetryLater { reason } => format!("not yet: {reason}"),
        DriverReport::Rejected { error } => format!("rejected: {error}"),
        DriverReport::Failed { error } => format!("failed: {error}"),
        DriverReport::Started(_) => "started".to_owned(),
        DriverReport::Exited { code, .. } => format!("exited {code}"),
        DriverReport::Lost => "lost".to_owned(),
        DriverReport::Health { status, .. } => format!("health {status:?}").to_lowercase(),
        DriverReport::Stopped => "stopped".to_owned(),
        DriverReport::Removed => "removed".to_owned(),
    }
}

#[tokio::test]
async fn calls_run_in_order_and_the_exit_is_reported_before_the_stop() {
    let mut fixture = Fixture::new();
    let task = TaskId(1);
    fixture.prepare(task, "fake/web");
    fixture.agent.call(task, DriverCall::Start(task));
    fixture.agent.call(
        task,
        DriverCall::Stop {
            task,
            grace: GRACE,
            pre_stop: PreStop::default(),
        },
    );
    fixture.agent.call(task, DriverCall::Remove(task));
    let mut got = Vec::new();
    for _ in 0..5 {
        got.push(kind(&fixture.next().await.1));
    }
    assert_eq!(
        got,
        ["prepared", "started", "exited 0", "stopped", "removed"]
    );
    assert!(fixture.driver.list().await.unwrap().is_empty());
    let tasks = fixture.agent.shared.lock();
    assert!(
        tasks.watched.is_empty(),
        "nothing is kept of a removed task"
    );
}

#[tokio::test]
async fn a_pull_ends_when_its_task_is_not_wanted_any_more() {
    let mut fixture = Fixture::new();
    let task = TaskId(1);
    fixture.prepare(task, "fake/far");
    fixture.expect("pulling 1 of 4").await;
    fixture.agent.call(task, DriverCall::CancelPull(task));
    fixture
        .expect("rejected: the pull was cancelled because the task is no longer wanted")
        .await;
    fixture.agent.call(task, DriverCall::Remove(task));
    fixture.expect("removed").await;
    fixture.agent.call(task, DriverCall::CancelPull(task)); // nothing is in progress
    assert!(fixture.agent.shared.lock().workers.is_empty());
}

#[tokio::test]
async fn a_task_is_stopped_when_its_connections_have_ended() {
    let mut fixture = Fixture::new();
    let task = TaskId(1);
    let serving = fixture.agent.shared.tracker.clone();
    fixture.prepare(task, "fake/web");
    fixture.agent.call(task, DriverCall::Start(task));
    fixture.expect("prepared").await;
    fixture.expect("started").await;
    let connection = serving.connect(task).unwrap();
    fixture.agent.call(
        task,
        DriverCall::Stop {
            task,
            grace: GRACE,
            pre_stop: PreStop {
                drain: TIMEOUT,
                ..PreStop::default()
            },
        },
    );
    let retired = async {
        while !serving.is_draining(task) {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, retired)
        .await
        .expect("it is withdrawn");
    assert!(serving.connect(task).is_none(), "it gets no new ones");
    // There is no event for something that does not happen, but without the wait, a stop takes only microseconds here.
    let early = tokio::time::timeout(Duration::from_millis(100), fixture.reports.recv()).await;
    assert!(
        early.is_err(),
        "it is stopped under the one that it has: {early:?}"
    );
    drop(connection);
    fixture.expect("exited 0").await;
    fixture.expect("stopped").await;
    assert!(serving.connect(task).is_some(), "nothing is kept of it");
}

#[tokio::test]
async fn each_kind_of_failure_has_its_own_report() {
    for (image, want) in [
        (
            "fake/missing",
            "rejected: No such image: fake/missing on test-node: told to be missing",
        ),
        ("fake/invalid", "failed: told to be invalid"),
        ("fake/refused", "rejected: told to refuse"),
        ("fake/broken", "failed: start: told to fail"),
    ] {
        let mut fixture = Fixture::new();
        let task = TaskId(1);
        fixture.prepare(task, image);
        let (_, mut report) = fixture.next().await;
        if matches!(report, DriverReport::Prepared { .. }) {
            fixture.agent.call(task, DriverCall::Start(task));
            (_, report) = fixture.next().await;
        }
        assert_eq!(kind(&report), want, "{image}");
    }
}

#[tokio::test]
async fn a_check_leaves_nothing_behind() {
    let missing = r#"[{"Type":"volume","Source":"db","Target":"/data"},{"Type":"bind","Source":"/no/such","Target":"/x"}]"#;
    let volume = r#"[{"Type":"volume","Source":"db","Target":"/data"}]"#;
    for (image, mounts, want) in [
        ("fake/web", volume, "checked"),
        (
            "fake/missing",
            volume,
            "rejected: No such image: fake/missing on test-node: told to be missing",
        ),
        ("fake/invalid", volume, "failed: told to be invalid"),
        (
            "fake/web",
            missing,
            "rejected: invalid mount config for type \"bind\": bind source path does not exist: /no/such",
        ),
    ] {
        let mut fixture = Fixture::new();
        let mut plan = fixture.plan(TaskId(1), image);
        plan.spec.mounts = serde_json::from_str(mounts).unwrap();
        fixture.agent.call(
            TaskId(1),
            DriverCall::Check {
                plan: Box::new(plan),
                new_ports: Vec::new(),
            },
        );
        fixture.expect(want).await;
        assert!(fixture.driver.list().await.unwrap().is_empty(), "{image}");
    }
}

#[tokio::test]
async fn a_spontaneous_exit_is_reported_once() {
    let mut fixture = Fixture::new();
    let task = TaskId(1);
    fixture.prepare(task, "fake/exit:3");
    fixture.agent.call(task, DriverCall::Start(task));
    fixture.expect("prepared").await;
    fixture.expect("started").await;
    fixture.expect("exited 3").await;
    fixture.agent.call(
        task,
        DriverCall::Stop {
            task,
            grace: GRACE,
            pre_stop: PreStop::default(),
        },
    );
    fixture.expect("stopped").await;
    fixture.agent.call(task, DriverCall::Remove(task));
    fixture.expect("removed").await;
}

#[tokio::test]
async fn found_containers_are_watched_and_survive_the_daemon() {
    let task = TaskId(1);
    let mut first = Fixture::new();
    first.prepare(task, "fake/web");
    first.agent.call(task, DriverCall::Start(task));
    first.expect("prepared").await;
    first.expect("started").await;
    let driver = first.driver.clone();
    drop(first);
    assert_eq!(driver.running(), BTreeSet::from([task]));

    let mut second = Fixture::with_driver(driver.clone());
    second.agent.adopt(task);
    second.agent.adopt(task);
    driver.crash(task, 7);
    second.expect("exited 7").await;
    second.agent.call(task, DriverCall::Remove(task));
    second.expect("removed").await;
}

#[tokio::test]
async fn an_interrupted_wait_is_retried() {
    let mut fixture = Fixture::new();
    let task = TaskId(1);
    fixture.prepare(task, "fake/web");
    fixture.agent.call(task, DriverCall::Start(task));
    fixture.expect("prepared").await;
    fixture.expect("started").await;
    fixture.driver.fail_next(FakeCall::Wait, 5);
    fixture.driver.crash(task, 9);
    fixture.expect("exited 9").await;
}

#[tokio::test]
async fn a_container_that_another_program_removed_has_ended() {
    let mut fixture = Fixture::new();
    let task = TaskId(1);
    fixture.prepare(task, "fake/web");
    fixture.agent.call(task, DriverCall::Start(task));
    fixture.expect("prepared").await;
    fixture.expect("started").await;
    fixture.driver.fail_next(FakeCall::Wait, 1); // so that it asks again
    fixture.driver.remove(task).await.unwrap();
    fixture.expect("exited 137").await;
    fixture.agent.call(
        task,
        DriverCall::Stop {
            task,
            grace: GRACE,
            pre_stop: PreStop::default(),
        },
    );
    fixture.expect("stopped").await;
}

#[tokio::test]
async fn a_call_without_an_answer_fails_at_its_deadline() {
    let driver = Fixture::new().driver;
    let mut fixture = Fixture::with_timeouts(
        driver,
        Timeouts {
            prepare: Duration::from_millis(50),
            ..TIMEOUTS
        },
    );
    fixture.prepare(TaskId(1), "fake/slow:10000000");
    fixture
        .expect("failed: prepare: no response from the engine within 50ms")
        .await;
}

#[tokio::test]
async fn concurrent_prepares_are_limited() {
    let mut fixture = Fixture::new();
    let started = tokio::time::Instant::now();
    for id in 0..(2 * CONCURRENCY_MAX as u128) {
        fixture.prepare(TaskId(id), "fake/slow:100");
    }
    for _ in 0..2 * CONCURRENCY_MAX {
        fixture.expect("prepared").await;
    }
    assert!(
        started.elapsed() >= Duration::from_millis(200),
        "in two batches"
    );
}

#[tokio::test]
async fn a_node_that_leaves_creates_no_container_after_the_last_ones() {
    let mut fixture = Fixture::new();
    fixture.prepare(TaskId(1), "fake/slow:100");
    while fixture.agent.shared.prepares.available_permits() == CONCURRENCY_MAX {
        tokio::task::yield_now().await;
    }
    let agent = fixture.agent.clone();
    let mut finished = std::pin::pin!(agent.finish());
    assert!(
        futures::poll!(finished.as_mut()).is_pending(),
        "it waits for the one in progress"
    );
    fixture.prepare(TaskId(2), "fake/web"); // waits behind it
    finished.await;
    assert_eq!(
        fixture.driver.list().await.unwrap().len(),
        1,
        "the one in progress is there to be removed"
    );
    let mut reports = [kind(&fixture.next().await.1), kind(&fixture.next().await.1)];
    reports.sort();
    assert_eq!(
        reports,
        [
            "prepared",
            "rejected: this node no longer starts containers"
        ]
    );
}

#[tokio::test]
async fn a_flood_of_calls_is_refused() {
    let mut fixture = Fixture::new();
    let task = TaskId(1);
    for _ in 0..10 * CALLS_MAX {
        fixture.agent.call(task, DriverCall::Remove(task));
    }
    let mut refused = 0;
    for _ in 0..10 * CALLS_MAX {
        refused += usize::from(matches!(
            fixture.next().await.1,
            DriverReport::Failed { .. }
        ));
    }
    assert!(refused >= 8 * CALLS_MAX, "{refused} were refused");
}

#[tokio::test]
async fn failed_stops_are_reported_as_failures() {
    let mut fixture = Fixture::new();
    let task = TaskId(1);
    fixture.prepare(task, "fake/stubborn");
    fixture.agent.call(task, DriverCall::Start(task));
    fixture.expect("prepared").await;
    fixture.expect("started").await;
    fixture.driver.fail_next(FakeCall::Stop, 1);
    fixture.agent.call(
        task,
        DriverCall::Stop {
            task,
            grace: GRACE,
            pre_stop: PreStop::default(),
        },
    );
    fixture.expect("failed: stop: told to fail").await;
    fixture.agent.call(
        task,
        DriverCall::Stop {
            task,
            grace: GRACE,
            pre_stop: PreStop::default(),
        },
    );
    fixture.expect("exited 137").await;
    fixture.expect("stopped").await;
}

#[tokio::test]
async fn a_task_whose_secret_is_withheld_is_not_prepared() {
    struct Withholding(AccessError);
    #[async_trait::async_trait]
    impl shoal_containers::driver::secrets::FileSource for Withholding {
        async fn content(
            &self,
            _: TaskId,
            _: &PlannedFile,
        ) -> Result<shoal_containers::driver::secrets::FileContent, AccessError> {
            Err(self.0.clone())
        }

        async fn credentials(&self, _: TaskId) -> Result<Option<RegistryAuth>, AccessError> {
            Err(self.0.clone())
        }
    }
    for (withheld, want) in [
        (
            AccessError::NotYet("no manager is connected".to_owned()),
            "not yet: secret sec1: no manager is connected",
        ),
        (
            AccessError::Refused("it was removed".to_owned()),
            "rejected: secret sec1: it was removed",
        ),
    ] {
        let driver = FakeDriver::new(
            "test-node",
            Capacity {
                nano_cpus: 1,
                memory_bytes: 1,
            },
        );
        let (sender, reports) = mpsc::channel(1);
        let files = TaskFiles::new(test_node().id, Arc::new(Withholding(withheld)));
        let agent = Agent::spawn(
            Arc::new(driver.clone()),
            files,
            None,
            None,
            Arc::default(),
            sender,
        );
        let mut fixture = Fixture {
            node: test_node(),
            driver,
            agent,
            reports,
        };
        let mut plan = fixture.plan(TaskId(1), "fake/web");
        plan.files = vec![PlannedFile {
            kind: shoal_protocol::Kind::Secret,
            id: shoal_protocol::ObjectId(1),
            name: "sec1".to_owned(),
            target: "sec1".to_owned(),
            path: "/run/secrets/sec1".to_owned(),
            uid: 0,
            gid: 0,
            mode: 0o444,
        }];
        fixture
            .agent
            .call(TaskId(1), DriverCall::Prepare(Box::new(plan)));
        fixture.expect(want).await;
        assert!(fixture.driver.list().await.unwrap().is_empty());
    }
}
