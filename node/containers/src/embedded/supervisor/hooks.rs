//! The hooks of a container's CDI devices. The runtime runs all but those that follow the exit.

use std::collections::BTreeSet;
use std::io;
use std::os::fd::{AsFd, OwnedFd};

use libcontainer::container::{ContainerStatus, State};
use libcontainer::hooks::run_hooks;
use libcontainer::oci_spec::runtime::{Hook, Hooks};

use super::error::SuperviseError;
use crate::cdi::{self, HookName};

/// Upper bound on the bytes of the hooks' messages in an error. Earlier ones are dropped.
const MESSAGE_BYTES_MAX: usize = 400;

/// Sends this process's standard error elsewhere until it is dropped. The hooks that run outside the container inherit it.
pub(super) struct Redirection {
    original: OwnedFd,
}

impl Redirection {
    pub(super) fn of_errors_to(target: &OwnedFd) -> io::Result<Self> {
        let original = io::stderr().as_fd().try_clone_to_owned()?;
        rustix::stdio::dup2_stderr(target)?;
        Ok(Self { original })
    }
}

impl Drop for Redirection {
    fn drop(&mut self) {
        let _ = rustix::stdio::dup2_stderr(&self.original);
    }
}

/// Returns the hooks for the runtime specification.
pub(super) fn for_runtime(described: &[cdi::Hook]) -> Option<Hooks> {
    if described.is_empty() {
        return None;
    }

    let mut hooks = Hooks::default();
    hooks
        .set_prestart(at(HookName::Prestart, described))
        .set_create_runtime(at(HookName::CreateRuntime, described))
        .set_create_container(at(HookName::CreateContainer, described))
        .set_start_container(at(HookName::StartContainer, described))
        .set_poststart(at(HookName::Poststart, described));
    Some(hooks)
}

/// Runs the hooks that follow the exit of a container.
pub(super) fn run_poststop(
    described: &[cdi::Hook],
    mut state: State,
) -> Result<(), SuperviseError> {
    let Some(hooks) = at(HookName::Poststop, described) else {
        return Ok(());
    };

    state.status = ContainerStatus::Stopped;
    run_hooks(Some(&hooks), Some(&state), None, None, None)
        .map_err(|error| explain(described, error.to_string(), ""))
}

/// Adds the programs of the hooks and the end of their `messages` to an error of the runtime, which has neither.
pub(super) fn explain(described: &[cdi::Hook], error: String, messages: &str) -> SuperviseError {
    if described.is_empty() || !error.contains("hook") {
        return SuperviseError::Failed(error);
    }

    let programs = BTreeSet::from_iter(described.iter().map(|hook| hook.path.to_string_lossy()));
    let start = messages.ceil_char_boundary(messages.len().saturating_sub(MESSAGE_BYTES_MAX));
    let cause = match messages[start..].trim() {
        "" => error,
        messages => Vec::from_iter(messages.lines()).join("; "),
    };
    SuperviseError::Failed(format!(
        "a hook of its CDI devices ({}) has failed: {cause}",
        Vec::from_iter(programs).join(", ")
    ))
}

fn at(point: HookName, described: &[cdi::Hook]) -> Option<Vec<Hook>> {
    let mut hooks = Vec::new();
    for own in described.iter().filter(|hook| hook.hook_name == point) {
        let mut hook = Hook::default();
        hook.set_path(own.path.clone())
            .set_args(own.args.clone())
            .set_env(own.env.clone())
            .set_timeout(own.timeout.filter(|seconds| *seconds > 0));
        hooks.push(hook);
    }
    (!hooks.is_empty()).then_some(hooks)
}
