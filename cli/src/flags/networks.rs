//! Networks of a service: `--network`. Source: docker/cli, `opts.NetworkOpt` and `service.updateNetworks`.

use std::collections::BTreeSet;
use std::str::FromStr;

use shoal_protocol::docker_api::Network;
use shoal_protocol::spec::NetworkAttachment;

use super::mounts;
use crate::client::{Client, escape};
use crate::error::CliError;

/// A network that a service is attached to, by its name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NetworkFlag(NetworkAttachment);

impl FromStr for NetworkFlag {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if !text.contains('=') {
            return Ok(Self(NetworkAttachment {
                target: text.to_owned(),
                ..NetworkAttachment::default()
            }));
        }

        let mut network = NetworkAttachment::default();
        for field in mounts::fields(text)? {
            let (key, value) = field
                .split_once('=')
                .filter(|(key, _)| !key.is_empty())
                .ok_or_else(|| format!("invalid field {field}"))?;
            match key.to_lowercase().as_str() {
                "name" => value.clone_into(&mut network.target),
                "alias" => network.aliases.push(value.to_owned()),
                "driver-opt" => {
                    let (name, value) = value
                        .split_once('=')
                        .ok_or("invalid key value pair format in driver options")?;
                    network
                        .driver_opts
                        .insert(name.trim().to_lowercase(), value.trim().to_lowercase());
                }
                _ => return Err(format!("invalid field key {key}")),
            }
        }

        if network.target.is_empty() {
            Err("network name/id is not specified".to_owned())
        } else {
            Ok(Self(network))
        }
    }
}

/// Returns a network by name or identifier.
pub(crate) async fn find(client: &Client, name: &str) -> Result<Network, CliError> {
    client
        .get(&format!("/networks/{}?scope=swarm", escape(name)))
        .await
}

/// Looks up the networks that flags name, and returns the attachments for a spec.
pub(crate) async fn resolve(
    client: &Client,
    flags: &[NetworkFlag],
) -> Result<Vec<NetworkAttachment>, CliError> {
    let mut attachments = Vec::new();
    for NetworkFlag(network) in flags {
        attachments.push(NetworkAttachment {
            target: find(client, &network.target).await?.id,
            ..network.clone()
        });
    }
    Ok(attachments)
}

/// Removes attachments by the identifiers of their networks, then appends others. Fails if a network is attached twice.
///
/// The order is kept, because it decides which network a container gets as `eth0`.
pub(crate) fn change(
    attachments: &mut Vec<NetworkAttachment>,
    remove: &[String],
    add: Vec<NetworkAttachment>,
) -> Result<(), CliError> {
    attachments.retain(|attachment| !remove.contains(&attachment.target));

    let mut known: BTreeSet<String> = attachments
        .iter()
        .map(|attachment| attachment.target.clone())
        .collect();
    for attachment in add {
        if !known.insert(attachment.target.clone()) {
            let text = format!(
                "service is already attached to network {}",
                attachment.target
            );
            return Err(CliError::Misused(text));
        }
        attachments.push(attachment);
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn network(target: &str, aliases: &[&str]) -> NetworkAttachment {
        let aliases = aliases.iter().map(|alias| (*alias).to_owned()).collect();
        NetworkAttachment {
            target: target.to_owned(),
            aliases,
            ..NetworkAttachment::default()
        }
    }

    #[test]
    fn flags_are_read_as_docker_reads_them() {
        let driver_opts = [("a".to_owned(), "b".to_owned())].into();
        for (text, want) in [
            ("ov", Ok(network("ov", &[]))),
            ("name=ov,alias=a,alias=b", Ok(network("ov", &["a", "b"]))),
            (
                "name=ov,driver-opt=A=b",
                Ok(NetworkAttachment {
                    driver_opts,
                    ..network("ov", &[])
                }),
            ),
            ("alias=a", Err("network name/id is not specified")),
            ("name=ov,colour=red", Err("invalid field key colour")),
            ("name=ov,x", Err("invalid field x")),
            (
                "name=ov,driver-opt=a",
                Err("invalid key value pair format in driver options"),
            ),
        ] {
            assert_eq!(
                text.parse::<NetworkFlag>().map(|flag| flag.0),
                want.map_err(str::to_owned),
                "{text}"
            );
        }
    }

    #[test]
    fn attachments_change_by_identifier_and_keep_their_order() {
        let mut attachments = vec![network("c", &[]), network("b", &[])];
        change(
            &mut attachments,
            &["b".to_owned()],
            vec![network("a", &["x"])],
        )
        .unwrap();
        assert_eq!(attachments, [network("c", &[]), network("a", &["x"])]);
        let twice = change(&mut attachments, &[], vec![network("c", &[])]).unwrap_err();
        assert_eq!(
            twice.to_string(),
            "service is already attached to network c"
        );
    }
}
