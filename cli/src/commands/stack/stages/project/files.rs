//! The flags that choose Compose files.

use clap::ValueHint;
use shoal_compose::{ComposeError, Request, Stack};

use crate::compose::{Surroundings, read_file_except_stdin};
use crate::error::CliError;
use crate::output::warn;

/// Flags of the commands that read Compose files.
#[derive(Debug, clap::Args)]
pub(crate) struct FileArgs {
    /// Path to a Compose file, or "-" to read from stdin [default: compose.yaml and its override file]
    #[arg(short, long = "compose-file", value_delimiter = ',', value_name = "FILE", value_hint = ValueHint::FilePath)]
    compose_file: Vec<String>,
    /// Read variables from this file instead of .env
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    env_file: Vec<String>,
    /// Include the services of this profile
    #[arg(long, value_name = "NAME")]
    profile: Vec<String>,
    /// Resolve relative paths from this directory [default: that of the first file]
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    project_directory: Option<String>,
}

impl FileArgs {
    /// Returns the stack that the files describe, and prints warnings. Its name defaults to that of the project.
    pub(crate) fn load_stack(&self, name: Option<&str>) -> Result<Stack, CliError> {
        self.load(|request| shoal_compose::stack(&Request { name, ..request }))
    }

    /// Returns the name of the files' project, unless they come from standard input, which can only be read once.
    pub(crate) fn project_name(&self) -> Option<String> {
        let name = self.load(|request| {
            let request = Request {
                read_file: &read_file_except_stdin,
                ..request
            };
            Ok((shoal_compose::project_name(&request)?, Vec::new()))
        });
        name.ok()
    }

    /// Returns the merged files as one document, and prints warnings.
    pub(crate) fn load_config(&self, interpolates: bool) -> Result<String, CliError> {
        self.load(|request| {
            shoal_compose::config(&Request {
                interpolates,
                ..request
            })
        })
    }

    fn load<T>(
        &self,
        load: impl FnOnce(Request<'_>) -> Result<(T, Vec<String>), ComposeError>,
    ) -> Result<T, CliError> {
        let surroundings = Surroundings::read()?;
        let loaded = load(Request {
            files: &self.compose_file,
            env_files: &self.env_file,
            profiles: &self.profile,
            project_directory: self.project_directory.as_deref(),
            ..surroundings.request()
        });

        let (result, warnings) = loaded.map_err(|error| match error {
            ComposeError::NoFile => CliError::Misused(error.to_string()),
            ComposeError::Invalid(_) => CliError::Failed(error.to_string()),
        })?;
        warn(&warnings);
        Ok(result)
    }
}
