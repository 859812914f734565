//! Finds a manager of a context that answers.
//!
//! This happens once, before a command's first request. No request is sent twice, so no write can happen twice.

use std::time::Duration;

use hyper::Method;
use shoal_protocol::docker_api::Info;

use super::ssh::{ForwardedSocket, Remote};
use super::{Client, Target, collect, decode, empty};
use crate::context::ContextStore;
use crate::error::CliError;
use crate::table::printable;

/// Upper bound on the machines that are tried: as many as may vote.
const ATTEMPTS_MAX: usize = 7;
/// Timeout for a machine's sshd to answer, and then for its daemon.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);

/// Connects to the first machine of a context that is a manager of its cluster, and remembers it for the next command.
pub(super) async fn connect(name: &str) -> Result<ForwardedSocket, CliError> {
    let store = ContextStore::locate()?;
    let context = store.load(name)?;
    for (index, machine) in context.machines.iter().take(ATTEMPTS_MAX).enumerate() {
        match attempt(&machine.host, &context.cluster).await {
            Ok(forwarded) if index == 0 => return Ok(forwarded),
            Ok(forwarded) => {
                eprintln!("Using the manager {}.", forwarded.remote().authority());
                if let Err(error) = store.update(name, &context.cluster, |context| context.prefer(&machine.host)) {
                    eprintln!("WARNING: {error}");
                }
                return Ok(forwarded);
            }
            Err(error) => eprintln!("{}", printable(&error.to_string())),
        }
    }
    Err(CliError::Failed(format!("no manager of the context '{name}' answers; name a node with -H ssh://USER@HOST")))
}

async fn attempt(host: &str, cluster: &str) -> Result<ForwardedSocket, CliError> {
    let remote: Remote = host.parse().map_err(|why| CliError::Failed(format!("'{host}': {why}")))?;
    let forwarded = ForwardedSocket::open("ssh".as_ref(), &remote, ATTEMPT_TIMEOUT).await?;
    let client = Client::new(Target::Ssh(remote));
    let stream = client.connect_unix(forwarded.socket()).await?;
    let response = client.exchange(stream, &[], Method::GET, "/info", empty(), ATTEMPT_TIMEOUT).await?;
    let info: Info = decode(&collect(response).await?)?;
    // Only managers tell their cluster. The machine may have been given to another one since it was remembered.
    match info.swarm.cluster {
        Some(swarm) if swarm.id == cluster => Ok(forwarded),
        _ => Err(CliError::Failed(format!("{host} is locked, or is not a manager of this cluster"))),
    }
}
