//! Runs the real [`Release`] as the client does: through one peer, and followed by its undo. Decides nothing.

use std::collections::BTreeMap;

use shoal_control::core::RequestId;
use shoal_protocol::Time;
use shoal_protocol::docker_api::{ServiceState, ServiceStates};
use shoal_protocol::spec::ServiceSpec;
use shoal_protocol::write::release::{self, ServiceChange};
use shoal_protocol::write::{CredentialsChange, Write, WriteError};
use shoal_release::{
    Action, Cause, Change, Check, CheckOutcome, Observed, Outcome, Plan, Release, Response,
    ServiceWrite, Undo,
};

use super::plans;
use super::stack::{ROUTE, Service};
use super::visitors::Visitors;
use crate::{Sim, Situation, TIMEOUT, trace};

/// Something that the command has done or reported.
#[derive(Debug)]
pub(super) enum Progress {
    /// It has begun to write this service.
    Writes(Service),
    /// It has failed, and an undo follows.
    Undoes(Vec<Cause>, Box<Undo>),
    /// The release, or its undo, is over.
    Ended(Outcome),
}

/// A `shoal stack deploy` or `shoal stack rollback` in progress.
#[derive(Debug)]
pub(super) struct Driver {
    peer: usize,
    plan: Plan,
    release: Release,
    is_undo: bool,
    checks: BTreeMap<String, Check>,
    request: Option<Request>,
    response: Option<Response>,
}

/// A write without a response.
#[derive(Debug, Clone, Copy)]
struct Request {
    id: RequestId,
    sent: Time,
    /// The life of the daemon that has it.
    life: u64,
}

impl Driver {
    pub(super) fn new(peer: usize, plan: Plan, now: Time) -> Self {
        Self {
            peer,
            release: Release::new(plan.clone(), now),
            plan,
            is_undo: false,
            checks: BTreeMap::new(),
            request: None,
            response: None,
        }
    }

    /// Checks the route, observes the stack, and does what the release asks for.
    pub(super) fn step(&mut self, sim: &mut Sim, visitors: &Visitors) -> Option<Progress> {
        let check = Check {
            began: sim.now,
            outcome: check(sim, self.peer, visitors),
        };
        self.checks.insert(ROUTE.to_owned(), check);
        if let Some(request) = self.request {
            self.response = Some(self.response_to(request, sim)?);
            self.request = None;
        }

        trace::at(sim.now.0, self.peer);
        let states = observe(sim, self.peer);
        let response = self.response.take();
        let observed = Observed {
            states: states.as_ref(),
            checks: &self.checks,
            response: response.as_ref(),
        };
        match self.release.step(observed, sim.now) {
            Action::Write(write) => Some(Progress::Writes(self.send(sim, &write))),
            Action::PullImages => unreachable!("each service runs a task"),
            Action::Wait(wait) => {
                tracing::debug!(%wait, "the release waits");
                None
            }
            Action::Undo(causes, undo) => {
                let states = states.expect("a verdict needs an observation");
                let plan = plans::of_undo(&undo, &states, sim.hosts[self.peer].store());
                *self = Self {
                    is_undo: true,
                    ..Self::new(self.peer, plan, sim.now)
                };
                Some(Progress::Undoes(causes, undo))
            }
            Action::Finish(outcome) => Some(Progress::Ended(outcome)),
        }
    }

    fn send(&mut self, sim: &mut Sim, write: &ServiceWrite) -> Service {
        let mut spec = self.plan.steps[write.step].spec.clone();
        write.keep_replicas(&mut spec);
        let service = Service::named(&spec.name);

        let change = ServiceChange {
            id: service.id(),
            version: write.index,
            spec: Some(json(&spec)),
            credentials: None,
        };
        let write = match (write.change, write.index) {
            (Change::Rollback, Some(version)) => Write::UpdateService {
                id: service.id(),
                version,
                spec: json(&spec),
                rollback: true,
                credentials: CredentialsChange::Keep,
            },
            _ if self.is_undo => Write::Release(Box::new(release::Release {
                changes: vec![change],
                skips_checks: true,
                ..release::Release::default()
            })),
            _ => change.to_write(),
        };

        self.request = Some(Request {
            id: sim.request(self.peer, write),
            sent: sim.now,
            life: sim.hosts[self.peer].life,
        });
        service
    }

    /// Returns the response to a write; `None` while the client still waits for it.
    fn response_to(&self, request: Request, sim: &mut Sim) -> Option<Response> {
        let is_lost =
            sim.hosts[self.peer].life != request.life || sim.now.since(request.sent) > TIMEOUT;
        let response = match sim.response(request.id) {
            Some(Ok(_)) => Response::Done,
            Some(Err(WriteError::OutOfSequence)) => Response::Conflict,
            Some(Err(
                WriteError::NoQuorum(_) | WriteError::InDoubt(_) | WriteError::ShuttingDown,
            )) => Response::InDoubt,
            Some(Err(error)) => Response::Refused(error.to_string()),
            None if is_lost => Response::InDoubt,
            None => return None,
        };

        if response == Response::InDoubt {
            sim.cover(Situation::WriteInDoubt);
        }
        Some(response)
    }
}

pub(super) fn json(spec: &ServiceSpec) -> String {
    serde_json::to_string(spec).expect("a spec has only string keys")
}

/// Returns the state of the stack as a peer shows it; `None` if that does not respond.
pub(super) fn observe(sim: &Sim, peer: usize) -> Option<ServiceStates> {
    let host = Some(&sim.hosts[peer]).filter(|host| host.is_responsive())?;
    let now = host.clock(sim.now()).time;
    let mut states = host.control()?.service_states(|_, _| true, now);
    if let Some(bug) = sim.options.bug {
        bug.distort_states(&mut states);
    }
    Some(states)
}

pub(super) fn find(states: &ServiceStates, service: Service) -> Option<&ServiceState> {
    let mut services = states.services.iter();
    services.find(|state| state.spec.name == service.name())
}

/// Checks the route through a peer.
pub(super) fn check(sim: &Sim, peer: usize, visitors: &Visitors) -> CheckOutcome {
    if !sim.hosts[peer].is_responsive() {
        return CheckOutcome::NoResult;
    }
    CheckOutcome::of(visitors.check(sim, peer).as_ref())
}
