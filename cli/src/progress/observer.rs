//! Reads the facts by which services are judged.

use shoal_protocol::docker_api::{ServiceStates, Task, TaskSummary};

use crate::client::{Client, escape};
use crate::error::CliError;

/// The services to observe.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Scope<'a> {
    /// Those of the stack with this name.
    Stack(&'a str),
    /// The one with this ID.
    Service(&'a str),
}

/// Reads the state of some services, as often as needed.
pub(crate) struct Observer<'a> {
    client: &'a Client,
    scope: Scope<'a>,
}

impl<'a> Observer<'a> {
    pub(crate) fn new(client: &'a Client, scope: Scope<'a>) -> Self {
        Self { client, scope }
    }

    pub(crate) async fn read(&self) -> Result<ServiceStates, CliError> {
        let parameter = match self.scope {
            Scope::Stack(name) => format!("stack={}", escape(name)),
            Scope::Service(id) => format!("service={}", escape(id)),
        };
        self.client
            .get(&format!("/shoal/release/state?{parameter}"))
            .await
    }
}

/// Returns what a user who waits for a task wants to know: its error, or the progress of its image pull.
pub(crate) fn remark(task: &Task) -> String {
    let mut summary = TaskSummary {
        state: task.status.state,
        desired: task.desired_state,
        ..TaskSummary::default()
    };
    summary.set_status(&task.status.message, &task.status.err);
    summary.remark
}
