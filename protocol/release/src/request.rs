//! An operation until it has a final response. After a conflict or a lost response, it is repeated.

use std::time::Duration;

use shoal_protocol::Time;

use crate::action::{Operation, Response};
use crate::monitor::Monitor;
use crate::plan::Plan;
use crate::slots::Services;
use crate::write::{ServiceWrite, is_overtaken};

/// Time for which one request is repeated.
const REPEAT_MAX: Duration = Duration::from_mins(5);

/// A request of the driver.
#[derive(Debug, Clone)]
pub(crate) struct Request {
    /// The last attempt.
    pub(crate) operation: Operation,
    /// The monitor of the step that a write belongs to.
    pub(crate) monitor: Option<Monitor>,
    began: Time,
    response: Option<Response>,
    /// The first attempt of a write whose response was lost.
    in_doubt: Option<Box<ServiceWrite>>,
}

/// What has become of a request.
pub(crate) enum Settled {
    Done,
    Repeat,
    Refused(String),
    /// Somebody else has given the service another version, so the write is dropped.
    Overtaken,
    /// It has had no response for too long.
    Unknown,
}

impl Request {
    pub(crate) fn new(operation: Operation, monitor: Option<Monitor>, now: Time) -> Self {
        Self {
            operation,
            monitor,
            began: now,
            response: None,
            in_doubt: None,
        }
    }

    pub(crate) fn on_response(&mut self, response: &Response) {
        if let (Response::InDoubt, Operation::Write(write)) = (response, &self.operation) {
            self.in_doubt.get_or_insert_with(|| write.clone());
        }
        self.response = Some(response.clone());
    }

    /// Decides from the last response, and from the state of the services after it.
    pub(crate) fn settle(&mut self, plan: &Plan, services: &Services<'_>, now: Time) -> Settled {
        let response = self.response.take();
        if let Some(lost) = &self.in_doubt
            && let step = &plan.steps[lost.step]
            && let Some(service) = services.get(step.spec.name.as_str())
            && lost.has_happened(step, service)
        {
            tracing::info!(
                service = step.spec.name,
                "a write has happened whose response was lost"
            );
            self.operation = Operation::Write(lost.clone());
            return Settled::Done;
        }

        match response {
            Some(Response::Done) => return Settled::Done,
            Some(Response::Refused(message)) => return Settled::Refused(message),
            Some(Response::Conflict | Response::InDoubt) | None => {}
        }
        if now >= self.began + REPEAT_MAX {
            return Settled::Unknown;
        }
        if let Operation::Write(write) = &self.operation
            && let step = &plan.steps[write.step]
            && is_overtaken(step, false, services.get(step.spec.name.as_str()).copied())
        {
            return Settled::Overtaken;
        }

        tracing::debug!(?response, "a request has to be repeated");
        Settled::Repeat
    }
}
