//! Checks that strangers neither change a cluster nor can read its traffic.

use std::fs;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use shoal_tests::capture::Capture;
use shoal_tests::lab::{Lab, Node};
use shoal_tests::shoal::text;
use shoal_tests::wait::wait_until;

use crate::{PUBLISHED, WAIT};

/// A text in a service's spec that must not be readable on the wire.
pub(crate) const MARKER: &str = "a-marker-that-nobody-else-may-read";

/// A text that is sent unencrypted, which proves that the capture works.
const PLAIN: &str = "a-marker-that-everybody-may-read";

/// Number of markers in a spec, because a marker that is split over two frames is not found.
const REPEATS: usize = 50;

/// Upper bound on the growth of a daemon's memory.
const GROWTH_KIB_MAX: u64 = 5 * 1024;

/// Returns flags of `service create` that put the marker into a spec [`REPEATS`] times.
pub(crate) fn marked() -> Vec<String> {
    (0..REPEATS)
        .flat_map(|number| ["--label".to_owned(), format!("mark-{number}={MARKER}")])
        .collect()
}

/// Starts to capture the traffic between the nodes.
pub(crate) fn listen(lab: &Lab) -> Result<Capture> {
    Capture::start(lab, &[MARKER, PLAIN])
}

/// Stops the capture. Checks that it found the unencrypted text, which is sent through each of `members`, and not the
/// marker.
pub(crate) fn check_wire(lab: &Lab, capture: Capture, members: &[usize]) -> Result<()> {
    for index in members {
        let answer = lab.get(*index, PUBLISHED, &format!("/bytes?n=1&{PLAIN}"), WAIT)?;
        ensure!(
            answer.status == 200,
            "node {index} answers with status {}",
            answer.status
        );
    }
    let heard = capture.stop()?;
    println!("{heard:?}");
    ensure!(
        heard.frames > 0 && heard.hits[1] > 0,
        "what was sent in the clear was not heard: {heard:?}"
    );
    ensure!(
        heard.hits[0] == 0,
        "the marker of the spec was on the wire {} times",
        heard.hits[0]
    );
    Ok(())
}

/// A node's process, state and memory at one moment.
#[derive(Debug)]
pub(crate) struct Before {
    index: usize,
    pid: Option<i32>,
    digest: String,
    rss_kib: u64,
}

impl Before {
    /// Waits until all nodes that answer have the same replicated state, and records the values of one node.
    pub(crate) fn of(node: Node<'_>) -> Result<Self> {
        wait_until("all agree", WAIT, || {
            Ok(node.shoal().status()?["Agree"] == true)
        })?;
        Ok(Self {
            index: node.index,
            pid: node.daemon(),
            digest: digest(node)?,
            rss_kib: rss_kib(node)?,
        })
    }

    /// Checks that the process and the replicated state are the same, and that the memory has hardly grown.
    pub(crate) fn check(&self, lab: &Lab) -> Result<()> {
        let node = lab.node(self.index);
        ensure!(
            node.daemon() == self.pid,
            "the daemon of node {} is another one",
            self.index
        );
        let now = digest(node)?;
        ensure!(
            now == self.digest,
            "the state of node {} changed",
            self.index
        );
        let grown = rss_kib(node)?.saturating_sub(self.rss_kib);
        println!(
            "node {}: memory grew by {grown} KiB from {} KiB",
            self.index, self.rss_kib
        );
        ensure!(
            grown < GROWTH_KIB_MAX,
            "the memory of node {} grew by {grown} KiB",
            self.index
        );
        Ok(())
    }
}

fn digest(node: Node<'_>) -> Result<String> {
    let status = node.shoal().status()?;
    let id = node.id()?;
    let nodes = status
        .get("Nodes")
        .and_then(Value::as_array)
        .context("status has no Nodes")?;
    let node = nodes
        .iter()
        .find(|node| text(node, "ID") == id)
        .context("status does not list the node itself")?;
    Ok(text(node, "Digest").to_owned())
}

fn rss_kib(node: Node<'_>) -> Result<u64> {
    let pid = node.daemon().context("the daemon died")?;
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))
        .context("no VmRSS")?;
    Ok(line.trim().trim_end_matches("kB").trim().parse()?)
}
