//! Finds a reachable manager of a context.
//!
//! This happens once, before a command's first request. No request is sent twice, so no write can happen twice.

use std::time::Duration;

use hyper::Method;
use serde::de::DeserializeOwned;
use shoal_protocol::docker_api::Info;
use shoal_protocol::status::StatusReport;

use super::{Client, Connection, Dialer, Remote, Target, collect, decode, empty};
use crate::context::ContextStore;
use crate::error::CliError;
use crate::table::printable;

/// Upper bound on the machines that are tried: the maximum number of voters.
const ATTEMPTS_MAX: usize = 7;
/// Timeout for connecting to a machine's sshd, unless the user has configured one, and then for its daemon to respond.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);

/// Connects to the first manager of a context that has a quorum, and remembers it for the next command. If none has
/// one, falls back to the first that responds, which can still serve reads.
pub(super) async fn connect(name: &str) -> Result<Dialer, CliError> {
    let store = ContextStore::locate()?;
    let context = store.load(name)?;

    let mut chosen = None;
    for (index, machine) in context.machines.iter().take(ATTEMPTS_MAX).enumerate() {
        if chosen.is_some() && !machine.manager {
            break;
        }
        match attempt(&machine.host, &context.cluster).await {
            Ok((dialer, status)) if status.quorum => {
                chosen = Some((index, dialer));
                break;
            }
            Ok((dialer, _)) => chosen = chosen.or(Some((index, dialer))),
            Err(error) => eprintln!("{}", printable(&error.to_string())),
        }
    }
    let (index, dialer) = chosen.ok_or_else(|| {
        CliError::Failed(format!(
            "no manager of the context '{name}' responds; specify a node with -H ssh://USER@HOST"
        ))
    })?;

    if index > 0 {
        eprintln!("Using the manager {}.", dialer.remote().authority());
        let host = &context.machines[index].host;
        if let Err(error) = store.update(name, &context.cluster, |stored| stored.prefer(host)) {
            eprintln!("WARNING: {error}");
        }
    }
    Ok(dialer)
}

async fn attempt(host: &str, cluster: &str) -> Result<(Dialer, StatusReport), CliError> {
    let remote: Remote = host
        .parse()
        .map_err(|why| CliError::Failed(format!("'{host}': {why}")))?;
    let dialer = Dialer::open(&remote, ATTEMPT_TIMEOUT).await?;
    let stream = dialer.connect().await?;
    let client = Client {
        dialer: dialer.into(),
        ..Client::new(Target::Ssh(remote))
    };
    let mut connection = client.handshake(stream).await?;

    let info: Info = get(&client, &mut connection, "/info").await?;
    // Only managers report their cluster. The machine may have joined another cluster since the context was saved.
    if info.swarm.cluster.is_none_or(|swarm| swarm.id != cluster) {
        return Err(CliError::Failed(format!(
            "{host} is locked, or is not a manager of this cluster"
        )));
    }

    let status: StatusReport = get(&client, &mut connection, "/shoal/status").await?;
    let dialer = client.dialer.into_inner().expect("it was set above");
    Ok((dialer, status))
}

async fn get<T: DeserializeOwned>(
    client: &Client,
    connection: &mut Connection,
    path: &str,
) -> Result<T, CliError> {
    let ready = connection.sender.ready().await;
    ready.map_err(|error| client.connection_error(&error))?;
    let response = client
        .exchange(connection, &[], Method::GET, path, empty(), ATTEMPT_TIMEOUT)
        .await?;
    decode(&collect(response).await?)
}
