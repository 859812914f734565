//! Supplies the Compose loader with the working directory, environment variables and files of this process.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};

use shoal_compose::{ComposeError, FILE_BYTES_MAX, Request, STDIN};

use crate::error::CliError;

/// The working directory and the environment variables.
pub(crate) struct Surroundings {
    directory: String,
    environment: BTreeMap<String, String>,
}

impl Surroundings {
    pub(crate) fn read() -> Result<Self, CliError> {
        let directory = std::env::current_dir().map_err(|error| {
            CliError::Failed(format!("failed to find the current directory: {error}"))
        })?;
        // A variable that is not UTF-8 cannot be part of a spec.
        let environment = std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });

        Ok(Self {
            directory: directory.to_string_lossy().into_owned(),
            environment: environment.collect(),
        })
    }

    /// Returns the request of a command without flags.
    pub(crate) fn request(&self) -> Request<'_> {
        Request {
            files: &[],
            env_files: &[],
            profiles: &[],
            name: None,
            project_directory: None,
            working_directory: &self.directory,
            environment: &self.environment,
            interpolates: true,
            read_file: &read_file,
        }
    }
}

/// Returns the name that `stack deploy` would use in the current directory; `None` outside a Compose project.
pub(crate) fn project_name(env_files: &[String]) -> Result<Option<String>, CliError> {
    let surroundings = Surroundings::read()?;
    let request = Request {
        env_files,
        read_file: &read_file_except_stdin,
        ..surroundings.request()
    };

    match shoal_compose::project_name(&request) {
        Ok(name) if name.is_empty() => Ok(None),
        Ok(name) => Ok(Some(name)),
        Err(ComposeError::NoFile) => Ok(None),
        Err(error @ ComposeError::Invalid(_)) => Err(CliError::Failed(error.to_string())),
    }
}

/// Reads a file, but refuses standard input: `COMPOSE_FILE` may name it, but it belongs to the calling command.
pub(crate) fn read_file_except_stdin(path: &str) -> io::Result<Vec<u8>> {
    if path == STDIN {
        return Err(io::Error::other(
            "this command does not read a Compose file from standard input; specify the stack's name",
        ));
    }
    read_file(path)
}

/// Reads a file, up to one byte more than the size limit.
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
