//! Asks whether to migrate the data of a service to its new storage, and copies it.

use std::io::{IsTerminal, stderr, stdin};

use shoal_protocol::docker_api::{DataCopy, KnownVolume};
use shoal_protocol::spec::image_volumes::keeper;
use tokio::sync::oneshot;

use super::cluster::Cluster;
use super::plan::Plan;
use super::plan::review::Question;
use crate::client::Client;
use crate::commands::volume;
use crate::error::CliError;
use crate::output::warn;
use crate::prompt;

/// Returns true if a user is at a terminal.
pub(super) fn can_ask() -> bool {
    stdin().is_terminal() && stderr().is_terminal()
}

/// Returns the refusal of a plan whose question nobody can answer.
pub(super) fn unanswered(question: &Question) -> CliError {
    let remedy = if question.migratable.is_empty() {
        "pass --migrate-data=false to deploy anyway".to_owned()
    } else {
        format!(
            "pass --migrate-data to migrate the data of {}, or --migrate-data=false to deploy without it",
            names(question)
        )
    };
    CliError::Failed(format!(
        "{}\nnothing has changed, as there is no terminal to ask on; {remedy}",
        question.changes.join("\n")
    ))
}

/// Fails if a plan gives storage a writer that the file has not asked for.
pub(super) fn require_chosen_writers(question: &Question) -> Result<(), CliError> {
    if question.added_writers.is_empty() {
        return Ok(());
    }
    Err(CliError::Failed(question.added_writers.join("\n")))
}

/// Returns true if the answer to one question holds for the other. Their wording may differ, as data grows.
pub(super) fn is_same(one: &Question, other: &Question) -> bool {
    one.migratable == other.migratable && one.changes.len() == other.changes.len()
}

/// Returns true if the user wants the data to be migrated. Fails if the user cancels the deployment.
pub(super) async fn ask(question: &Question) -> Result<bool, CliError> {
    warn(&question.changes);
    let can_migrate = !question.migratable.is_empty();
    let text = if can_migrate {
        format!(
            "Migrate the data of {}? The old storage is kept. [y]es, [n]o and deploy without it, [C]ancel: ",
            names(question)
        )
    } else {
        "Deploy anyway? [y/N] ".to_owned()
    };

    // The stack's lock is renewed meanwhile. Unlike a blocking task, a thread does not delay the exit after Ctrl-C.
    let (sender, receiver) = oneshot::channel();
    std::thread::spawn(move || sender.send(prompt::read_shown(&text)));
    let answer = match receiver.await {
        Ok(Ok(answer)) => answer.trim().to_lowercase(),
        Ok(Err(_)) | Err(_) => String::new(),
    };

    match answer.as_str() {
        // With nothing to migrate, the question was whether to deploy anyway, so "no" cancels.
        "y" | "yes" => Ok(can_migrate),
        "n" | "no" if can_migrate => Ok(false),
        _ => Err(CliError::Failed(
            "the deployment was cancelled, and nothing has changed".to_owned(),
        )),
    }
}

/// Fails if a plan would leave data behind, although the user has asked to migrate it.
pub(super) fn require_complete(question: &Question) -> Result<(), CliError> {
    if question.uncopied.is_empty() {
        return Ok(());
    }
    Err(CliError::Failed(format!(
        "{}\n--migrate-data copies only a whole volume or directory into an unused volume at the same path, so nothing \
         has changed; pass --migrate-data=false to leave this data behind",
        question.uncopied.join("\n")
    )))
}

fn names(question: &Question) -> String {
    Vec::from_iter(question.migratable.iter().map(String::as_str)).join(", ")
}

/// Copies data whose writers have stopped. Returns once the managers know the new volume.
pub(super) async fn copy(client: &Client, copy: &DataCopy, quiet: bool) -> Result<(), CliError> {
    // An existing volume is only replaced by a complete copy, so that is made under another name first.
    let name = if copy.replaces {
        volume::replace::staging_name(client, &copy.volume).await?
    } else {
        copy.volume.clone()
    };

    let path = volume::path(&name, "/clone", &copy.node_id);
    volume::follow(client, &path, &copy.source, quiet).await?;
    volume::replace::wait_until_known(client, &name, &copy.node_id).await?;

    if copy.replaces {
        volume::replace::adopt(client, &name, &copy.node_id).await?;
    }
    Ok(())
}

/// Describes each volume with data that a service has left without the plan announcing it. The plan cannot know which
/// volumes a new image declares.
pub(super) fn unannounced(plan: &Plan, before: &Cluster, after: &[KnownVolume]) -> Vec<String> {
    let mut announced = [plan.warnings.clone(), plan.describe()].concat();
    let changes = plan.services.iter().flat_map(|step| &step.changes);
    announced.extend(changes.map(ToString::to_string));
    let mut warnings = Vec::new();
    for volume in after.iter().filter(|volume| keeper(&volume.name).is_some()) {
        let place = describe(volume);
        if is_named_in(&announced, volume) {
            continue;
        }

        let mut known = before.known_volumes.iter();
        let earlier =
            known.find(|known| known.name == volume.name && known.node_id == volume.node_id);
        // A volume that was left behind is no longer mounted, so only the earlier snapshot names its service.
        let Some(service) = earlier.unwrap_or(volume).mounted_by.first() else {
            continue;
        };
        if plan.services.iter().all(|step| step.spec.name != *service) {
            continue;
        }

        let mut mounted = before.volumes_mounted_by(service);
        let old_volume = mounted.find(|old| {
            old.name != volume.name && !old.is_unwritten && !is_named_in(&announced, old)
        });
        match (earlier, old_volume) {
            (Some(_), _) if !volume.left_by.is_empty() && !volume.is_unwritten => warnings.push(format!(
                "{service} no longer mounts {place}, where its earlier data stays"
            )),
            (None, Some(old_volume)) => warnings.push(format!(
                "{service}: its image declares a new directory for data, which has started empty in {place}; if the \
                 program now looks there, its earlier data is still in volume {}",
                old_volume.name
            )),
            _ => {}
        }
    }
    warnings
}

fn describe(volume: &KnownVolume) -> String {
    format!("volume {} on node {}", volume.name, volume.hostname)
}

fn is_named_in(lines: &[String], volume: &KnownVolume) -> bool {
    let place = describe(volume);
    lines.iter().any(|line| line.contains(&place))
}
