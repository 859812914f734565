//! Reads Compose files and what they refer to.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use shoal_compose::{ComposeError, Contents, FILE_BYTES_MAX, FILES_MAX, Request, Source, Step};

use crate::error::CliError;

/// The name that stands for standard input.
const STDIN: &str = "-";

/// Flags of the commands that read Compose files.
#[derive(Debug, clap::Args)]
pub(super) struct FileArgs {
    /// Path to a Compose file, or "-" to read from stdin
    #[arg(short, long = "compose-file", value_delimiter = ',', value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
    compose_file: Vec<String>,
}

/// The Compose files of a command, with the user's variables.
#[derive(Debug)]
pub(super) struct Files {
    sources: Vec<Source>,
    environment: BTreeMap<String, String>,
    contents: Contents,
}

impl Files {
    /// Reads the files that the flags name. All paths in them are seen from the directory of the first one.
    pub(super) fn read(args: &FileArgs) -> Result<Self, CliError> {
        let Some(first) = args.compose_file.first() else {
            return Err(CliError::Misused("specify a Compose file (with --compose-file)".to_owned()));
        };
        let here =
            std::env::current_dir().map_err(|error| CliError::Failed(format!("no current directory: {error}")))?;
        let first = if first == STDIN { here } else { here.join(first).parent().map_or(here, Path::to_path_buf) };
        let directory = first.to_string_lossy().into_owned();
        let source = |name: &String| -> Result<Source, CliError> {
            let content = read(Path::new(name)).map_err(|reason| CliError::Failed(format!("{name}: {reason}")))?;
            let name = if name == STDIN { "stdin".to_owned() } else { name.clone() };
            Ok(Source { name, directory: directory.clone(), content })
        };
        let sources = args.compose_file.iter().map(source).collect::<Result<_, _>>()?;
        // A variable that is not UTF-8 cannot be part of a text.
        let own =
            std::env::vars_os().filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
        Ok(Self { sources, environment: own.collect(), contents: Contents::new() })
    }

    /// Calls a function until it has all the files that it asks for. Prints its warnings.
    pub(super) fn load<T, F>(&mut self, fills_variables: bool, function: F) -> Result<T, CliError>
    where
        F: Fn(&Request<'_>) -> Result<Step<T>, ComposeError>,
    {
        loop {
            let Self { sources, environment, contents } = self;
            let request = Request { sources, environment, contents, fills_variables };
            let path = match function(&request).map_err(|error| CliError::Failed(error.to_string()))? {
                Step::Read(path) => path,
                Step::Done(done, warnings) => {
                    crate::commands::service::warn(&warnings);
                    return Ok(done);
                }
            };
            if self.contents.len() >= FILES_MAX {
                return Err(CliError::Failed(format!("the Compose files refer to more than {FILES_MAX} others")));
            }
            let content = read(&PathBuf::from(&path)).map_err(Into::into);
            self.contents.insert(path, content);
        }
    }
}

/// Reads a file, but at most one byte more than a file may have.
fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    let limit = FILE_BYTES_MAX as u64 + 1;
    if path.as_os_str() == STDIN {
        io::stdin().lock().take(limit).read_to_end(&mut content)?;
    } else {
        File::open(path)?.take(limit).read_to_end(&mut content)?;
    }
    Ok(content)
}
