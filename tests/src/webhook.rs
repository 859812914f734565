//! A webhook for the alerts and heartbeats of a test cluster, at the switch of its network.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;

use crate::http;
use crate::lab::Lab;
use crate::lab::network::SHOAL;
use crate::wait::wait_until;

/// Timeout for a message or a heartbeat.
const WAIT: Duration = Duration::from_secs(90);

/// What the webhook has heard.
#[derive(Debug, Default)]
struct Heard {
    lines: Vec<String>,
    heartbeats: usize,
    /// While this is set, it takes the connections of messages, which get no answer.
    unanswered: Option<Vec<TcpStream>>,
}

/// A server that gets the alerts and the heartbeats of a cluster.
#[derive(Debug)]
pub struct Webhook(Arc<Mutex<Heard>>);

impl Webhook {
    /// Starts the server, names it in the cluster's settings, and waits for the first heartbeat.
    pub fn serve(lab: &Lab, delay: Duration) -> Result<Self> {
        let bind = || Ok(TcpListener::bind((SHOAL.address(254), 0))?);
        let listener = http::in_namespace(lab.client_namespace().as_deref(), bind)?;
        let shoal = lab.node(1).shoal();
        for name in ["webhook", "heartbeat"] {
            let file = lab.node(1).dir().join(name);
            fs::write(
                &file,
                format!("http://{}/{name}-token\n", listener.local_addr()?),
            )?;
            shoal.ok(&["secret", "create", name, &file.to_string_lossy()])?;
        }
        let webhook = Self(Arc::default());
        let heard = webhook.0.clone();
        // A sender may be killed in the middle of a request.
        std::thread::spawn(move || {
            listener
                .incoming()
                .flatten()
                .for_each(|stream| drop(answer(stream, &heard)))
        });
        shoal.ok(&[
            "swarm",
            "update",
            "--alert-webhook=webhook",
            "--alert-heartbeat=heartbeat",
            &format!("--alert-delay={}s", delay.as_secs()),
        ])?;
        webhook.wait_for_heartbeat()?;
        Ok(webhook)
    }

    /// Returns the number of lines that begin with `word` and name the `cause`.
    pub fn count(&self, word: &str, cause: &str) -> usize {
        self.0
            .lock()
            .lines
            .iter()
            .filter(|line| line.starts_with(word) && line.contains(cause))
            .count()
    }

    /// Waits for such a line.
    pub fn wait_for(&self, word: &str, cause: &str) -> Result<()> {
        wait_until(&format!("the webhook hears {word}: {cause}"), WAIT, || {
            Ok(self.count(word, cause) > 0)
        })
        .map(drop)
    }

    /// Waits for the next heartbeat.
    pub fn wait_for_heartbeat(&self) -> Result<()> {
        let before = self.0.lock().heartbeats;
        wait_until("a heartbeat arrives", WAIT, || {
            Ok(self.0.lock().heartbeats > before)
        })
        .map(drop)
    }

    /// Waits until the cluster is healthy, and checks that each cause was reported once and resolved once.
    pub fn check_once(&self, causes: &[&str]) -> Result<()> {
        causes
            .iter()
            .try_for_each(|cause| self.wait_for("RESOLVED", cause))?;
        self.wait_for_heartbeat()?;
        for cause in causes {
            let counts = ["PROBLEM", "RESOLVED"].map(|word| self.count(word, cause));
            ensure!(counts == [1, 1], "{cause}: {counts:?}");
        }
        Ok(())
    }

    /// Returns the causes of the alerts that were sent, and are not resolved.
    pub fn firing(&self) -> Vec<String> {
        let mut firing = Vec::new();
        for line in &self.0.lock().lines {
            if let Some(cause) = line.strip_prefix("PROBLEM: ") {
                firing.push(cause.to_owned());
            } else if let Some(cause) = line.strip_prefix("RESOLVED: ") {
                firing.retain(|other| other != cause);
            }
        }
        firing
    }

    /// Returns the number of heartbeats so far.
    pub fn heartbeats(&self) -> usize {
        self.0.lock().heartbeats
    }

    /// Lets the server take messages without responding, or respond again.
    pub fn set_hanging(&self, is_hanging: bool) {
        self.0.lock().unanswered = is_hanging.then(Vec::new);
    }

    /// Returns the connection of a message that has got no response.
    pub fn take_unanswered(&self) -> Option<TcpStream> {
        self.0.lock().unanswered.as_mut()?.pop()
    }
}

fn answer(mut stream: TcpStream, heard: &Mutex<Heard>) -> Result<()> {
    stream.set_read_timeout(Some(WAIT))?;
    let mut reader = BufReader::new(stream.try_clone()?);
    let head: Vec<String> = reader
        .by_ref()
        .lines()
        .map_while(Result::ok)
        .take_while(|line| !line.is_empty())
        .collect();
    let length = head
        .iter()
        .find_map(|line| line.strip_prefix("content-length: "))
        .unwrap_or("0");
    let body = std::io::read_to_string(reader.take(length.parse()?))?;
    let mut heard = heard.lock();
    if head
        .first()
        .context("no request")?
        .starts_with("GET /heartbeat-token ")
    {
        heard.heartbeats += 1;
    } else if let Some(unanswered) = &mut heard.unanswered {
        unanswered.push(stream);
        return Ok(());
    } else {
        heard.lines.extend(body.lines().map(str::to_owned));
    }
    Ok(stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n")?)
}
