//! The command `shoal service scale`.

use std::str::FromStr;

use shoal_protocol::docker_api::Updated;

use crate::client::{Client, escape};
use crate::commands::service::{WaitArgs, check_replicas};
use crate::error::CliError;
use crate::output::{print, warn};
use crate::progress::{self, Intent};
use crate::short_names::{self, Access};

/// Flags of `service scale`.
#[derive(Debug, clap::Args)]
pub(crate) struct ScaleArgs {
    #[command(flatten)]
    wait: WaitArgs,
    /// Service names or IDs, each with its number of replicas
    #[arg(required = true, value_name = "SERVICE=REPLICAS")]
    scales: Vec<Scale>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Scale {
    service: String,
    replicas: u64,
}

impl FromStr for Scale {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (service, replicas) = text.split_once('=').ok_or("expected SERVICE=REPLICAS")?;
        let replicas = replicas
            .parse()
            .map_err(|_| format!("'{replicas}' is not a number of tasks"))?;
        Ok(Self {
            service: service.to_owned(),
            replicas,
        })
    }
}

/// Changes the number of tasks of services and waits until each has converged.
pub(crate) async fn run(client: &Client, args: ScaleArgs) -> Result<(), CliError> {
    let mut failures = Vec::new();
    let mut scaled = Vec::new();
    for scale in &args.scales {
        match scale_one(client, scale).await {
            Ok((id, intent, name)) => {
                print(&format!("{name} scaled to {}\n", scale.replicas))?;
                scaled.push((id, intent, name));
            }
            Err(error @ CliError::Unreachable { .. }) => return Err(error),
            Err(error) => failures.push(format!("{}: {error}", scale.service)),
        }
    }

    if !args.wait.detach {
        for (id, intent, name) in scaled {
            if let Err(error) = progress::wait(client, &id, &name, intent, args.wait.quiet).await {
                failures.push(format!("{name}: {error}"));
            }
        }
    }

    if failures.is_empty() {
        Ok(())
    } else {
        Err(CliError::Failed(failures.join("\n")))
    }
}

/// Changes the number of tasks of a service. Returns its identifier, what to wait for, and its name.
async fn scale_one(client: &Client, scale: &Scale) -> Result<(String, Intent, String), CliError> {
    let (name, mut service) = short_names::service(client, &scale.service, Access::Change).await?;
    let intent = Intent::of_write(&service.spec, &service);
    let old = service.spec.clone();
    if !service.spec.mode.scale(scale.replicas) {
        return Err(CliError::Failed(
            "scale can only be used with replicated or replicated-job mode".to_owned(),
        ));
    }
    check_replicas(client, &service.spec, Some(&old)).await?;

    let path = format!(
        "/services/{}/update?version={}&resolveImage=false",
        escape(&service.id),
        service.version.index
    );
    let updated: Updated = client.post(&path, &service.spec).await?;

    warn(&updated.warnings.unwrap_or_default());
    Ok((service.id, intent, name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scales_are_read() {
        assert_eq!(
            "web=3".parse(),
            Ok(Scale {
                service: "web".to_owned(),
                replicas: 3
            })
        );
        for text in ["web", "web=", "web=x", "web=-1"] {
            assert!(text.parse::<Scale>().is_err(), "{text}");
        }
    }
}
