//! A scheduled job from a Compose file: its deployment, its runs and its failure, as a user sees them.

use std::fs;

use anyhow::{Context, Result, ensure};
use shoal_tests::http;
use shoal_tests::lab::Lab;
use shoal_tests::shoal::text;
use shoal_tests::wait::wait_until;

use crate::{WAIT, check, formed, load_busybox};

fn run_scheduled_job(lab: &Lab) -> Result<()> {
    let shoal = lab.node(1).shoal();
    let image = load_busybox(lab)?;
    let file = lab.node(1).dir().join("compose.yml");
    // The second service shares a volume with the job, and must not wait for the job's first task.
    let deploy = |schedule: &str, code: u8| {
        let compose = format!(
            r#"
services:
  job:
    image: {image}
    command: [sh, -c, "echo for $$SHOAL_SCHEDULED_TIME; exit {code}"]
    volumes: ["files:/files"]
    deploy: {{mode: replicated-job, labels: {{shoal.schedule: "{schedule}", shoal.schedule.zone: Asia/Tokyo}}}}
  web:
    image: {image}
    command: sleep 600
    volumes: ["files:/files"]
    deploy: {{update_config: {{monitor: 100ms}}}}
volumes: {{files: }}
"#
        );
        fs::write(&file, compose)?;
        shoal.run(&["stack", "deploy", "-c", &file.to_string_lossy(), "app"])
    };

    let refused = deploy("30 25 * * *", 3)?;
    ensure!(
        refused.code == 1
            && refused.stderr.contains("is not MINUTE HOUR")
            && refused.stdout.is_empty(),
        "{refused:?}"
    );

    let deployed = deploy("30 2 29 2 *", 3)?;
    ensure!(
        deployed.code == 0 && deployed.stderr.contains("-02-29 02:30:00 JST"),
        "{deployed:?}"
    );
    ensure!(
        deploy("30 2 29 2 *", 3)?
            .success()?
            .contains("nothing to change")
    );
    ensure!(last_run(lab)? == "Never" && shoal.json(&["service", "ps", "app_job"])?.is_empty());

    let failed = shoal.run(&["service", "run", "app_job"])?;
    ensure!(
        failed.code == 1 && failed.stderr.contains("non-zero exit (3)"),
        "{failed:?}"
    );
    ensure!(last_run(lab)?.starts_with("Failed "));

    let status = shoal.run(&["status"])?;
    ensure!(status.code == 1, "{status:?}");
    let task = status
        .stdout
        .split("'shoal service logs ")
        .nth(1)
        .and_then(|rest| rest.split('\'').next());
    let task = task.context("status does not name the log")?;

    let metrics =
        String::from_utf8(http::unix(&lab.node(1).socket(), "GET", "/metrics", "", WAIT)?.body)?;
    for series in [
        r#"shoal_job_failing{service="app_job"} 1"#,
        r#"shoal_service_missing_tasks{service="app_job"} 0"#,
    ] {
        ensure!(metrics.contains(series), "no {series}");
    }

    shoal.ok(&["swarm", "update", "--task-history-limit", "1"])?;
    deploy("*/3 * * * * *", 0)?.success()?;
    wait_until("a scheduled run succeeds", WAIT, || {
        Ok(last_run(lab)?.starts_with("Complete "))
    })?;
    shoal.ok(&["status", "--services"])?;
    ensure!(
        shoal.ok(&["service", "logs", task])?.contains("for 20"),
        "the failed run's log is gone"
    );
    Ok(())
}

fn last_run(lab: &Lab) -> Result<String> {
    let services = lab.node(1).shoal().json(&["service", "ls"])?;
    Ok(text(&services[0], "LastRun").to_owned())
}

mod story {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn a_job_runs_by_its_schedule_or_a_command_and_its_failure_shows() -> Result<()> {
        let cluster = formed(1)?;
        check(&cluster, run_scheduled_job(&cluster))
    }
}
