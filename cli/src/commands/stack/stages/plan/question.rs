//! Asks whether to migrate the data of a service to its new storage.

use shoal_plan::Question;
use std::io::{IsTerminal, stderr, stdin};

use tokio::sync::oneshot;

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

    // Unlike a blocking task, a thread does not delay the exit after Ctrl-C.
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
