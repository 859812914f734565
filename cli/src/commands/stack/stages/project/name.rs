//! The argument that names a stack. It is optional in the directory of a Compose project.

use clap::ValueHint;

use crate::compose;
use crate::error::CliError;
use crate::filter::Filter;
use shoal_compose::NAMESPACE_LABEL;

/// The stack that a command is about.
#[derive(Debug, clap::Args)]
pub(crate) struct StackArg {
    /// Name of the stack [default: the name of the Compose project]
    #[arg(value_parser = stack_name)]
    pub(crate) stack: Option<String>,
    #[command(flatten)]
    pub(crate) project: ProjectArg,
}

/// The flag that chooses among the environments of a Compose project, each of which is a stack.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct ProjectArg {
    /// Read the variables for the name of the Compose project from this file instead of .env
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub(crate) env_file: Vec<String>,
}

impl ProjectArg {
    /// Returns the name that `stack deploy` would use in the current directory.
    pub(crate) fn name(&self) -> Result<String, CliError> {
        compose::project_name(&self.env_file)?.ok_or_else(no_project)
    }
}

impl StackArg {
    /// Returns the given name, or else the one that `stack deploy` would use in the current directory.
    pub(crate) fn name(&self) -> Result<String, CliError> {
        match &self.stack {
            Some(name) => Ok(name.clone()),
            None => self.project.name(),
        }
    }
}

fn no_project() -> CliError {
    CliError::Misused(
        "this directory has no Compose project, so name the stack; run 'shoal stack ls' to list the stacks".to_owned(),
    )
}

/// Parses the name of a stack.
pub(crate) fn stack_name(text: &str) -> Result<String, String> {
    let is_blank = text
        .chars()
        .all(|char| char.is_whitespace() || "'\"".contains(char));
    if is_blank {
        Err(format!("invalid stack name: {text:?}"))
    } else {
        Ok(text.to_owned())
    }
}

/// Returns the filter for the objects of a stack.
pub(crate) fn of_stack(name: &str) -> Filter {
    Filter::new("label", &format!("{NAMESPACE_LABEL}={name}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_given_name_needs_no_project() {
        let stack = Some("Shop".to_owned());
        assert_eq!(
            StackArg {
                stack,
                project: ProjectArg::default()
            }
            .name()
            .unwrap(),
            "Shop"
        );
    }

    #[test]
    fn a_stack_has_a_name() {
        for text in ["", " ", "''", "\"\t\""] {
            assert!(stack_name(text).is_err(), "{text:?}");
        }
        assert_eq!(stack_name("web").as_deref(), Ok("web"));
    }

    #[test]
    fn a_missing_name_is_a_usage_error() {
        assert_eq!(no_project().exit_status(), 2);
    }
}
