//! `shoal import`: makes the networks, configs and services of a running Docker Swarm in this cluster.
//!
//! The swarm is only read. Objects that this cluster has already stay as they are, so the command can be repeated.

mod clusters;
mod manual_steps;
mod plan;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use serde_json::Value;
use shoal_protocol::docker_api::Created;

use self::clusters::{Existing, Source, text};
use self::plan::Plan;
use crate::client::{Client, TargetArgs, escape};
use crate::commands::service::warn;
use crate::error::CliError;
use crate::output::print;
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

/// Creates what this cluster lacks, and prints what is left to the user. Fails if a service is still missing then.
pub(crate) async fn run(client: &Client, args: ImportArgs) -> Result<(), CliError> {
    let swarm = Client::new(TargetArgs::default().target_at(
        &args.from,
        ENGINE_SOCKET,
        |name| std::env::var(name).ok(),
    )?);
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
    let mut failures = 0;
    for (kind, spec) in plan.objects() {
        let name = text(&spec["Name"]);
        print(&printable(&format!(
            "{} {kind} {name}\n",
            if args.dry_run {
                "Would create"
            } else {
                "Creating"
            }
        )))?;
        if !args.dry_run
            && let Err(error) = create(client, &args, kind, spec.clone(), &mut existing).await
        {
            eprintln!(
                "{}",
                printable(&format!("failed to create {kind} {name}: {error}"))
            );
            failures += 1;
        }
    }
    let Plan {
        advice, waiting, ..
    } = plan;
    print(&printable(
        &advice
            .iter()
            .map(|advice| format!("\n{advice}"))
            .collect::<String>(),
    ))?;
    match failures + waiting {
        left if left > 0 && !args.dry_run => Err(CliError::Failed(format!(
            "\nnot imported yet: {left}; run this command again after the steps above"
        ))),
        _ => Ok(()),
    }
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
    // Services name `host` and `bridge` by identifiers of the swarm, which no list has.
    for id in source.unlisted_networks() {
        let mut network: Value = swarm.get(&format!("/networks/{}", escape(&id))).await?;
        network["Id"] = id.into();
        source.networks.push(network);
    }
    Ok(source)
}

async fn existing(client: &Client) -> Result<Existing, CliError> {
    let by_name = async |path| {
        let objects: Vec<Value> = client.get(path).await?;
        let name = |object: &Value| {
            text(object.pointer("/Spec/Name").unwrap_or(&object["Name"])).to_owned()
        };
        Ok::<BTreeMap<_, _>, CliError>(
            objects
                .into_iter()
                .map(|object| (name(&object), object))
                .collect(),
        )
    };
    Ok(Existing {
        networks: by_name("/networks").await?,
        configs: by_name("/configs").await?,
        secrets: by_name("/secrets").await?,
        services: by_name("/services").await?,
        nodes: client.get("/nodes").await?,
    })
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
            // The swarm does not tell whether it chose a subnet itself, and one of that kind may be in use here.
            let Err(refusal) = client.post::<_, Value>(&path, &spec).await else {
                return Ok(());
            };
            spec["IPAM"] = Value::Null;
            client.post::<_, Value>(&path, &spec).await?;
            warn(&[format!(
                "network {} has other addresses than in the swarm: {refusal}",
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
            let auth = registry::header(
                text(&spec["TaskTemplate"]["ContainerSpec"]["Image"]),
                registry,
            )
            .await?;
            let created: Created = client.post_as(auth.as_deref(), &path, &spec).await?;
            warn(&created.warnings);
        }
    }
    Ok(())
}
