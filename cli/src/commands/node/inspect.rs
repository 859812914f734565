//! The command `shoal node inspect`.

use std::collections::BTreeMap;
use std::fmt::Write;

use serde_json::Value;
use shoal_protocol::docker_api::Node;
use shoal_protocol::json::{read_value, variant_name};
use shoal_protocol::status::{LinkReport, StatusReport};
use shoal_protocol::text::units::{bytes_size, cpus, go_duration};

use crate::client::{Client, escape};
use crate::commands::for_each;
use crate::commands::node;
use crate::error::CliError;
use crate::flags::placement::generic;
use crate::inspect;
use crate::output::{capital, print};
use crate::time::go_time;

/// Flags of `node inspect`.
#[derive(Debug, clap::Args)]
pub(crate) struct InspectArgs {
    /// Print the information in a human friendly format
    #[arg(long, conflicts_with = "format")]
    pretty: bool,
    /// Format output: 'json' (one object a line), 'pretty', or a Go template
    #[arg(short, long, value_name = "FORMAT")]
    format: Option<String>,
    /// Node names or IDs, or 'self'
    #[arg(required = true, value_name = "NODE")]
    nodes: Vec<String>,
}

/// Prints all data of nodes. Prints those that exist even if others do not.
pub(crate) async fn run(client: &Client, args: InspectArgs) -> Result<(), CliError> {
    let is_pretty = args.pretty || args.format.as_deref() == Some(inspect::PRETTY);
    let mut found: Vec<Value> = Vec::new();
    let outcome = for_each(&args.nodes, async |name| {
        let id = node::resolve(client, name).await?;
        found.push(client.get(&format!("/nodes/{}", escape(&id))).await?);
        Ok(())
    })
    .await;

    if is_pretty {
        print_pretty(client, found).await?;
    } else {
        print(&inspect::render::<Node>(&found, args.format.as_deref())?)?;
    }
    outcome
}

async fn print_pretty(client: &Client, nodes: Vec<Value>) -> Result<(), CliError> {
    // Docker Engine has no such route.
    let status: StatusReport = client.get("/shoal/status").await.unwrap_or_default();

    for value in nodes {
        let node: Node = read_value(value).map_err(|error| CliError::Failed(error.to_string()))?;
        let report = status.nodes.iter().find(|report| report.id == node.id);
        let link = report.and_then(|report| report.link.as_ref());
        print(&crate::table::printable(&pretty(&node, link)?))?;
    }
    Ok(())
}

fn pretty(node: &Node, link: Option<&LinkReport>) -> Result<String, CliError> {
    let mut text = String::new();
    write_pretty(&mut text, node, link).map_err(|error| CliError::Failed(error.to_string()))?;
    Ok(text)
}

fn write_pretty(text: &mut String, node: &Node, link: Option<&LinkReport>) -> std::fmt::Result {
    writeln!(text, "ID:\t\t\t{}", node.id)?;
    write_labels(text, "Labels:", &node.spec.labels)?;
    writeln!(
        text,
        "Hostname:              \t{}",
        node.description.hostname
    )?;
    writeln!(
        text,
        "Joined at:             \t{}",
        go_time(&node.created_at)
    )?;

    write_status(text, node, link)?;
    write_manager_status(text, node)?;
    write_machine(text, node)?;
    write_engine(text, node)?;

    let tls = &node.description.tls_info;
    if !tls.trust_root.is_empty() {
        writeln!(text, "TLS Info:\n TrustRoot:\n{}", tls.trust_root)?;
        writeln!(text, " Issuer Subject:\t{}", tls.cert_issuer_subject)?;
        writeln!(text, " Issuer Public Key:\t{}", tls.cert_issuer_public_key)?;
    }
    Ok(())
}

fn write_labels(
    text: &mut String,
    heading: &str,
    labels: &BTreeMap<String, String>,
) -> std::fmt::Result {
    if !labels.is_empty() {
        writeln!(text, "{heading}")?;
    }
    for (name, value) in labels {
        writeln!(text, " - {name}={value}")?;
    }
    Ok(())
}

fn write_status(text: &mut String, node: &Node, link: Option<&LinkReport>) -> std::fmt::Result {
    let state = capital(&variant_name(&node.status.state));
    writeln!(text, "Status:\n State:\t\t\t{state}")?;
    if !node.status.message.is_empty() {
        writeln!(text, " Message:\t\t{}", node.status.message)?;
    }

    let availability = capital(&variant_name(&node.spec.availability));
    writeln!(text, " Availability:         \t{availability}")?;

    if !node.status.addr.is_empty() {
        writeln!(text, " Address:\t\t{}", node.status.addr)?;
    }
    if let Some(link) = link {
        write_link(text, link)?;
    }
    Ok(())
}

fn write_link(text: &mut String, link: &LinkReport) -> std::fmt::Result {
    if let Some(round_trip_ms) = link.round_trip_ms {
        writeln!(text, " Round Trip:\t\t{round_trip_ms:.1} ms")?;
    }
    if let Some(patience_ms) = link.patience_ms {
        let grace_period = go_duration(patience_ms.saturating_mul(1_000_000));
        writeln!(text, " Patience:\t\t{grace_period}")?;
    }
    Ok(())
}

fn write_manager_status(text: &mut String, node: &Node) -> std::fmt::Result {
    let Some(manager) = &node.manager_status else {
        return Ok(());
    };
    let reachability = capital(&variant_name(&manager.reachability));
    let leader = if manager.leader { "Yes" } else { "No" };

    writeln!(text, "Manager Status:\n Address:\t\t{}", manager.addr)?;
    writeln!(text, " Raft Status:\t\t{reachability}")?;
    writeln!(text, " Leader:\t\t{leader}")
}

/// Writes the platform and the resources.
fn write_machine(text: &mut String, node: &Node) -> std::fmt::Result {
    let platform = &node.description.platform;
    writeln!(
        text,
        "Platform:\n Operating System:\t{}\n Architecture:\t\t{}",
        platform.os, platform.architecture
    )?;

    let resources = &node.description.resources;
    writeln!(
        text,
        "Resources:\n CPUs:\t\t\t{}",
        cpus(resources.nano_cpus)
    )?;
    writeln!(text, " Memory:\t\t{}", bytes_size(resources.memory_bytes))?;
    if !resources.generic_resources.is_empty() {
        // Docker's client does not show generic resources.
        writeln!(
            text,
            " Generic:\t\t{}",
            generic(&resources.generic_resources)
        )?;
    }

    if !node.description.devices.is_empty() {
        writeln!(text, "Devices:")?;
    }
    for device in &node.description.devices {
        writeln!(text, " {device}")?;
    }
    Ok(())
}

fn write_engine(text: &mut String, node: &Node) -> std::fmt::Result {
    let engine = &node.description.engine;
    let mut plugins: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for plugin in &engine.plugins {
        plugins
            .entry(&plugin.r#type)
            .or_default()
            .push(&plugin.name);
    }

    if !plugins.is_empty() {
        writeln!(text, "Plugins:")?;
    }
    for (kind, names) in plugins {
        writeln!(text, " {kind}:\t\t{}", names.join(", "))?;
    }

    writeln!(text, "Engine Version:\t\t{}", engine.engine_version)?;
    write_labels(text, "Engine Labels:", &engine.labels)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshot;
    use serde_json::json;

    #[test]
    fn a_node_is_printed_for_people_as_docker_does() {
        let node: Node =
            shoal_protocol::json::read_value(json!({"ID": "ltmmwmn7dcd1lu9w64lxg7b9y",
            "CreatedAt": "2026-11-23T01:52:10.345749459Z",
            "Spec": {"Labels": {}, "Role": "worker", "Availability": "active"},
            "Description": {"Hostname": "n2", "Platform": {"Architecture": "x86_64", "OS": "linux"},
                "Resources": {"NanoCPUs": 2_000_000_000u64, "MemoryBytes": 25_276_502_016u64},
                "Engine": {"EngineVersion": "20.10.24+dfsg1"}},
            "Status": {"State": "ready", "Addr": "10.77.0.2"}}))
            .unwrap();
        let want = "ID:\t\t\tltmmwmn7dcd1lu9w64lxg7b9y\nHostname:              \tn2\n\
            Joined at:             \t2026-11-23 01:52:10.345749459 +0000 utc\nStatus:\n State:\t\t\tReady\n \
            Availability:         \tActive\n Address:\t\t10.77.0.2\nPlatform:\n Operating System:\tlinux\n \
            Architecture:\t\tx86_64\nResources:\n CPUs:\t\t\t2\n Memory:\t\t23.54GiB\nEngine Version:\t\t20.10.24+dfsg1\n";
        assert_eq!(pretty(&node, None).unwrap(), want);
        let link = LinkReport {
            round_trip_ms: Some(30.42),
            patience_ms: Some(15_000),
            ..LinkReport::default()
        };
        let want = want.replace(
            "Platform:",
            " Round Trip:\t\t30.4 ms\n Patience:\t\t15s\nPlatform:",
        );
        assert_eq!(pretty(&node, Some(&link)).unwrap(), want);
    }

    #[test]
    fn everything_that_a_node_can_have_is_printed() {
        let node: Node = shoal_protocol::json::read_value(json!({"ID": "dikudt41jnh24m67n37plsnsp",
            "CreatedAt": "2026-11-23T01:51:42.5Z",
            "Spec": {"Labels": {"zone": "a", "disk": "ssd"}, "Role": "manager", "Availability": "pause"},
            "Description": {"Hostname": "n1", "Platform": {"Architecture": "x86_64", "OS": "linux"},
                "Resources": {"NanoCPUs": 2_000_000_000u64, "MemoryBytes": 25_276_502_016u64,
                    "GenericResources": [{"NamedResourceSpec": {"Kind": "gpu", "Value": "UUID1"}}, {"NamedResourceSpec":
                    {"Kind": "gpu", "Value": "UUID2"}}, {"DiscreteResourceSpec": {"Kind": "ssd", "Value": 3}}]},
                "Engine": {"EngineVersion": "0.1.0", "Labels": {"gpu": "no"}, "Plugins": [{"Type": "Log", "Name": "local"},
                    {"Type": "Driver", "Name": "embedded 0.1.0"}, {"Type": "Log", "Name": "syslog"}]},
                "TLSInfo": {"TrustRoot": "-----BEGIN CERTIFICATE-----\n…\n-----END CERTIFICATE-----\n",
                    "CertIssuerSubject": "MBMx", "CertIssuerPublicKey": "MFkw"}},
            "Status": {"State": "ready", "Message": "suspect", "Addr": "10.77.0.1"},
            "ManagerStatus": {"Leader": true, "Reachability": "reachable", "Addr": "10.77.0.1:2377"}}))
        .unwrap();
        snapshot::check(
            "output/node-inspect-pretty.txt",
            &pretty(&node, None).unwrap(),
        );
    }
}
