//! `shoal volume restore`.

use std::io::{IsTerminal, stdin};
use std::os::fd::AsFd;

use serde::Deserialize;
use shoal_protocol::docker_api::{KnownVolume, Node, NodeVolumes, Service};

use super::archive::progress;
use super::{list_on_all_nodes, path, replace};
use crate::client::{Client, escape};
use crate::error::CliError;
use crate::output::warn;
use crate::progress::{self as converge, Intent};

/// Flags of `volume restore`.
#[derive(Debug, clap::Args)]
#[command(
    after_long_help = "Read the archive from a file: shoal volume restore db < db.tar\n\n\
                       The archive may be compressed with gzip or zstd. One that is truncated or empty is rejected, \
                       and changes nothing."
)]
pub(crate) struct RestoreArgs {
    /// Node for the volume [default: this node, or with --replace the node that has the volume]
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// Replace the data of an existing volume once the whole archive has arrived, and restart its services. The old
    /// data is kept as VOLUME.aside-N
    #[arg(long)]
    replace: bool,
    /// Name of the volume, which must not exist on the node without --replace
    volume: String,
}

/// Creates or replaces a volume from a tar archive on standard input.
pub(crate) async fn run(client: &Client, args: RestoreArgs) -> Result<(), CliError> {
    if stdin().is_terminal() {
        let text = "an archive cannot be read from a terminal; redirect it from a file: \
                    shoal volume restore VOLUME < FILE";
        return Err(CliError::Misused(text.to_owned()));
    }

    if args.replace {
        let known = replace::known(client).await?;
        if known.iter().any(|volume| volume.name == args.volume) {
            return replace_data(client, &args, &known).await;
        }
    }

    // A worker cannot report the users of volumes, and restores all the same.
    if args.node.is_none()
        && let Ok(Some(refusal)) = check_elsewhere(client, &args.volume).await
    {
        return Err(CliError::Failed(refusal));
    }

    let node = args.node.as_deref().unwrap_or_default();
    upload(client, &args.volume, node).await?;

    // The volume is complete, so it is not an error if the daemon cannot report its users, as on a worker.
    if let Ok(Some(warning)) = check_use(client, &args).await {
        warn(&[format!("WARNING: {warning}")]);
    }
    Ok(())
}

/// Returns a refusal if services would keep using the volume of this name on another node.
async fn check_elsewhere(client: &Client, name: &str) -> Result<Option<String>, CliError> {
    let node = node_id(client, None).await?;
    let mut known = replace::known(client).await?;
    if used_elsewhere(name, &node, &known).is_none() {
        return Ok(None);
    }

    // Right after a cluster is restored, its former nodes are not yet known to be down.
    let nodes: Vec<NodeVolumes> = client.get("/shoal/volumes").await?;
    let responds = |id: &str| {
        nodes
            .iter()
            .any(|node| node.id == id && node.error.is_empty())
    };
    known.retain(|volume| responds(&volume.node_id));
    Ok(used_elsewhere(name, &node, &known))
}

fn used_elsewhere(name: &str, node: &str, known: &[KnownVolume]) -> Option<String> {
    let used = known.iter().find(|volume| {
        let is_in_use = !volume.services.is_empty() && !volume.mounted_by.is_empty();
        volume.name == name && volume.node_id != node && is_in_use && volume.outage.is_empty()
    })?;
    Some(format!(
        "{} would keep using the volume {name} of node {}; use --replace to replace its data, or --node to create a \
         second volume of that name",
        used.mounted_by.join(", "),
        used.hostname
    ))
}

async fn upload(client: &Client, volume: &str, node: &str) -> Result<(), CliError> {
    let input = stdin()
        .as_fd()
        .try_clone_to_owned()
        .map_err(|error| CliError::Failed(format!("failed to read standard input: {error}")))?;

    let bar = progress(volume);
    let body = bar.wrap_async_read(tokio::fs::File::from_std(input.into()));
    let uploaded = client
        .upload(hyper::Method::POST, &path(volume, "/archive", node), body)
        .await;
    bar.finish_and_clear();
    uploaded.map(drop)
}

/// Returns the identifier of the named node, or else of the daemon's own.
async fn node_id(client: &Client, node: Option<&str>) -> Result<String, CliError> {
    #[derive(Deserialize)]
    struct Info {
        #[serde(rename = "Swarm")]
        swarm: Swarm,
    }
    #[derive(Deserialize)]
    struct Swarm {
        #[serde(rename = "NodeID")]
        node_id: String,
    }

    match node {
        Some(name) => {
            let node: Node = client.get(&format!("/nodes/{}", escape(name))).await?;
            Ok(node.id)
        }
        None => Ok(client.get::<Info>("/info").await?.swarm.node_id),
    }
}

async fn replace_data(
    client: &Client,
    args: &RestoreArgs,
    known: &[KnownVolume],
) -> Result<(), CliError> {
    let name = &args.volume;
    let nodes = list_on_all_nodes(client, false).await?;
    let node = match &args.node {
        Some(node) => node_id(client, Some(node)).await?,
        None => match live_holder(name, known, &nodes)? {
            Some(node) => node,
            None => node_id(client, None).await?,
        },
    };
    check_stoppable(name, &node, known, &nodes)?;

    let staged = replace::staging_name(client, name).await?;
    upload(client, &staged, &node).await?;
    replace::wait_until_known(client, &staged, &node).await?;
    let services = replace::adopt(client, &staged, &node).await?;
    warn(&[format!(
        "volume {name} has the files of the archive; its former data is kept, and 'shoal status' lists it"
    )]);

    for service in &services {
        let found: Service = client
            .get(&format!("/services/{}", escape(service)))
            .await?;
        if !found.spec.mode.is_job() {
            let intent = Intent::of_volume_change(&found);
            converge::wait(client, &found.id, service, intent, true).await?;
        }
    }
    Ok(())
}

/// Returns the node that has the volume in use, if that node responds.
fn live_holder(
    name: &str,
    known: &[KnownVolume],
    nodes: &[NodeVolumes],
) -> Result<Option<String>, CliError> {
    let mut holders: Vec<&KnownVolume> =
        known.iter().filter(|volume| volume.name == name).collect();
    if holders.iter().any(|volume| !volume.services.is_empty()) {
        holders.retain(|volume| !volume.services.is_empty());
    }

    match holders[..] {
        [one] => {
            let is_live = nodes
                .iter()
                .any(|node| node.id == one.node_id && node.error.is_empty());
            Ok(is_live.then(|| one.node_id.clone()))
        }
        _ => Err(CliError::Failed(format!(
            "several nodes have a volume {name}; select one with --node"
        ))),
    }
}

/// Fails if the volume is used by containers that the cluster would not stop for the swap.
fn check_stoppable(
    name: &str,
    node: &str,
    known: &[KnownVolume],
    nodes: &[NodeVolumes],
) -> Result<(), CliError> {
    let has_services = known
        .iter()
        .any(|volume| volume.name == name && !volume.services.is_empty());
    if has_services {
        return Ok(());
    }

    let volumes = nodes
        .iter()
        .filter(|listed| listed.id == node)
        .flat_map(|listed| &listed.volumes);
    let users: Vec<&str> = volumes
        .filter(|volume| volume.name == name)
        .flat_map(|volume| volume.users.iter().map(String::as_str))
        .collect();
    if users.is_empty() {
        return Ok(());
    }
    Err(CliError::Failed(format!(
        "volume {name} is in use by {}; stop them or scale their services to 0 first",
        users.join(", ")
    )))
}

/// Returns a warning if no service would mount the volume that was just restored.
async fn check_use(client: &Client, args: &RestoreArgs) -> Result<Option<String>, CliError> {
    let services: Vec<Service> = client.get("/services").await?;
    let node = node_id(client, args.node.as_deref()).await?;
    let known = replace::wait_until_known(client, &args.volume, &node).await?;
    Ok(unused_warning(&args.volume, &node, &known, &services))
}

fn unused_warning(
    name: &str,
    node: &str,
    known: &[KnownVolume],
    services: &[Service],
) -> Option<String> {
    let restored = known
        .iter()
        .find(|volume| replace::is_at(volume, name, node))?;
    if !restored.mounted_by.is_empty() {
        return None;
    }

    let mounted_elsewhere = known
        .iter()
        .find(|volume| volume.name == name && !volume.mounted_by.is_empty());
    if let Some(other) = mounted_elsewhere {
        return Some(format!(
            "{} keeps using the volume {name} of node {}; run 'shoal volume promote --node {} {name}' to use the \
             restored one",
            other.mounted_by.join(", "),
            other.hostname,
            restored.hostname
        ));
    }

    let mounts = services
        .iter()
        .flat_map(|service| service.spec.common_mounts());
    let mounted: Vec<&str> = mounts.map(|mount| mount.source.as_str()).collect();
    if mounted.contains(&name) {
        return None;
    }

    let suffix = format!("_{name}");
    let advice = match mounted.iter().find(|other| other.ends_with(&suffix)) {
        Some(other) => format!("did you mean {other}?"),
        None => "the volumes of a stack are named STACK_VOLUME".to_owned(),
    };
    Some(format!("no service mounts a volume {name} yet; {advice}"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use shoal_protocol::json::read_value;

    use super::*;

    #[test]
    fn a_volume_in_use_on_another_node_is_not_restored_beside_it() {
        let known = |outage: &str| {
            [KnownVolume {
                name: "db".to_owned(),
                node_id: "n2".to_owned(),
                services: vec!["db".to_owned()],
                mounted_by: vec!["db".to_owned()],
                outage: outage.to_owned(),
                ..KnownVolume::default()
            }]
        };

        let refusal = used_elsewhere("db", "n1", &known("")).unwrap();
        assert!(refusal.contains("--replace"), "{refusal}");
        assert_eq!(used_elsewhere("db", "n1", &known("n2 is down")), None);
        assert_eq!(used_elsewhere("other", "n1", &known("")), None);
    }

    #[test]
    fn a_restored_volume_that_no_service_would_mount_gets_a_warning() {
        let volume = |name: &str, node: &str, mounted_by: &[&str]| KnownVolume {
            name: name.to_owned(),
            node_id: node.to_owned(),
            hostname: node.to_owned(),
            mounted_by: mounted_by.iter().map(ToString::to_string).collect(),
            ..KnownVolume::default()
        };
        let mounts = json!([{"Type": "volume", "Source": "shop_db", "Target": "/data"}]);
        let services: Vec<Service> =
            read_value(json!([{"Spec": {"TaskTemplate": {"ContainerSpec": {"Mounts": mounts}}}}]))
                .unwrap();
        let known = [
            volume("shop_db", "n1", &["shop_db"]),
            volume("shop_db", "n2", &[]),
            volume("db", "n1", &[]),
            volume("other", "n1", &[]),
        ];

        assert_eq!(unused_warning("shop_db", "n1", &known, &services), None);
        for (name, node, expected) in [
            ("shop_db", "n2", "promote --node n2 shop_db"),
            ("db", "n1", "did you mean shop_db?"),
            ("other", "n1", "no service mounts a volume other"),
        ] {
            let warning = unused_warning(name, node, &known, &services).unwrap();
            assert!(warning.contains(expected), "{warning}");
        }
    }
}
