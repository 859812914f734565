//! `shoal import`: creates the networks, configs and services of a running Docker Swarm in this cluster.
//!
//! The swarm is only read. Objects that already exist in this cluster are left unchanged, so the command is idempotent.

mod clusters;
mod manual_steps;
mod plan;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use serde_json::Value;
use shoal_protocol::docker_api::Created;

use self::clusters::{Existing, Source, text};
use crate::client::{Client, TargetArgs, escape};
use crate::error::CliError;
use crate::output::{print, warn};
use crate::registry::{self, RegistryArgs};
use crate::table::printable;

/// Docker Engine's socket.
const ENGINE_SOCKET: &str = "/var/run/docker.sock";

/// Flags of `import`.
#[derive(Debug, clap::Args)]
pub(crate) struct ImportArgs {
    /// Socket of a manager of the swarm, such as ssh://root@manager
    #[arg(
        long,
        value_name = "URL",
        default_value = "unix:///var/run/docker.sock"
    )]
    from: String,
    /// Show what would be created, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Send registry authentication details to swarm agents
    #[arg(long)]
    with_registry_auth: bool,
    /// Stacks or services to import [default: all]
    #[arg(value_name = "NAME")]
    names: Vec<String>,
}

/// Creates the missing objects, and prints the steps left to the user. Fails if a service is still missing afterwards.
pub(crate) async fn run(client: &Client, args: ImportArgs) -> Result<(), CliError> {
    let target = TargetArgs::default()
        .target_at(&args.from, ENGINE_SOCKET, |name| std::env::var(name).ok())?;
    let swarm = Client::new(target);
    let source = read(&swarm).await.map_err(|error| match error {
        CliError::Unreachable { daemon, source } => CliError::Failed(format!(
            "failed to read the swarm at {daemon}: {source}; name a manager with --from"
        )),
        error => CliError::Failed(format!(
            "failed to read the swarm at {}: {error}",
            args.from
        )),
    })?;
    let mut existing = existing(client).await?;
    let plan = plan::make(&source, &existing, &args.names).map_err(CliError::Failed)?;

    let action = if args.dry_run {
        "Would create"
    } else {
        "Creating"
    };
    let mut failures = 0;
    for (kind, spec) in plan.objects() {
        let name = text(&spec["Name"]);
        print(&printable(&format!("{action} {kind} {name}\n")))?;
        if !args.dry_run
            && let Err(error) = create(client, &args, kind, spec.clone(), &mut existing).await
        {
            let message = format!("failed to create {kind} {name}: {error}");
            eprintln!("{}", printable(&message));
            failures += 1;
        }
    }

    let advice: String = plan
        .advice
        .iter()
        .map(|advice| format!("\n{advice}"))
        .collect();
    print(&printable(&advice))?;

    let left = failures + plan.waiting;
    if left > 0 && !args.dry_run {
        return Err(CliError::Failed(format!(
            "\nnot imported yet: {left}; run this command again after the steps above"
        )));
    }
    Ok(())
}

async fn read(swarm: &Client) -> Result<Source, CliError> {
    let mut source = Source {
        services: swarm.get("/services").await?,
        tasks: swarm.get("/tasks").await?,
        nodes: swarm.get("/nodes").await?,
        networks: swarm.get("/networks").await?,
        configs: swarm.get("/configs").await?,
        secrets: swarm.get("/secrets").await?,
    };

    // Services refer to `host` and `bridge` by swarm-scoped IDs, which the list of networks does not include.
    for id in source.unlisted_networks() {
        let mut network: Value = swarm.get(&format!("/networks/{}", escape(&id))).await?;
        network["Id"] = id.into();
        source.networks.push(network);
    }
    Ok(source)
}

async fn existing(client: &Client) -> Result<Existing, CliError> {
    Ok(Existing {
        networks: list_by_name(client, "/networks").await?,
        configs: list_by_name(client, "/configs").await?,
        secrets: list_by_name(client, "/secrets").await?,
        services: list_by_name(client, "/services").await?,
        nodes: client.get("/nodes").await?,
    })
}

async fn list_by_name(client: &Client, path: &str) -> Result<BTreeMap<String, Value>, CliError> {
    let objects: Vec<Value> = client.get(path).await?;

    let mut by_name = BTreeMap::new();
    for object in objects {
        let name = object.pointer("/Spec/Name").unwrap_or(&object["Name"]);
        by_name.insert(text(name).to_owned(), object);
    }
    Ok(by_name)
}

async fn create(
    client: &Client,
    args: &ImportArgs,
    kind: &str,
    mut spec: Value,
    existing: &mut Existing,
) -> Result<(), CliError> {
    let path = format!("/{kind}s/create");
    match kind {
        "network" => {
            // The swarm does not report whether it chose the subnet itself, and such a subnet may be in use here.
            let Err(refusal) = client.post::<_, Value>(&path, &spec).await else {
                return Ok(());
            };

            spec["IPAM"] = Value::Null;
            client.post::<_, Value>(&path, &spec).await?;
            warn(&[format!(
                "network {} has different addresses than in the swarm: {refusal}",
                text(&spec["Name"])
            )]);
        }
        "config" => {
            let created: Value = client.post(&path, &spec).await?;
            existing
                .configs
                .insert(text(&spec["Name"]).to_owned(), created);
        }
        _ => {
            existing.fill_ids(&mut spec).map_err(CliError::Failed)?;

            let registry = RegistryArgs {
                with_registry_auth: args.with_registry_auth,
                no_resolve_image: true,
            };
            let image = text(&spec["TaskTemplate"]["ContainerSpec"]["Image"]);
            let auth = registry::header(image, registry).await?;

            let created: Created = client.post_as(auth.as_deref(), &path, &spec).await?;
            warn(&created.warnings);
        }
    }
    Ok(())
}
