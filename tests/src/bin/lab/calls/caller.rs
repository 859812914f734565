//! Makes single calls of a service, in each of the ways that lead from one node to another.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use shoal_tests::lab::{Lab, Node, process};
use shoal_tests::{dns, http};

/// Upper bound on the time without an answer to a DNS query. A killed daemon is back by then.
pub(crate) const NAME_MAX: Duration = Duration::from_secs(3);

/// Timeout of a connection with its request. TCP sends a lost first packet again after a second.
pub(crate) const ANSWER_MAX: Duration = Duration::from_secs(5);

/// Environment variable that holds the name of a task's service.
pub(crate) const VARIABLE: &str = "CALLS_SERVICE";

/// A way from a task's node to a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Route {
    /// The task resolves the service's name and connects.
    Name,
    /// A client outside the cluster connects to the service's published port on the task's node.
    Port,
    /// `shoal exec` on a manager starts a program in the task, which calls the service by name.
    Exec,
}

/// A running task, from which the test calls services.
pub(crate) struct Task {
    pub(crate) id: String,
    pub(crate) service: String,
    pub(crate) node: usize,
    /// The task's network namespace, which stays open while a caller uses it.
    network: File,
}

impl Task {
    /// Finds a task's service and network by one of its processes. `None` if that has no [`VARIABLE`].
    pub(crate) fn from_process(id: &str, node: usize, pid: i32) -> Option<Self> {
        let variables = fs::read(format!("/proc/{pid}/environ")).ok()?;
        let mut variables = variables
            .split(|byte| *byte == 0)
            .filter_map(|variable| str::from_utf8(variable).ok());
        let service = variables
            .find_map(|variable| variable.strip_prefix(VARIABLE)?.strip_prefix('='))?
            .to_owned();
        Some(Self {
            id: id.to_owned(),
            service,
            node,
            network: File::open(process::network(pid)).ok()?,
        })
    }

    /// Moves this thread into the task's network, and returns the address of a service there.
    pub(crate) fn resolve(&self, service: &str, limit: Duration) -> Result<SocketAddr> {
        move_into_link_name_space(self.network.as_fd(), Some(LinkNameSpaceType::Network))?;
        let address = *dns::resolve(service, limit)?
            .first()
            .context("the name has no address")?;
        Ok((address, 80).into())
    }

    /// Moves this thread into the clients' network, and returns the address of a port of the task's node.
    pub(crate) fn published(&self, lab: &Lab, port: u16) -> Result<SocketAddr> {
        http::enter(lab.client_namespace().as_deref())?;
        Ok((lab.node(self.node).address(), port).into())
    }

    /// Lets a new program in the task call a service, and returns the answer.
    pub(crate) fn exec(&self, manager: Node<'_>, service: &str, limit: Duration) -> Result<String> {
        manager
            .shoal()
            .run_within(&["exec", &self.id, "/whoami", "ask", service], limit)?
            .success()
    }
}

/// Sends a request, and returns the answer.
pub(crate) fn get(address: SocketAddr, limit: Duration) -> Result<String> {
    let answer = http::get(address, "/", limit)?;
    ensure!(answer.status == 200, "status {}", answer.status);
    Ok(String::from_utf8(answer.body)?)
}

/// Returns the node of the task that gave an answer. Fails if the task is not one of `service`.
pub(crate) fn answering_node(answer: &str, service: &str) -> Result<usize> {
    let field = |name| answer.lines().find_map(|line| line.strip_prefix(name));
    ensure!(
        field("Service: ") == Some(service),
        "another service answered: {answer:?}"
    );
    Ok(field("Node: n")
        .with_context(|| format!("the answer names no node: {answer:?}"))?
        .parse()?)
}
