//! A connection through a virtual address lasts as long as the task that answers it, whatever changes around it.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use shoal_tests::http;
use shoal_tests::lab::{Driver, IMAGE, Lab};
use shoal_tests::wait::wait_until;

use crate::networks::overlay::wait_found;
use crate::{CREATE, START_WAIT, WAIT, check, cluster, formed};

/// Timeout of an answer. While a daemon starts again, packets between nodes wait for it.
const ANSWER_WAIT: Duration = Duration::from_secs(20);

#[test]
#[ignore = "needs root"]
fn connections_outlive_changes_of_everything_but_their_server() -> Result<()> {
    let cluster = formed(3)?;
    check(&cluster, outlive(&cluster))
}

fn outlive(lab: &Lab) -> Result<()> {
    let shoal = lab.node(1).shoal();
    let create =
        |args: &[&str]| shoal.ok(&[&CREATE[..], &["--network", "app"], args, &[IMAGE]].concat());
    shoal.ok(&["network", "create", "-d", "overlay", "app"])?;
    create(&["--name", "client", "--constraint", "node.hostname==n1"])?;
    create(&[
        "--name",
        "web",
        "--constraint",
        "node.hostname!=n1",
        "--replicas-max-per-node",
        "1",
        "--replicas",
        "2",
    ])?;
    create(&["--name", "other", "--replicas", "3"])?;
    let client = wait_found(lab, "client", 1)?
        .into_values()
        .next()
        .context("no client")?;
    let web = wait_found(lab, "web", 2)?;
    let address = *client
        .resolve("web")?
        .context("no web")?
        .first()
        .context("no virtual address")?;

    let mut kept = BTreeMap::new();
    wait_until("there is a connection to each task", WAIT, || {
        let mut connection = Connection::open(&client.namespace, address)?;
        kept.insert(connection.request()?, connection);
        Ok(kept.len() == 2)
    })?;
    let mut go_on = |what: &str| {
        kept.iter_mut().try_for_each(|(task, connection)| {
            let answered = connection
                .request()
                .with_context(|| format!("a connection broke: {what}"))?;
            ensure!(
                answered == *task,
                "another task answered on a connection: {what}"
            );
            anyhow::Ok(())
        })
    };
    shoal.ok(&[
        "service",
        "update",
        "--quiet",
        "--force",
        "--update-monitor",
        "0s",
        "other",
    ])?;
    go_on("another service was updated")?;
    shoal.ok(&["service", "rm", "other"])?;
    go_on("another service was removed")?;
    for node in lab.nodes() {
        node.stop()?;
        node.start_and_wait(START_WAIT)?;
    }
    wait_until("all nodes are ready", WAIT, || lab.all_ready())?;
    go_on("the daemons were started again")?;

    let (victim, place) = web.iter().next().context("no task")?;
    // /proc/PID/ns/net
    let process = place
        .namespace
        .iter()
        .nth(2)
        .and_then(|process| process.to_str()?.parse().ok());
    kill_process(
        process.and_then(Pid::from_raw).context("no process")?,
        Signal::KILL,
    )?;
    wait_until("another task takes its place", WAIT, || {
        Ok(wait_found(lab, "web", 2)?.keys().all(|task| task != victim))
    })?;
    let broken = kept
        .remove(victim)
        .context("no connection to it")?
        .request();
    ensure!(
        broken.is_err(),
        "a task answers that was killed: {broken:?}"
    );
    let (task, connection) = kept.iter_mut().next().context("no other connection")?;
    ensure!(
        connection
            .request()
            .context("a connection broke as another task was replaced")?
            == *task
    );
    Ok(())
}

/// A connection that stays open between requests.
struct Connection(BufReader<TcpStream>);

impl Connection {
    fn open(namespace: &Path, address: Ipv4Addr) -> Result<Self> {
        let stream =
            http::in_namespace(Some(namespace), || Ok(TcpStream::connect((address, 80))?))?;
        stream.set_read_timeout(Some(ANSWER_WAIT))?;
        Ok(Self(BufReader::new(stream)))
    }

    /// Returns the task that answers.
    fn request(&mut self) -> Result<String> {
        self.0
            .get_mut()
            .write_all(b"GET / HTTP/1.1\r\nHost: web\r\nConnection: keep-alive\r\n\r\n")?;
        let mut length = None;
        loop {
            let mut line = String::new();
            ensure!(
                self.0.read_line(&mut line)? > 0,
                "the server closed the connection"
            );
            let line = line.trim_end().to_ascii_lowercase();
            if line.is_empty() {
                break;
            }
            length = line
                .strip_prefix("content-length: ")
                .map(str::to_owned)
                .or(length);
        }
        let mut body = vec![0; length.context("an answer without a length")?.parse()?];
        self.0.read_exact(&mut body)?;
        http::Answer { status: 200, body }
            .fields()
            .remove("Task")
            .context("no task answered")
    }
}

mod twin {
    use super::*;

    #[test]
    #[ignore = "needs root and Docker Engine"]
    fn connections_outlive_changes_of_everything_but_their_server_with_engines() -> Result<()> {
        let cluster = cluster(3, Driver::Docker, |_| {})?;
        cluster.form()?;
        cluster.load_image()?;
        check(&cluster, outlive(&cluster))
    }
}
