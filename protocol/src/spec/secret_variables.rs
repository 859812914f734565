//! Variables that take their values from secrets: a secret with the target `/run/shoal-env/NAME` sets `NAME`.
//!
//! The spec has only an ordinary reference, which every client keeps and `docker compose` mounts as a file. Wherever a
//! node shows or stores such a variable, it has the path of that file as a placeholder.

use super::ContainerSpec;
use super::error::{SpecError, invalid};
use crate::Kind;

const DIRECTORY: &str = "/run/shoal-env/";

/// Returns the name of the variable that a secret with this path sets.
pub fn name_at(path: &str) -> Option<&str> {
    path.strip_prefix(DIRECTORY)
}

/// Returns a variable as `NAME=PLACEHOLDER`.
pub fn with_placeholder(name: &str) -> String {
    format!("{name}={DIRECTORY}{name}")
}

/// Returns the name and the path of a variable that has its placeholder.
pub fn split_placeholder(variable: &str) -> Option<(&str, &str)> {
    variable
        .split_once('=')
        .filter(|(name, path)| name_at(path) == Some(name) && is_name(name))
}

fn is_name(name: &str) -> bool {
    !name.is_empty() && !name.contains(['/', '='])
}

fn name_of(variable: &str) -> &str {
    variable.split_once('=').map_or(variable, |(name, _)| name)
}

impl ContainerSpec {
    /// Returns the names of the variables that come from secrets.
    pub fn secret_variables(&self) -> Vec<String> {
        let secrets = self.files().filter(|file| file.kind == Kind::Secret);
        secrets
            .filter_map(|secret| name_at(&secret.path()?).map(str::to_owned))
            .collect()
    }

    /// Removes the plain values of those variables, which a Compose file has for `docker compose`.
    #[must_use]
    pub fn without_shadowed_variables(mut self) -> Self {
        let names = self.secret_variables();
        self.env
            .retain(|variable| names.iter().all(|name| name != name_of(variable)));
        self
    }
}

pub(super) fn validate(container: &ContainerSpec) -> Result<(), SpecError> {
    for name in container.secret_variables() {
        if !is_name(&name) {
            return invalid(format!(
                "the target {DIRECTORY}{name} must end with the name of a variable"
            ));
        }
        if container
            .env
            .iter()
            .any(|variable| name_of(variable) == name)
        {
            return invalid(format!(
                "variable {name} has both a secret and a value, which anyone could read; remove the value, or use 'shoal stack deploy'"
            ));
        }
    }
    Ok(())
}
