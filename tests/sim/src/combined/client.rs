//! A command of `shoal stack`: it begins, has the real planner draft its changes, submits them, and reads the result.

use std::time::Duration;

use shoal_compose::Stack;
use shoal_control::core::RequestId;
use shoal_plan::{
    Cluster, Deployment, Draft, Options, PlanError, Preparation, Selection, Settings,
};
use shoal_protocol::Time;
use shoal_protocol::docker_api::ServiceStates;
use shoal_protocol::stack::{Command, Entry, Request, StackRecord};
use shoal_protocol::write::stack::StackChange;
use shoal_protocol::write::{Write, WriteError};
use shoal_release::{CheckOutcome, StoredPlan};

use super::bugs::Bug;
use super::snapshot;
use super::stack::{ROUTE, STACK, Service};
use super::visitors::Visitors;
use crate::{Sim, Situation, TIMEOUT};

/// What the user has typed.
#[derive(Debug)]
pub(super) enum Intent {
    /// A deployment of this file, or of only one of its services.
    Deploy(Box<Stack>, Option<Service>),
    Rollback,
    Remove,
}

/// A running client.
#[derive(Debug)]
pub(super) struct Client {
    pub(super) request: Request,
    intent: Intent,
    peer: usize,
    stage: Stage,
    /// Its last request, and the time at which that was sent.
    sent: Option<(RequestId, Time)>,
    /// The time that its build takes, and the time from a plan to its submission.
    pub(super) build: Duration,
    pub(super) upload: Duration,
}

#[derive(Debug)]
enum Stage {
    Beginning,
    /// It plans from this time on.
    Planning(Time),
    /// It sends this submission from this time on.
    Submitting(Time, Box<StackChange>),
    Abandoning,
}

impl Client {
    pub(super) fn new(id: u64, peer: usize, intent: Intent) -> Self {
        let (command, named) = match &intent {
            Intent::Deploy(_, named) => (Command::Deploy, *named),
            Intent::Rollback => (Command::Rollback, None),
            Intent::Remove => (Command::Remove, None),
        };
        let services = named
            .iter()
            .map(|service| service.name().to_owned())
            .collect();

        Self {
            request: Request {
                id,
                command,
                services,
                ..Request::default()
            },
            intent,
            peer,
            stage: Stage::Beginning,
            sent: None,
            build: Duration::ZERO,
            upload: Duration::ZERO,
        }
    }

    /// Takes the next step towards the submission. Once the command is submitted or abandoned, returns its entry with the record.
    pub(super) fn step(
        &mut self,
        sim: &mut Sim,
        visitors: &Visitors,
    ) -> Option<(Entry, StackRecord)> {
        let Some(states) = snapshot::observe(sim, self.peer).filter(|states| states.has_quorum)
        else {
            self.peer = (self.peer + 1) % sim.len();
            return None;
        };

        let record = sim.hosts[self.peer].store().stack(STACK);
        let entry = record.and_then(|record| {
            record
                .history
                .iter()
                .find(|entry| entry.request.id == self.request.id)
        });
        if let Some((entry, record)) = entry.zip(record).filter(|(entry, _)| entry.closed > 0) {
            return Some((entry.clone(), record.clone()));
        }
        let is_listed = entry.is_some();

        if let Some((request, sent)) = self.sent {
            match sim.response(request).cloned() {
                None if sim.now.since(sent) < TIMEOUT => return None,
                Some(Err(error)) if matches!(self.stage, Stage::Submitting(..)) => {
                    self.on_refusal(sim, &error)
                }
                Some(_) | None => {}
            }
            self.sent = None;
        }

        if matches!(self.stage, Stage::Beginning)
            && (is_listed || sim.options.bug == Some(Bug::BeginningIsNotStored))
        {
            self.stage = Stage::Planning(sim.now + self.build);
        }
        if matches!(self.stage, Stage::Planning(from) if sim.now >= from) {
            self.plan(sim, &states, visitors);
        }
        self.send(sim, is_listed);
        None
    }

    /// Returns the write with which the client begins.
    pub(super) fn beginning(&self) -> Write {
        write(StackChange::Begin(self.request.clone()))
    }

    fn on_refusal(&mut self, sim: &mut Sim, error: &WriteError) {
        tracing::info!(id = self.request.id, %error, "a submission has failed");
        if *error == WriteError::OutOfSequence {
            sim.cover(Situation::PlanRepeated);
            self.stage = Stage::Planning(sim.now);
        } else if matches!(error, WriteError::Precondition(_)) {
            sim.cover(Situation::SlowClientRefused);
            self.stage = Stage::Abandoning;
        }
    }

    fn send(&mut self, sim: &mut Sim, is_listed: bool) {
        let write = match &mut self.stage {
            Stage::Beginning => self.beginning(),
            Stage::Submitting(from, change) if sim.now >= *from => {
                if let (Some(Bug::OutdatedPlanIsAccepted), StackChange::Submit(submit)) =
                    (sim.options.bug, &mut **change)
                {
                    submit.version = sim.hosts[self.peer]
                        .store()
                        .stack(STACK)
                        .map_or(0, |record| record.version);
                }
                write(StackChange::clone(change))
            }
            // Only the planted bug gets here without an entry.
            Stage::Abandoning if !is_listed => self.beginning(),
            Stage::Abandoning => write(StackChange::Abandon {
                id: self.request.id,
                cause: String::new(),
            }),
            Stage::Planning(_) | Stage::Submitting(..) => return,
        };
        self.sent = Some((sim.request(self.peer, write), sim.now));
    }

    fn plan(&mut self, sim: &mut Sim, states: &ServiceStates, visitors: &Visitors) {
        let mut cluster = snapshot::read(sim, self.peer, states);
        if let Some(bug) = sim.options.bug {
            bug.distort_record(&mut cluster.record);
        }

        let now = sim.hosts[self.peer].clock(sim.now()).wall;
        if matches!(self.intent, Intent::Rollback)
            && shoal_plan::unsubmitted_deployment(&cluster.record, self.request.id, now).is_some()
        {
            sim.cover(Situation::RollbackDeclined);
            self.stage = Stage::Abandoning;
            return;
        }

        let draft = match self.draft(&cluster) {
            Ok(Some(draft)) => draft,
            Ok(None) => return sim.cover(Situation::ReleaseAwaited),
            Err(error) => {
                tracing::info!(id = self.request.id, %error, "planning has failed");
                self.stage = Stage::Abandoning;
                return;
            }
        };

        let mut prepared = Preparation::default();
        let check = visitors
            .check(sim, self.peer)
            .filter(|check| CheckOutcome::of(Some(check)) == CheckOutcome::Passed);
        prepared
            .routes
            .extend(check.map(|check| (ROUTE.to_owned(), check.status)));

        let mut submission = draft.submission(
            self.request.clone(),
            Settings::default(),
            &prepared,
            &cluster,
        );
        if let Some(bug) = sim.options.bug {
            bug.distort_plan(&mut submission.plan);
        }
        if !submission.plan.inherited.is_empty() {
            sim.cover(Situation::ServiceInherited);
        }

        tracing::info!(request = ?submission.request, inherited = ?submission.plan.inherited.keys(), "a client has planned");
        let stored = StoredPlan {
            plan: submission.plan.clone(),
            ..StoredPlan::default()
        };
        self.stage = Stage::Submitting(
            sim.now + self.upload,
            Box::new(
                submission
                    .into_change(STACK, &stored)
                    .expect("the plan is small"),
            ),
        );
    }

    /// Returns `None` while the command has to wait for the running release.
    fn draft(&self, cluster: &Cluster) -> Result<Option<Draft>, PlanError> {
        let stack = match &self.intent {
            Intent::Deploy(stack, _) => Stack::clone(stack),
            Intent::Rollback => return shoal_plan::rollback::draft(STACK, None, cluster).map(Some),
            Intent::Remove => return Ok(Some(shoal_plan::removal::draft(STACK, cluster))),
        };

        let named = Vec::from_iter(self.request.services.iter().cloned());
        let selection = Selection::new(&stack, &named, |name| cluster.spec(name).is_some())?;
        if shoal_plan::awaited_release(&cluster.record, &selection).is_some() {
            return Ok(None);
        }

        // The stack mounts no file, so neither the nodes nor the scheduler have to be asked.
        let (sources, options) = (
            Default::default(),
            Options {
                selection,
                ..Options::default()
            },
        );
        let mut deployment = Deployment::new(stack, &sources, &options, cluster)?;
        deployment.translate(cluster)?;
        deployment.place(&[], cluster)?;
        deployment.finish(cluster).map(Some)
    }
}

fn write(change: StackChange) -> Write {
    Write::Stack {
        name: STACK.to_owned(),
        change: Box::new(change),
    }
}
