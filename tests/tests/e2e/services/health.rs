//! Health checks: tasks get no requests before they are healthy, unhealthy tasks are replaced, and an update waits
//! until its tasks are healthy.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use shoal_containers::conformance::TestImage;
use shoal_tests::always;
use shoal_tests::lab::{Driver, IMAGE, Lab};
use shoal_tests::load::Load;
use shoal_tests::shoal::text;
use shoal_tests::wait::wait_until;
use shoal_tests::{evidence, http};

use crate::{PUBLISHED, START_WAIT, WAIT, check, cluster, formed, wait_healthy};

const REPLICAS: usize = 3;

/// Time for which a new task answers every request with 503. It is longer than a health check that would accept the
/// task too early.
const WARM_UP: Duration = Duration::from_millis(1_000);

/// Requests per second.
const RATE: u32 = 500;

/// Requests per second where three engines share the machine.
const RATE_ON_DOCKER: u32 = 200;

#[test]
#[ignore = "needs root"]
fn tasks_get_requests_when_they_are_healthy_and_while_they_are() -> Result<()> {
    let cluster = formed(3)?;
    check(&cluster, health(&cluster))
}

fn health(lab: &Lab) -> Result<()> {
    create(lab)?;
    wait_until("a task that runs but is not well is starting", WAIT, || {
        Ok(tasks(lab)?
            .iter()
            .any(|task| text(task, "CurrentState").starts_with("Starting")))
    })?;
    // The ingress makes the request wait for a healthy task, but only for a limited time.
    if let Err(error) = evidence::whoami(lab, 1, PUBLISHED) {
        ensure!(
            !format!("{error:#}").contains("status"),
            "a task answered that was not well: {error:#}"
        );
    }
    wait_healthy(lab, REPLICAS, &[])?;

    println!("a task falls ill");
    let load = Load::start(lab, &[1, 2, 3], PUBLISHED, RATE);
    let ill = fall_ill(lab)?;
    let replaced = wait_failed(lab, &ill)?;
    wait_healthy(lab, REPLICAS, &[])?;
    let requests = load.stop_without_loss(RATE as usize)?;
    let late = requests.iter().filter(|request| request.begun > replaced);
    ensure!(
        late.filter_map(|request| request.result.as_ref().ok())
            .all(|seen| seen.task != ill),
        "{ill} still answers"
    );

    println!("a daemon is started again");
    let before = running(lab)?;
    lab.node(2).stop()?;
    lab.node(2).start_and_wait(START_WAIT)?;
    wait_until("all nodes are ready", WAIT, || lab.all_ready())?;
    wait_healthy(lab, REPLICAS, &[])?;
    ensure!(
        running(lab)? == before,
        "a restart of the daemon replaced tasks: {before:?}"
    );
    let load = Load::start(lab, &[1, 2, 3], PUBLISHED, RATE);
    for task in &before {
        // Every task falls ill in turn, so that the adopted one is among them.
        fall_ill_of(lab, task)?;
        wait_failed(lab, task)?;
        wait_healthy(lab, REPLICAS, &[])?;
    }
    load.stop_without_loss(RATE as usize)?;

    update(lab, RATE)?;

    println!("an update whose tasks are never well");
    let before = running(lab)?;
    let checks = ["--health-retries", "1", "--health-start-period", "1s"];
    let change = [
        "--update-order",
        "start-first",
        "--env-add",
        "WARM_UP_MS=600000",
        "http",
    ];
    lab.node(1)
        .shoal()
        .ok(&[&["service", "update", "--detach"][..], &checks, &change].concat())?;
    wait_until("the update is paused", WAIT, || {
        Ok(
            lab.node(1).shoal().json(&["service", "inspect", "http"])?[0]["UpdateStatus"]["State"]
                == "paused",
        )
    })?;
    let left = running(lab)?;
    ensure!(
        left == before,
        "an update that failed cost tasks that were well: {left:?} of {before:?}"
    );
    Ok(())
}

fn on_docker(lab: &Lab) -> Result<()> {
    create(lab)?;
    wait_healthy(lab, REPLICAS, &[])?;
    update(lab, RATE_ON_DOCKER)
}

#[test]
#[ignore = "needs root"]
fn a_check_may_call_its_own_service() -> Result<()> {
    let cluster = formed(1)?;
    check(&cluster, self_calling_checks(&cluster))
}

fn self_calling_checks(lab: &Lab) -> Result<()> {
    let shoal = lab.node(1).shoal();
    let image = TestImage::build()?;
    let archive = lab.node(1).dir().join("busybox.tar");
    std::fs::write(&archive, &image.archive)?;
    shoal.ok(&["image", "load", "-i", &archive.to_string_lossy()])?;
    shoal.ok(&["network", "create", "-d", "overlay", "app"])?;
    // Each task serves its slot number, and logs what its check is answered.
    let server = "echo $SHOAL_TASK_SLOT >/tmp/index.html; exec busybox httpd -f -h /tmp";
    for (name, flags, host, verdict) in [
        (
            "named",
            "--replicas 2",
            "named.example.test",
            "[ $answer = 1 ]",
        ),
        ("direct", "--endpoint-mode dnsrr", "direct", "true"),
        (
            "hidden",
            "--hostname Other.Test",
            "$SHOAL_SERVICE_NAME",
            "true",
        ),
        ("failing", "", "$SHOAL_SERVICE_NAME", "false"),
    ] {
        let check = format!(
            "answer=$(wget -qO- http://{host}/) && echo $SHOAL_TASK_SLOT got $answer >/proc/1/fd/1 && {verdict}"
        );
        let flags = format!(
            "service create --detach --name {name} --network name=app,alias={name}.Example.test --stop-signal KILL \
             --health-interval 1s --health-retries 1000 {flags}"
        );
        let rest = ["--health-cmd", &check, &image.reference, "sh", "-c", server];
        shoal.ok(&flags.split_whitespace().chain(rest).collect::<Vec<_>>())?;
    }
    let call = |host: &str| {
        shoal.ok(&[
            "exec",
            "direct.1",
            "wget",
            "-qO-",
            &format!("http://{host}/"),
        ])
    };
    for host in ["tasks.direct", "hidden", "other.test", "NAMED.example.test"] {
        wait_until(&format!("{host} is healthy"), WAIT, || {
            Ok(call(host)?.trim() == "1")
        })?;
    }
    let logged = |service, line| {
        anyhow::Ok(
            shoal
                .ok(&["service", "logs", "--raw", service])?
                .matches(line)
                .count(),
        )
    };
    let before = logged("named", "2 got 2")?;
    wait_until("a task checks itself beside a healthy one", WAIT, || {
        Ok(logged("named", "2 got 2")? > before + 1)
    })?;
    wait_until("an unhealthy task reaches itself", WAIT, || {
        Ok(logged("failing", "1 got 1")? > 0)
    })?;
    for _ in 0..8 {
        ensure!(
            call("named")?.trim() == "1",
            "an unhealthy replica answered another service"
        );
    }
    ensure!(
        call("failing").is_err(),
        "a service without a healthy task answered another one"
    );
    Ok(())
}

/// Replaces all tasks under load, once in each order.
fn update(lab: &Lab, rate: u32) -> Result<()> {
    for order in ["start-first", "stop-first"] {
        println!("an update, {order}");
        let before = running(lab)?;
        let load = Load::start(lab, &[1, 2, 3], PUBLISHED, rate);
        let variable = format!("ORDER={order}");
        let args = [
            "service",
            "update",
            "--update-monitor",
            "100ms",
            "--update-order",
            order,
            "--env-add",
            &variable,
            "http",
        ];
        let began = Instant::now();
        lab.node(1).shoal().ok(&args)?;
        ensure!(
            began.elapsed() > WARM_UP * REPLICAS as u32,
            "the update did not wait for its tasks to be well"
        );
        wait_healthy(lab, REPLICAS, &[])?;
        load.stop_without_loss(rate as usize)?;
        ensure!(
            running(lab)?.is_disjoint(&before),
            "the update left tasks as they were"
        );
    }
    Ok(())
}

fn create(lab: &Lab) -> Result<()> {
    // Docker Engine supports `StartInterval` only since version 25.
    let start_interval = if lab.config.driver == Driver::Embedded {
        100_000_000
    } else {
        0
    };
    // The spec is written as JSON because the client's flag needs a shell, which the image does not have.
    let spec = json!({"Name": "http", "TaskTemplate": {"ContainerSpec": {"Image": IMAGE,
        "Env": [format!("WARM_UP_MS={}", WARM_UP.as_millis())], "Healthcheck": {"Test": ["CMD", "/whoami", "check"],
        "Interval": 200_000_000, "Timeout": 10_000_000_000u64, "Retries": 2, "StartPeriod": 30_000_000_000u64,
        "StartInterval": start_interval}}, "RestartPolicy": {"Delay": 100_000_000}},
        "Mode": {"Replicated": {"Replicas": REPLICAS}},
        "EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": PUBLISHED}]}});
    let answer = http::unix(
        &lab.node(1).socket(),
        "POST",
        "/services/create",
        &spec.to_string(),
        WAIT,
    )?;
    ensure!(
        answer.status == 201,
        "{}: {}",
        answer.status,
        String::from_utf8_lossy(&answer.body)
    );
    Ok(())
}

fn tasks(lab: &Lab) -> Result<Vec<Value>> {
    lab.node(1)
        .shoal()
        .json(&["service", "ps", "--no-trunc", "http"])
}

fn running(lab: &Lab) -> Result<BTreeSet<String>> {
    let is_running = |task: &&Value| text(task, "CurrentState").starts_with("Running");
    Ok(tasks(lab)?
        .iter()
        .filter(is_running)
        .map(|task| text(task, "ID").to_owned())
        .collect())
}

/// Makes the health check of some task fail from now on, and returns that task.
fn fall_ill(lab: &Lab) -> Result<String> {
    let answer = lab.get(1, PUBLISHED, "/fall-ill", evidence::REQUEST_WAIT)?;
    answer
        .fields()
        .remove("Task")
        .context("an answer without a task")
}

/// Makes the health check of a certain task fail from now on, if it still runs.
fn fall_ill_of(lab: &Lab, wanted: &str) -> Result<()> {
    let id = format!("/tasks/{wanted}");
    for node in lab.nodes().filter(|node| node.tasks().contains_key(wanted)) {
        let answer = http::unix(&node.socket(), "GET", &id, "", WAIT)?;
        let task: Value = serde_json::from_slice(&answer.body)?;
        let pid = task["Status"]["ContainerStatus"]["PID"]
            .as_i64()
            .context("the task has no process")?;
        let namespace = std::path::PathBuf::from(format!("/proc/{pid}/ns/net"));
        let address = std::net::SocketAddr::from(([127, 0, 0, 1], 80));
        http::in_namespace(Some(&namespace), || {
            http::get(address, "/fall-ill", evidence::REQUEST_WAIT).map(drop)
        })?;
    }
    Ok(())
}

/// Waits until a task has failed because it was unhealthy. Returns the time at which the test noticed that.
fn wait_failed(lab: &Lab, id: &str) -> Result<Instant> {
    wait_until("the task that is not well has failed", WAIT, || {
        let tasks = tasks(lab)?;
        let task = tasks
            .iter()
            .find(|task| text(task, "ID") == id)
            .context("the task is not listed")?;
        if !text(task, "CurrentState").starts_with("Failed") {
            return Ok(false);
        }
        let error = text(task, "Error");
        always!(
            error.contains("unhealthy container: HTTP/1.1 503 Service Unavailable"),
            "failed with {error:?}"
        );
        Ok(true)
    })?;
    Ok(Instant::now())
}

mod docker {
    use super::*;

    #[test]
    #[ignore = "needs root and Docker Engine"]
    fn updates_lose_no_request_on_docker() -> Result<()> {
        let cluster = cluster(3, Driver::Docker, |_| {})?;
        cluster.form()?;
        cluster.load_image()?;
        check(&cluster, on_docker(&cluster))
    }
}

mod twin {
    use super::*;

    #[test]
    #[ignore = "needs root and Docker Engine"]
    fn a_check_may_call_its_own_service_on_docker() -> Result<()> {
        let cluster = cluster(1, Driver::Docker, |_| {})?;
        cluster.form()?;
        check(&cluster, self_calling_checks(&cluster))
    }
}
