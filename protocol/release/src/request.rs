//! A write or a pull until it has a final response. After a conflict or a lost response, it is repeated.

use std::time::Duration;

use shoal_protocol::Time;

use crate::action::{Action, Outcome, Response};
use crate::monitor::Monitor;
use crate::plan::Plan;
use crate::slots::Services;
use crate::write::{ServiceWrite, is_overtaken};
use crate::written::Written;

/// Time for which one request is repeated.
const REPEAT_MAX: Duration = Duration::from_secs(5 * 60);

/// A request of the driver.
#[derive(Debug, Clone)]
pub(crate) struct Request {
    /// The last attempt to write a step, and the step's monitor; `None` for the pull.
    write: Option<(ServiceWrite, Monitor)>,
    began: Time,
    response: Option<Response>,
    /// The first attempt whose response was lost.
    in_doubt: Option<ServiceWrite>,
}

/// What has become of a request.
pub(crate) enum Settled {
    Written(Box<Written>),
    Pulled,
    Repeat(Action),
    Refused(String),
    Abandoned(Outcome),
}

impl Request {
    pub(crate) fn write(write: ServiceWrite, monitor: Monitor, now: Time) -> Self {
        Self {
            write: Some((write, monitor)),
            ..Self::pull(now)
        }
    }

    pub(crate) fn pull(now: Time) -> Self {
        Self {
            write: None,
            began: now,
            response: None,
            in_doubt: None,
        }
    }

    pub(crate) fn on_response(&mut self, response: &Response) {
        if *response == Response::InDoubt && self.in_doubt.is_none() {
            self.in_doubt = self.write.as_ref().map(|(write, _)| write.clone());
        }
        self.response = Some(response.clone());
    }

    /// Decides from the last response, and from the state of the services after it.
    pub(crate) fn settle(&mut self, plan: &Plan, services: &Services<'_>, now: Time) -> Settled {
        let response = self.response.take();
        let is_overdue = now >= self.began + REPEAT_MAX;
        let Some((write, monitor)) = &mut self.write else {
            return match response {
                Some(Response::Done) => Settled::Pulled,
                Some(Response::Refused(message)) => Settled::Refused(message),
                _ if is_overdue => Settled::Abandoned(Outcome::Unknown),
                Some(Response::Conflict | Response::InDoubt) | None => {
                    Settled::Repeat(Action::PullImages)
                }
            };
        };

        let step = &plan.steps[write.step];
        let name = &step.spec.name;
        let service = services.get(name.as_str()).copied();
        if let (Some(lost), Some(service)) = (&self.in_doubt, service)
            && lost.has_happened(step, service)
        {
            tracing::info!(
                service = name,
                "a write has happened whose response was lost"
            );
            return Settled::Written(Box::new(Written::new(lost, monitor.clone(), now)));
        }

        match response {
            Some(Response::Done) => {
                Settled::Written(Box::new(Written::new(write, monitor.clone(), now)))
            }
            Some(Response::Refused(message)) => Settled::Refused(message),
            _ if is_overdue => Settled::Abandoned(Outcome::Unknown),
            _ if is_overtaken(step, false, service) => {
                Settled::Abandoned(Outcome::Overtaken(name.clone()))
            }
            Some(Response::Conflict | Response::InDoubt) | None => {
                tracing::debug!(service = name, ?response, "a write has to be repeated");
                *write = ServiceWrite::new(write.step, step, service);
                Settled::Repeat(Action::Write(write.clone()))
            }
        }
    }
}
