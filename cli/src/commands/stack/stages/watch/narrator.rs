//! Puts the report of a release into words. It does not matter when the client has attached.

use shoal_plan::{Draft, terms};
use std::collections::BTreeMap;

use shoal_protocol::docker_api::{ServiceState, ServiceStates};
use shoal_protocol::value::UpdateState;
use shoal_protocol::write::stack::RecordFate;
use shoal_release::report::{
    Conclusion, Diagnosis, Event, Outline, Report, Watched, has_failed_route,
};
use shoal_release::{Cause, Change, Outcome, Purpose, Verdict, Wait, stable_period};

use super::failure::Explanation;

use crate::client::Client;
use crate::commands::cluster::node_loss;
use crate::commands::route::deployed;
use crate::error::CliError;
use crate::output::{print_line, warn};
use crate::progress::{self, Display};

/// What a user has been told about one release.
pub(super) struct Narrator {
    stack: String,
    is_quiet: bool,
    /// The reasons for the update of each service. Only the client that has made the plan knows them.
    changes: BTreeMap<String, Vec<String>>,
    /// The number of events that were told.
    told: usize,
    /// The display of each service that is waited for, with the verdict that it shows.
    displays: Option<BTreeMap<String, (Display, Verdict)>>,
    /// Why the release has failed, once it has.
    explanation: Option<Explanation>,
}

impl Narrator {
    pub(super) fn new(stack: &str, is_quiet: bool) -> Self {
        Self {
            stack: stack.to_owned(),
            is_quiet,
            changes: BTreeMap::new(),
            told: 0,
            displays: None,
            explanation: None,
        }
    }

    pub(super) fn of_draft(draft: &Draft, is_quiet: bool) -> Self {
        let steps = draft.services.iter();
        let changes = steps.map(|step| (step.spec.name.clone(), terms::describe(&step.changes)));
        Self {
            changes: changes.collect(),
            ..Self::new(&draft.stack, is_quiet)
        }
    }

    /// Prints what has happened since the last call.
    pub(super) async fn tell(
        &mut self,
        client: &Client,
        report: &Report,
        states: &ServiceStates,
    ) -> Result<(), CliError> {
        while let Some(event) = report.events.get(self.told) {
            self.told += 1;
            if let Event::Failed(diagnosis) = event {
                self.explain(client, diagnosis, &report.outline, states)
                    .await;
            } else {
                self.tell_event(event)?;
            }
        }

        if report.is_written && self.explanation.is_none() && !self.is_quiet {
            self.show(&report.services, states);
        }
        Ok(())
    }

    /// Leaves the lines of the services on the terminal.
    pub(super) fn finish_displays(&mut self) {
        for (display, _) in self.displays.iter_mut().flat_map(BTreeMap::values_mut) {
            display.finish();
        }
    }

    /// Prints the end of a release that was told completely. Returns the error for one that has not succeeded.
    pub(super) async fn conclude(
        &mut self,
        client: &Client,
        report: &Report,
        conclusion: &Conclusion,
        states: &ServiceStates,
    ) -> Result<(), CliError> {
        self.finish_displays();
        let outline = &report.outline;
        if let (Some(diagnosis), Some(explanation)) = (report.diagnosis(), &self.explanation) {
            self.conclude_undo(diagnosis, conclusion, states);
            if conclusion.undo.is_some() || !has_failed_route(&diagnosis.causes) {
                // A migration may have broken the previous version too.
                deployed::print(client, states, &conclusion.routes, true).await;
            }
            warn_of_unpruned(outline);
            self.advise(diagnosis, conclusion, outline, &explanation.rolled_back);
            return Err(CliError::Failed(explanation.reasons.join("\n")));
        }

        if let Some(message) = Self::describe(&conclusion.outcome) {
            warn_of_unpruned(outline);
            return Err(CliError::Failed(message));
        }
        if conclusion.outcome == Outcome::Succeeded {
            if !self.is_quiet {
                // The result stands, even if the connection is lost now.
                let _ = node_loss::mention(client, |name| {
                    outline.steps.iter().any(|step| step.name == name)
                })
                .await;
            }
            deployed::print(client, states, &conclusion.routes, self.is_quiet).await;
        }
        Ok(())
    }

    fn tell_event(&self, event: &Event) -> Result<(), CliError> {
        match event {
            Event::Waiting(Wait::Copy(_, copy)) => {
                print_line(&format!("Copying {}", shoal_plan::describe_copy(copy)))?
            }
            Event::Waiting(Wait::Migration(name)) => warn(&[format!(
                "Waiting for {name}, which an earlier deployment has started; to stop it, run 'shoal service rm {name}' and repeat this command"
            )]),
            Event::Waiting(wait) => warn(&[wait.to_string()]),
            Event::Ignoring(Cause::Dependency {
                service,
                dependency,
                need,
                failure,
                ..
            }) => warn(&[format!(
                "continuing with {service}, although {dependency} did not {need}: {failure}"
            )]),
            Event::Ignoring(_) | Event::Failed(_) => {}
            Event::Stopping(name) => print_line(&format!("Stopping service {name}"))?,

            Event::Writing { name, id } => self.tell_write(name, id.as_deref())?,
            Event::Removing(name) => print_line(&format!("Removing service {name}"))?,
            Event::Undoing {
                services,
                is_fallback,
            } => {
                if *is_fallback {
                    warn(&["The previous version fails with the new password, so it gets the old one back".to_owned()]);
                }
                if !services.is_empty() {
                    warn(&[format!(
                        "The release has failed. Rolling back {}",
                        services.join(", ")
                    )]);
                }
            }
        }
        Ok(())
    }

    fn tell_write(&self, name: &str, id: Option<&str>) -> Result<(), CliError> {
        match id {
            None => print_line(&format!("Creating service {name}"))?,
            Some(id) => print_line(&format!("Updating service {name} (id: {id})"))?,
        }

        if !self.is_quiet && self.explanation.is_none() {
            for change in self.changes.get(name).into_iter().flatten() {
                warn(&[format!("  {change}")]);
            }
        }
        Ok(())
    }

    fn show(&mut self, services: &[Watched], states: &ServiceStates) {
        let displays = self.displays.get_or_insert_with(|| {
            let names = Vec::from_iter(services.iter().map(|service| service.name.as_str()));
            let displays = Display::for_services(&names)
                .into_iter()
                .map(|display| (display, Verdict::Starting));
            names.into_iter().map(str::to_owned).zip(displays).collect()
        });

        for watched in services {
            let (Some(service), Some((display, shown))) =
                (find(states, &watched.name), displays.get_mut(&watched.name))
            else {
                continue;
            };
            if matches!(shown, Verdict::Converged | Verdict::Failed(_)) {
                continue;
            }

            let verdict = match &watched.verdict {
                // A stored verdict does not count down.
                Verdict::Stabilizing(left) if left.is_zero() => {
                    Verdict::Stabilizing(stable_period(service))
                }
                verdict => verdict.clone(),
            };
            progress::show(display, service, watched.intent, shown, &verdict);
            *shown = verdict;
            if matches!(shown, Verdict::Converged | Verdict::Failed(_)) {
                display.conclude(*shown == Verdict::Converged);
                display.finish();
            }
        }
    }

    /// Says why the release has failed. Its undo may take minutes.
    async fn explain(
        &mut self,
        client: &Client,
        diagnosis: &Diagnosis,
        outline: &Outline,
        states: &ServiceStates,
    ) {
        for (name, _) in diagnosis.causes.iter().filter_map(Cause::culprit) {
            if let Some((display, _)) = self.displays.as_mut().and_then(|all| all.get_mut(name)) {
                display.conclude(false);
            }
        }
        self.finish_displays();

        let explanation = Explanation::gather(client, diagnosis, &outline.steps).await;
        if diagnosis.undo.is_some() {
            warn(explanation.reasons.get(..1).unwrap_or_default());
        }
        if has_failed_route(&diagnosis.causes) {
            deployed::print(client, states, &diagnosis.routes, true).await;
        }
        warn(&explanation.details);
        self.explanation = Some(explanation);

        for secret in diagnosis.undo.iter().flat_map(|undo| &undo.replaced) {
            let (name, service) = (&secret.name, &secret.service);
            warn(&[if secret.is_kept {
                format!("{name} is not rolled back, as {service} stays on its new value")
            } else {
                format!(
                    "{service} stays on the new value of {name}, while the other services return to the old one"
                )
            }]);
        }
    }

    /// Names the services that stay, and says if the undo has failed.
    fn conclude_undo(
        &self,
        diagnosis: &Diagnosis,
        conclusion: &Conclusion,
        states: &ServiceStates,
    ) {
        for (name, stay) in diagnosis.undo.iter().flat_map(|undo| &undo.staying) {
            let is_paused = find(states, name)
                .is_some_and(|service| service.update == Some(UpdateState::Paused));
            let paused = if is_paused {
                "; while its update is paused, new tasks get the previous version"
            } else {
                ""
            };
            warn(&[format!("{name} is not rolled back, as {stay}{paused}")]);
        }

        let Some(undo) = &conclusion.undo else {
            return;
        };
        if undo.is_failure_of_routes() {
            warn(&[
                "The services that can return have done so, but the site still fails".to_owned(),
            ]);
        } else if let Some(error) = Self::describe(undo) {
            warn(&[format!("failed to undo this deployment: {error}")]);
        }
    }

    /// Suggests the commands that help after a failure.
    fn advise(
        &self,
        diagnosis: &Diagnosis,
        conclusion: &Conclusion,
        outline: &Outline,
        rolled_back: &[String],
    ) {
        let mut written = outline
            .steps
            .iter()
            .filter(|step| diagnosis.indices.contains_key(&step.name));
        let has_changes = written.any(|step| {
            // A rollback does not restore the old spec of a migration, as that would run it again.
            let runs_once = step.is_migration && step.change != Change::Create;
            step.change.has_new_spec() && !runs_once && !rolled_back.contains(&step.name)
        });
        let has_rest = match &conclusion.undo {
            Some(undo) if *undo == Outcome::Succeeded || undo.is_failure_of_routes() => {
                conclusion.record == RecordFate::Keep
            }
            Some(_) | None => has_changes,
        };
        // Without members, the stack has no version that has served.
        if has_rest && outline.purpose == Purpose::Deployment && !outline.members.is_empty() {
            warn(&[format!(
                "To undo this deployment, run: shoal stack rollback {}",
                self.stack
            )]);
        }

        let mut causes = diagnosis.causes.iter();
        if !outline.skips_checks && causes.any(|cause| has_failed_a_check(cause, outline)) {
            warn(&["To deploy this version without checks, add --skip-checks".to_owned()]);
        }
    }

    /// Returns the error for an outcome; `None` if it is none.
    fn describe(outcome: &Outcome) -> Option<String> {
        match outcome {
            Outcome::Succeeded => None,
            Outcome::Failed(causes) => {
                Some(Vec::from_iter(causes.iter().map(Cause::to_string)).join("\n"))
            }
            Outcome::Overtaken(name) => Some(format!(
                "this deployment was overtaken: another command has removed {name}, or has given it another version; see \
                 'shoal service ls', and deploy again if this one is still wanted"
            )),
        }
    }
}

fn find<'a>(states: &'a ServiceStates, name: &str) -> Option<&'a ServiceState> {
    states
        .services
        .iter()
        .find(|service| service.spec.name == name)
}

fn has_failed_a_check(cause: &Cause, outline: &Outline) -> bool {
    let Some((name, failure)) = cause.culprit() else {
        return matches!(cause, Cause::Route { .. });
    };
    let step = outline.steps.iter().find(|step| step.name == name);
    !failure.is_fault_of_node()
        && step.is_some_and(|step| step.change != Change::Create && step.checks_readiness)
}

fn warn_of_unpruned(outline: &Outline) {
    for name in &outline.pruned {
        warn(&[format!("{name} is not removed yet")]);
    }
}
