//! Starts the supervisor of a container, and connects the container to its networks while the supervisor waits for
//! that.

use std::fs::{self, File};
use std::io;
use std::process::Stdio;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::timeout;

use super::attach::{PendingAttach, send_request};
use crate::driver::DriverError;
use crate::embedded::EmbeddedDriver;
use crate::embedded::bundle::{Bundle, BundleDir, CONNECTED, Progress};
use crate::embedded::error::failed;
use crate::embedded::network::dns;
use crate::embedded::process::sealed_exe;
use crate::embedded::supervisor::SUBCOMMAND;
use crate::embedded::supervisor::network::etc_files;

/// Timeout for a supervisor to start its container.
pub(crate) const START_TIMEOUT: Duration = Duration::from_secs(30);

impl EmbeddedDriver {
    /// Starts the supervisor of a container, and attaches the clients that are waiting for it. Returns once the
    /// container's program is running.
    pub(crate) async fn supervise(
        &self,
        directory: &BundleDir,
        bundle: &Bundle,
        clients: Vec<PendingAttach>,
    ) -> Result<(), DriverError> {
        etc_files::write(&directory.0, bundle)
            .map_err(failed("failed to write the container's /etc/hosts"))?;

        let what = "failed to start the supervisor of the container";
        let errors = File::create(directory.path("supervisor.log")).map_err(failed(what))?;
        let mut child = Command::new(self.sealed_exe().await?.path())
            .arg0(sealed_exe::NAME)
            .arg(SUBCOMMAND)
            .arg(&directory.0)
            .env_clear()
            .current_dir("/")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(errors)
            .spawn()
            .map_err(failed(what))?;

        let handshake = self.handshake(&mut child, directory, bundle, clients);
        let result = match timeout(START_TIMEOUT, handshake).await {
            Ok(result) => result,
            Err(elapsed) => Err(failed("the container took too long to start")(elapsed)),
        };
        if result.is_err() {
            let _ = child.start_kill();
        } else {
            self.config.limit_memory();
        }

        // This reaps the supervisor while the daemon runs. Afterwards the init system does.
        tokio::spawn(async move { child.wait().await });
        result
    }

    /// Responds to the supervisor's [`Progress`] messages until the container has started or failed to.
    async fn handshake(
        &self,
        child: &mut Child,
        directory: &BundleDir,
        bundle: &Bundle,
        mut clients: Vec<PendingAttach>,
    ) -> Result<(), DriverError> {
        let what = "failed to communicate with the container's supervisor";
        let (Some(pid), Some(mut input), Some(output)) =
            (child.id(), child.stdin.take(), child.stdout.take())
        else {
            return Err(failed(what)(io::Error::from(io::ErrorKind::BrokenPipe)));
        };

        let mut lines = BufReader::new(output).lines();
        while let Some(line) = lines.next_line().await.map_err(failed(what))? {
            match serde_json::from_str(&line).map_err(failed(what))? {
                Progress::Waiting => {
                    if let Err(error) = self.connect_container(bundle, pid).await {
                        drop(input); // makes the supervisor exit, unless its exit is what caused the error
                        return Err(invalid_setting(&mut lines).await.unwrap_or(error));
                    }
                    if let Err(error) = dns::serve(directory, bundle, pid).await {
                        let task = bundle.plan.task;
                        tracing::warn!(%task, %error, "failed to start the DNS server of a container");
                    }
                }
                Progress::Listening => {
                    attach_clients(directory, std::mem::take(&mut clients)).await;
                    input
                        .write_all(format!("{CONNECTED}\n").as_bytes())
                        .await
                        .map_err(failed(what))?;
                }
                Progress::Started => return Ok(()),
                Progress::Failed {
                    invalid,
                    cause,
                    error,
                } => {
                    return Err(if invalid {
                        DriverError::invalid(cause, error)
                    } else {
                        failed("failed to start container")(error)
                    });
                }
            }
        }

        let stderr = fs::read_to_string(directory.path("supervisor.log")).unwrap_or_default();
        Err(failed("the container's supervisor exited")(
            stderr.trim().to_owned(),
        ))
    }

    /// Connects the network namespace of the supervisor `pid` to the node's bridge and to the container's networks.
    async fn connect_container(&self, bundle: &Bundle, pid: u32) -> Result<(), DriverError> {
        if bundle.is_on_bridge() {
            self.network
                .connect(bundle.plan.task, bundle.address, pid)
                .await
                .map_err(failed("failed to connect the container to the network"))?;
        }

        self.network
            .connect_networks(&self.config.overlay, bundle, pid)
            .await
            .map_err(|error| {
                DriverError::Refused(format!(
                    "failed to connect the container to its networks: {error}"
                ))
            })
    }
}

/// Gives each client that is still waiting a socket to the supervisor.
async fn attach_clients(directory: &BundleDir, clients: Vec<PendingAttach>) {
    for (options, client) in clients {
        if client.is_closed() {
            continue;
        }
        // A client that gets no socket sees its connection close.
        if let Ok(socket) = send_request(directory, options).await {
            let _ = client.send(socket);
        }
    }
}

/// Returns the error of a supervisor that has failed, if the task's own settings are at fault.
async fn invalid_setting(lines: &mut Lines<BufReader<ChildStdout>>) -> Option<DriverError> {
    while let Ok(Some(line)) = lines.next_line().await {
        if let Ok(Progress::Failed {
            invalid: true,
            cause,
            error,
        }) = serde_json::from_str(&line)
        {
            return Some(DriverError::invalid(cause, error));
        }
    }
    None
}
