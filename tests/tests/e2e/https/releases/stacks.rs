//! Releases of a whole stack: Django with a migration, PostgreSQL, an RQ worker with Redis, and nginx in front or not.

use std::fs;
use std::thread;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use shoal_tests::lab::Lab;
use shoal_tests::shoal::Output;
use shoal_tests::wait::wait_until;

use super::{DEPLOY, HOST, PYTHON, Project, on_three_nodes, with_programs};
use crate::WAIT;

const NGINX: &str = "daemon off; master_process off; user root; pid /dev/shm/pid; events {}
http { access_log off; server { location / { proxy_pass http://web:8000; proxy_set_header Host $host; } } }";

/// It starts slowly, so that a dependant that does not wait for it fails.
const POSTGRES: &str = "PATH=$(echo /usr/lib/postgresql/*/bin):$PATH; run='setpriv --reuid nobody'
chown nobody /data; sleep 3
[ -d /data/pg ] || $run initdb --no-sync -U shop /data/pg
echo 'host all all all trust' >/data/pg/pg_hba.conf
exec $run postgres -D /data/pg -h '*' -k '' -F";

const PARTS: [&str; 3] = ["migrate", "web", "worker"];

/// Returns a service that runs a program of this machine.
fn service(command: &str, mounts: &[&str]) -> Result<Value> {
    let mut service = with_programs();
    service["entrypoint"] = command.into();
    let volumes = service["volumes"].as_array_mut().context("no volumes")?;
    let common = [
        "./app:/app:ro",
        "/bin:/bin:ro",
        "/etc/passwd:/etc/passwd:ro",
        "/etc/group:/etc/group:ro",
    ];
    volumes.extend(common.iter().chain(mounts).map(|mount| json!(mount)));
    Ok(service)
}

impl<'a> Project<'a> {
    /// Deploys version 1, with the route on the service `front`.
    pub(super) fn with_django(lab: &'a Lab, front: &str) -> Result<Self> {
        Self::with_edited_django(lab, front, |_| Ok(()))
    }

    /// The same with a Compose file that `edit` has changed.
    pub(super) fn with_edited_django(
        lab: &'a Lab,
        front: &str,
        edit: impl FnOnce(&mut Value) -> Result<()>,
    ) -> Result<Self> {
        let mut project = Self::new(lab, 1)?;
        fs::create_dir(project.directory.join("app"))?;
        for (name, text) in [
            ("orders.py", include_str!("../../../../https/orders.py")),
            ("jobs.py", include_str!("../../../../https/jobs.py")),
            ("nginx.conf", NGINX),
            ("postgres.sh", POSTGRES),
        ] {
            fs::write(project.directory.join("app").join(name), text)?;
        }

        let mut services = json!({
            "db": service("sh /app/postgres.sh", &["data:/data"])?,
            "queue": service("redis-server --protected-mode no", &[])?,
        });
        for name in PARTS {
            services[name] = service(&format!("{PYTHON} /app/orders.py {name}"), &[])?;
        }
        services["db"]["stop_signal"] = "SIGINT".into();
        services["migrate"]["depends_on"] = json!(["db"]);
        services["migrate"]["restart"] = "on-failure".into();
        services["web"]["depends_on"] =
            json!({"migrate": {"condition": "service_completed_successfully"}});
        services["web"]["deploy"]["replicas"] = 3.into();
        services["worker"]["depends_on"] = json!(["queue"]);

        let port = if front == "nginx" {
            services["nginx"] = service("/usr/sbin/nginx -e stderr -c /app/nginx.conf", &[])?;
            services["nginx"]["tmpfs"] = json!(["/var/lib/nginx"]);
            services["nginx"]["depends_on"] = json!(["web"]);
            80
        } else {
            8000
        };
        services[front]["deploy"]["labels"] =
            json!({format!("shoal.http.{port}"): HOST, format!("shoal.http.{port}.tls"): "off"});

        project.file = json!({"services": services, "volumes": {"data": {}}});
        edit(&mut project.file)?;
        project.prepare(1, 1, "")?;
        project.shoal(DEPLOY)?.success()?;
        wait_until("the site serves", WAIT, || {
            Ok(project.expect_release(1).is_ok())
        })?;
        Ok(project)
    }

    pub(super) fn prepare(&mut self, version: usize, schema: usize, fault: &str) -> Result<()> {
        for name in PARTS {
            let variables = &mut self.file["services"][name]["environment"];
            variables["VERSION"] = version.to_string().into();
            variables["SCHEMA"] = schema.to_string().into();
            variables["FAULT"] = fault.into();
        }
        self.edit(version, fault)
    }

    /// Deploys a release while visitors come. Returns its output and the number of failed requests.
    pub(super) fn release(
        &mut self,
        version: usize,
        schema: usize,
        fault: &str,
    ) -> Result<(Output, usize)> {
        self.prepare(version, schema, fault)?;
        let (output, failed, visitors) = self.visited(DEPLOY, "/")?;
        println!(
            "version {version} {fault}: {failed} of {visitors} requests failed; status {} after {:.0?}",
            output.code, output.took
        );
        Ok((output, failed))
    }

    pub(super) fn expect_release(&self, version: usize) -> Result<()> {
        let worker = self.shoal("exec worker printenv VERSION")?.success()?;
        ensure!(
            worker.trim() == version.to_string(),
            "the worker runs {worker}"
        );
        self.expect_version(version)
    }

    fn expect_rejection(&mut self, fault: &str, good: usize) -> Result<Output> {
        let (output, _) = self.release(99, 1, fault)?;
        ensure!(
            output.code == 1 && output.stderr.contains("--skip-checks"),
            "{fault}: {output:?}"
        );
        self.expect_release(good)?;
        Ok(output)
    }
}

fn bad_releases_are_undone(front: &str, faults: &[&str]) -> Result<()> {
    on_three_nodes(|lab| {
        let mut project = Project::with_django(lab, front)?;
        for fault in faults {
            project.expect_rejection(fault, 1)?;
            let rollback = project.shoal("stack rollback")?.success()?;
            ensure!(
                rollback.contains("nothing to change"),
                "{fault}: {rollback}"
            );
        }

        let history = project
            .shoal("stack history --format {{.Result}}")?
            .success()?;
        ensure!(history.matches("succeeded").count() == 1, "{history}");
        Ok(())
    })
}

#[test]
#[ignore = "needs root"]
fn bad_releases_of_a_site_are_undone_with_their_worker() -> Result<()> {
    bad_releases_are_undone(
        "web",
        &[
            "500",
            "403",
            "wrong-host",
            "loop",
            "web-crashes",
            "worker-exits",
            "worker-crashes",
        ],
    )
}

#[test]
#[ignore = "needs root"]
fn bad_releases_behind_nginx_are_undone_with_their_worker() -> Result<()> {
    bad_releases_are_undone(
        "nginx",
        &["500", "403", "web-exits", "never-listens", "hang"],
    )
}

#[test]
#[ignore = "needs root"]
fn good_releases_behind_nginx_fail_no_request() -> Result<()> {
    on_three_nodes(|lab| {
        let mut project = Project::with_django(lab, "nginx")?;
        // The last one needs more than 90 s, but less than twice as long as its predecessor.
        for (version, fault) in [(2, ""), (3, "slow"), (4, "slower")] {
            let (output, failed) = project.release(version, 2, fault)?;
            ensure!(
                output.code == 0 && failed == 0,
                "{failed} requests failed: {output:?}"
            );
            project.expect_release(version)?;
        }
        Ok(())
    })
}

#[test]
#[ignore = "needs root"]
fn good_releases_that_break_the_old_version_or_the_root_page_stay() -> Result<()> {
    on_three_nodes(|lab| {
        let mut project = Project::with_django(lab, "web")?;
        // The old version cannot insert without the new column. One order is placed each second.
        project.release(2, 3, "")?.0.success()?;

        project.file["services"]["db"]["environment"]["SHARED"] = "changed".into();
        project.file["services"]["migrate"]["restart"] = "no".into();
        project.release(3, 3, "")?.0.success()?;

        project.prepare(4, 3, "503")?;
        project
            .shoal(&format!("{DEPLOY} --skip-checks"))?
            .success()?;
        project.expect_release(4)?;
        project.release(5, 3, "401")?.0.success()?;

        project.file["services"]["web"]["deploy"]["labels"]["shoal.http.8000.check"] =
            "/health".into();
        project.release(6, 3, "404")?.0.success()?;
        project.expect_rejection("api", 6).map(drop)
    })
}

#[test]
#[ignore = "needs root"]
fn a_single_replica_with_uploads_returns_only_if_it_has_opted_in() -> Result<()> {
    on_three_nodes(|lab| {
        let mut project = Project::with_django(lab, "web")?;
        project.file["volumes"]["uploads"] = json!({});
        let web = &mut project.file["services"]["web"];
        web["volumes"]
            .as_array_mut()
            .context("no volumes")?
            .push("uploads:/uploads".into());
        web["deploy"]["replicas"] = 1.into();
        project.release(2, 1, "")?.0.success()?;

        let (output, _) = project.release(3, 1, "403")?;
        ensure!(
            output.code == 1
                && output
                    .stderr
                    .contains("shop_web is not rolled back, as it has data"),
            "{output:?}"
        );
        ensure!(project.shoal(DEPLOY)?.code == 1, "the retry has succeeded");
        project.shoal("stack rollback")?.success()?;
        project.expect_release(2)?;

        project.file["services"]["web"]["deploy"]["labels"]["shoal.update"] = "guarded".into();
        project.expect_rejection("500", 2).map(drop)
    })
}

#[test]
#[ignore = "needs root"]
fn a_rollback_or_a_fix_supersedes_a_release_that_is_watched() -> Result<()> {
    on_three_nodes(|lab| {
        let mut project = Project::with_django(lab, "nginx")?;
        let serving = "service ps -q -f desired-state=running web";
        let tasks = project.shoal(serving)?.success()?;

        for (command, want) in [("stack rollback", 1), (DEPLOY, 3)] {
            project.prepare(2, 1, "")?;
            let first = project.command(DEPLOY);
            let first = thread::spawn(move || shoal_tests::shoal::run(first, WAIT * 4));
            wait_until("the release serves", WAIT, || {
                Ok(project.expect_version(2).is_ok())
            })?;

            project.prepare(3, 1, "")?;
            let started = Instant::now();
            let second = project.command(command);
            let second = thread::spawn(move || shoal_tests::shoal::run(second, WAIT * 4));
            wait_until("it no longer serves", WAIT, || {
                Ok(project.expect_version(want).is_ok())
            })?;
            println!("'{command}' serves after {:.1?}", started.elapsed());

            let [first, second] =
                [first, second].map(|client| client.join().expect("the client does not panic"));
            let (first, second) = (first?, second?);
            ensure!(
                first.code == 1 && second.code == 0 && second.stderr.contains("Superseding"),
                "{first:?} {second:?}"
            );
            project.expect_release(want)?;
            ensure!(
                want != 1 || project.shoal(serving)?.success()? == tasks,
                "the rollback cost an old task"
            );
        }
        Ok(())
    })
}

#[test]
#[ignore = "needs root"]
fn a_grpc_server_is_not_judged_by_its_root_page() -> Result<()> {
    on_three_nodes(|lab| {
        let mut project = Project::new(lab, 1)?;
        fs::write(
            project.directory.join("shop.py"),
            include_str!("../../../../https/app.py"),
        )?;
        let web = &mut project.file["services"]["web"];
        web["entrypoint"] = format!("{PYTHON} /app/shop.py grpc").into();
        web["deploy"]["labels"]["shoal.http.8000.protocol"] = "h2c".into();

        for version in [1, 2] {
            let output = project.deploy(version, "")?;
            ensure!(
                output.code == 0 && output.stderr.ends_with("is ready\n"),
                "{output:?}"
            );
        }
        Ok(())
    })
}
