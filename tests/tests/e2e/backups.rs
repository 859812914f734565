//! A drill with the manual's commands: nightly backups by restic, the loss of all machines,
//! and the way back. The S3 and SFTP servers run at the switch of the test's own network.

use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use shoal_tests::database::{IMAGE, PACKAGES, PATHS};
use shoal_tests::lab::network::SHOAL;
use shoal_tests::lab::{Driver, Lab, Node, PACKAGES_WAIT, PORT, debian_image, repository};
use shoal_tests::wait::{wait_for, wait_until};
use shoal_tests::{http, shoal};

use crate::{CREATE, START_WAIT, WAIT, check, cluster};

/// Arguments of `scripts/debian-image`, for an image in place of the stack's own, whose base tests cannot pull.
const RESTIC: [&str; 5] = ["restic", "restic", "openssh-client", "curl", "jq"];

const SERVER_PORT: u16 = 9000;
const COMMANDS_WAIT: Duration = Duration::from_secs(300);

#[test]
#[ignore = "needs root, restic and the servers that scripts/test backups installs"]
fn after_the_loss_of_all_machines_the_application_answers_with_its_rows() -> Result<()> {
    let cluster = cluster(4, Driver::Embedded, |config| config.bare = true)?;
    check(&cluster, through_s3(&cluster))
}

fn through_s3(lab: &Lab) -> Result<()> {
    const CHECKSUM: &str = "SELECT count(*), md5(string_agg(item, '' ORDER BY id)) FROM orders";
    let address = server_address();
    let drill = Drill::new(lab, &format!("s3:http://{address}/backups"))?;
    let _server = drill.serve(&[
        "-m",
        "moto.server",
        "-H",
        &address.ip().to_string(),
        "-p",
        &SERVER_PORT.to_string(),
    ])?;
    let old = lab.node(1);
    old.start_and_wait(START_WAIT)?;
    old.shoal().ok(&["init"])?;
    join(lab.node(2), old)?;
    start_application(old)?;
    query(
        old,
        "CREATE TABLE orders AS SELECT id, md5(random()::text) AS item FROM generate_series(1, 10000) id",
    )?;
    let rows = query(old, CHECKSUM)?;
    let tasks = || old.shoal().ok(&["service", "ps", "-q", "db"]);
    let before = tasks()?;
    old.shoal()
        .ok(&["service", "update", "--standby", "1s", "db"])?;
    wait_until("the copy has the rows", WAIT, || {
        let copies = shoal_tests::standby::copies(lab)?;
        Ok(copies.iter().any(|copy| copy.age_seconds.is_some()))
    })?;
    let uploads = "service create --name uploads --mount source=uploads,target=/data";
    drill.run(
        old,
        &format!("shoal {uploads} --stop-signal KILL {IMAGE} sleep 3600"),
    )?;
    drill.run(old, "shoal exec uploads touch /data/photo")?;
    drill.run(old, &commands("guides/backups", "Back up every night", 0)?)?;
    drill.run(old, "shoal service run backup_prune")?;
    ensure!(tasks()? == before, "the backup has restarted the database");

    old.crash()?;
    lab.node(2).crash()?;
    let lost = Instant::now();
    let new = lab.node(3);
    new.start_and_wait(START_WAIT)?;
    drill.run(
        new,
        &commands("guides/disaster-recovery", "All machines are lost", 0)?,
    )?;
    load_images(new)?;
    drill.run(
        new,
        &commands("guides/disaster-recovery", "All machines are lost", 1)?
            .replace("LOST", "n1 n2")
            .replace("NEW", "n3"),
    )?;
    ensure!(
        query(new, CHECKSUM)? == rows && rows.starts_with("10000|"),
        "the rows differ from {rows}"
    );
    println!(
        "the application answers {:.1} s after the loss",
        lost.elapsed().as_secs_f64()
    );
    ensure!(
        new.shoal()
            .ok(&["exec", "app", "cat", "/run/secrets/key"])?
            .contains("RESTIC_PASSWORD")
    );
    wait_until("a volume that no list has named is back", WAIT, || {
        new.shoal()
            .ok(&["exec", "uploads", "ls", "/data/photo"])
            .map(|_| true)
    })?;
    join(lab.node(4), new)?;
    load_images(lab.node(4))?;
    wait_until("the new cluster is healthy", WAIT * 3, || {
        new.shoal().ok(&["status", "--services"]).map(|_| true)
    })?;
    drill.run(new, "shoal service run backup_volumes").map(drop)
}

#[test]
#[ignore = "needs root, restic and the servers that scripts/test backups installs"]
fn a_single_node_backs_up_to_an_sftp_server() -> Result<()> {
    let cluster = cluster(1, Driver::Embedded, |_| {})?;
    cluster.form()?;
    check(&cluster, through_sftp(&cluster))
}

fn through_sftp(lab: &Lab) -> Result<()> {
    let address = server_address();
    let drill = Drill::new(lab, &format!("sftp://backup@{address}//repository"))?;
    let script = repository().join("tests/stacks/backup/sftp_server.py");
    let _server = drill.serve(&[
        &script.to_string_lossy(),
        &address.ip().to_string(),
        &SERVER_PORT.to_string(),
    ])?;
    let node = lab.node(1);
    start_application(node)?;
    query(node, "SELECT 1")?;
    // This machine's user has no key for the server, so its restic uses the server's directory.
    let set_up = commands("guides/backups", "Back up every night", 0)?
        .replace("\nrestic ", "\nrestic -r repository ");
    let set_up = set_up.replace("shoal stack deploy", &commands("backups", "Use SFTP", 0)?);
    let output = drill.run(
        node,
        &format!("{set_up}restic -r repository dump --path /db.tar latest /db.tar | tar -t"),
    )?;
    ensure!(
        output.contains("/cluster.backup") && output.contains("PG_VERSION"),
        "{output}"
    );
    Ok(())
}

/// A user's copy of `docs/backup`.
struct Drill<'a> {
    lab: &'a Lab,
    dir: PathBuf,
}

/// A server that is killed when this is dropped.
struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl<'a> Drill<'a> {
    fn new(lab: &'a Lab, url: &str) -> Result<Self> {
        let dir = lab.config.dir.join("backup");
        fs::create_dir(&dir)?;
        for name in ["compose.yml", "sftp.yml", "backup.sh"] {
            let content = fs::read_to_string(repository().join("docs/backup").join(name))?;
            fs::write(
                dir.join(name),
                content.replace("build: image", "image: shoal/restic"),
            )?;
        }
        let keys = "AWS_ACCESS_KEY_ID=test AWS_SECRET_ACCESS_KEY=test";
        fs::write(
            dir.join("restic.env"),
            format!("export RESTIC_REPOSITORY={url} RESTIC_PASSWORD='a long password' {keys}\n"),
        )?;
        Ok(Self { lab, dir })
    }

    /// Starts a Python program at the switch, and waits until it listens.
    fn serve(&self, args: &[&str]) -> Result<Server> {
        let mut command = Command::new(repository().join("target/backup-venv/bin/python"));
        command
            .args(args)
            .current_dir(&self.dir)
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        http::in_namespace(self.lab.client_namespace().as_deref(), || {
            let server = Server(
                command
                    .spawn()
                    .context("failed to start the server; run scripts/test backups")?,
            );
            wait_until("the server listens", WAIT, || {
                Ok(TcpStream::connect(server_address()).is_ok())
            })?;
            Ok(server)
        })
    }

    /// Runs commands in a shell on a node, and returns their output.
    fn run(&self, node: Node<'_>, commands: &str) -> Result<String> {
        let mut command = Command::new("sh");
        command
            .args(["-exc", commands])
            .current_dir(&self.dir)
            .env_clear()
            .env("HOME", node.dir());
        command.env(
            "PATH",
            format!(
                "{}:/usr/local/bin:/usr/bin:/bin",
                self.lab.config.bin_dir.display()
            ),
        );
        command.env("SHOAL_HOST", format!("unix://{}", node.socket().display()));
        let output = http::in_namespace(node.namespace().as_deref(), || {
            shoal::run(command, COMMANDS_WAIT)
        })?;
        let log = |job| {
            node.shoal()
                .run(&["service", "logs", job])
                .map(|log| log.stdout + &log.stderr)
                .unwrap_or_default()
        };
        output.success().with_context(|| {
            ["backup_volumes", "backup_cluster", "backup_prune"]
                .map(log)
                .concat()
        })
    }
}

fn server_address() -> SocketAddr {
    (SHOAL.address(254), SERVER_PORT).into()
}

/// Returns a block of commands, counted from 0, below a heading of the page.
fn commands(page: &str, heading: &str, number: usize) -> Result<String> {
    let page = fs::read_to_string(repository().join(format!("docs/{page}.md")))?;
    let section = page
        .split("\n## ")
        .find(|section| section.trim_start_matches("# ").starts_with(heading));
    let block = section.and_then(|section| {
        section
            .split("```sh\n")
            .nth(number + 1)?
            .split("```")
            .next()
    });
    block
        .map(str::to_owned)
        .with_context(|| format!("no block {number} below {heading}"))
}

fn join(node: Node<'_>, manager: Node<'_>) -> Result<()> {
    node.start_and_wait(START_WAIT)?;
    let token = manager.shoal().ok(&["join-token", "-q", "worker"])?;
    node.shoal().ok(&[
        "join",
        "--token",
        token.trim(),
        &format!("{}:{PORT}", manager.address()),
    ])?;
    wait_until("the node is ready", WAIT, || node.lab.all_ready()).map(drop)
}

/// Stands in for a registry.
fn load_images(node: Node<'_>) -> Result<()> {
    for packages in [PACKAGES, RESTIC] {
        let archive = debian_image(packages[0], &packages[1..])?;
        node.shoal()
            .run_within(&["image", "load", "-i", &archive], PACKAGES_WAIT)?
            .success()?;
    }
    Ok(())
}

/// Starts PostgreSQL, and a service with a secret from which it is queried by name.
fn start_application(manager: Node<'_>) -> Result<()> {
    manager.lab.running().try_for_each(load_images)?;
    let shoal = manager.shoal();
    shoal.ok(&["network", "create", "-d", "overlay", "app"])?;
    shoal.ok(&[
        "config",
        "create",
        "db",
        &repository()
            .join("tests/stacks/database/db.sh")
            .to_string_lossy(),
    ])?;
    shoal.ok(&[
        "secret",
        "create",
        "key",
        &manager
            .lab
            .config
            .dir
            .join("backup/restic.env")
            .to_string_lossy(),
    ])?;
    let db = [
        "--name=db",
        "--config=source=db,target=/db",
        "--mount=type=volume,source=db,target=/data",
        IMAGE,
        "sh",
        "/db",
    ];
    let app = [
        "--name=app",
        "--secret=key",
        "--env=PGCONNECT_TIMEOUT=2",
        IMAGE,
        "sleep",
        "3600",
    ];
    for service in [db, app] {
        shoal.ok(&[&CREATE[..], &["--network=app", "--env", PATHS], &service].concat())?;
    }
    Ok(())
}

fn query(manager: Node<'_>, sql: &str) -> Result<String> {
    let psql = || {
        manager
            .shoal()
            .ok(&[
                "exec", "app", "psql", "-h", "db", "-U", "app", "postgres", "-Atc", sql,
            ])
            .map(Some)
    };
    Ok(wait_for("the database answers", WAIT, psql)?.0)
}
