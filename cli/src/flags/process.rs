//! Flags for the process in a container: its variables, its user and its directory.

use std::path::PathBuf;

use super::service::{env_from_file, env_from_flags};
use crate::error::CliError;

/// Flags of `run`, `exec` and `service create` that set variables.
#[derive(Debug, clap::Args)]
pub(crate) struct EnvArgs {
    /// Set environment variables
    #[arg(short, long, value_name = "NAME=VALUE")]
    env: Vec<String>,
    /// Read in a file of environment variables
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
}

impl EnvArgs {
    /// Returns the variables of the files, then those of `--env`, which thus take precedence.
    pub(crate) fn read(&self) -> Result<Vec<String>, CliError> {
        let mut variables = Vec::new();
        for file in &self.env_file {
            variables.extend(env_from_file(file)?);
        }
        variables.extend(env_from_flags(&self.env)?);
        Ok(variables)
    }
}

/// Flags of `run` and `exec` that say as whom and where the program runs. Empty means not set.
#[derive(Debug, clap::Args)]
pub(crate) struct ProcessArgs {
    /// Username or UID (format: "<name|uid>[:<group|gid>]")
    #[arg(
        short,
        long,
        default_value = "",
        hide_default_value = true,
        value_name = "USER"
    )]
    pub(crate) user: String,
    /// Working directory inside the container
    #[arg(
        short,
        long,
        default_value = "",
        hide_default_value = true,
        value_name = "DIR"
    )]
    pub(crate) workdir: String,
}
