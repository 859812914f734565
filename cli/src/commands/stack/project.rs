//! The argument that names a stack. It is optional in the directory of a Compose project.

use super::stack_name;
use crate::compose;
use crate::error::CliError;

/// The stack that a command is about.
#[derive(Debug, clap::Args)]
pub(super) struct StackArg {
    /// Name of the stack [default: the name of the Compose project]
    #[arg(value_parser = stack_name)]
    pub(super) stack: Option<String>,
}

impl StackArg {
    /// Returns the given name, or else the one that `stack deploy` would use in the current directory.
    pub(super) fn name(&self) -> Result<String, CliError> {
        match &self.stack {
            Some(name) => Ok(name.clone()),
            None => compose::project_name()?.ok_or_else(no_project),
        }
    }
}

fn no_project() -> CliError {
    CliError::Misused(
        "this directory has no Compose project, so name the stack; run 'shoal stack ls' to list the stacks".to_owned(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_given_name_needs_no_project() {
        let stack = Some("Shop".to_owned());
        assert_eq!(StackArg { stack }.name().unwrap(), "Shop");
    }

    #[test]
    fn a_missing_name_is_a_usage_error() {
        assert_eq!(no_project().exit_status(), 2);
    }
}
