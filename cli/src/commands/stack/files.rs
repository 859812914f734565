//! The flags that choose Compose files, and the file access for reading them.

use std::fs::File;
use std::io::{self, Read};

use clap::ValueHint;
use shoal_compose::{ComposeError, FILE_BYTES_MAX, Request, STDIN, Stack};

use crate::commands::service::warn;
use crate::error::CliError;

/// Flags of the commands that read Compose files.
#[derive(Debug, clap::Args)]
pub(super) struct FileArgs {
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
    /// Returns the stack that the files describe, and prints warnings. Without a name it has that of the project.
    pub(super) fn load_stack(&self, name: Option<&str>) -> Result<Stack, CliError> {
        self.load(|request| shoal_compose::stack(&Request { name, ..request }))
    }

    /// Returns the merged files as one document, and prints warnings.
    pub(super) fn load_config(&self, interpolates: bool) -> Result<String, CliError> {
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
        let directory = std::env::current_dir().map_err(|error| {
            CliError::Failed(format!("failed to find the current directory: {error}"))
        })?;
        // A variable that is not UTF-8 cannot be part of a spec.
        let environment = std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        let loaded = load(Request {
            files: &self.compose_file,
            env_files: &self.env_file,
            profiles: &self.profile,
            name: None,
            project_directory: self.project_directory.as_deref(),
            working_directory: &directory.to_string_lossy(),
            environment: &environment.collect(),
            interpolates: true,
            read_file: &read_file,
        });
        let (result, warnings) = loaded.map_err(|error| match error {
            ComposeError::NoFile => CliError::Misused(error.to_string()),
            ComposeError::Invalid(_) => CliError::Failed(error.to_string()),
        })?;
        warn(&warnings);
        Ok(result)
    }
}

/// Reads a file, but at most one byte more than a file may have.
fn read_file(path: &str) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    let limit = FILE_BYTES_MAX as u64 + 1;
    if path == STDIN {
        io::stdin().lock().take(limit).read_to_end(&mut content)?;
    } else {
        File::open(path)?.take(limit).read_to_end(&mut content)?;
    }
    Ok(content)
}
