//! Compose files, read into the objects of a stack. Pure: the caller reads the files and talks to the cluster.
//!
//! The way of a file: bytes become text, then a tree that knows its lines (`yaml`), in which variables
//! are filled in (`interpolate`). The keys are checked, and every value gets its one form (`schema`, `shape`). The
//! files are merged (`merge`), and become specs (`convert`). Whatever refers to another file ends with [`Step::Read`];
//! the caller adds that file and begins again.
//!
//! Follows `docker stack` of client 28 and 29, so that either client can go on with a stack of the other; then, for
//! keys that it refuses, the Compose specification.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, ErrorKind};

use crate::error::Stop;

mod convert;
mod dotenv;
mod env_file;
mod error;
mod interpolate;
mod load;
mod locate;
mod merge;
mod normalize;
mod order;
mod output;
mod paths;
mod project;
mod reader;
mod schema;
mod yaml;

pub use convert::{Stack, StackService};
pub use error::{ComposeError, Fault};
pub use order::{Condition, Dependency};
pub use reader::FILE_BYTES_MAX;

/// The label of everything that belongs to a stack. Source: docker/cli, `convert.LabelNamespace`.
pub const NAMESPACE_LABEL: &str = shoal_protocol::spec::LABEL_STACK;
/// The label of a service with its image as the file names it. Source: docker/cli, `convert.LabelImage`.
pub const IMAGE_LABEL: &str = "com.docker.stack.image";
/// Upper bound on the files that Compose files may refer to.
pub const FILES_MAX: usize = 1000;

/// A Compose file.
#[derive(Debug, Clone, Default)]
pub struct Source {
    /// Name for messages.
    pub name: String,
    /// Absolute path of the directory from which its paths are seen.
    pub directory: String,
    /// Content as it was read.
    pub content: Vec<u8>,
}

/// The content of files by absolute path, or why they could not be read.
pub type Contents = BTreeMap<String, Result<Vec<u8>, Unread>>;

/// The reason why a file was not read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unread {
    /// True if there is no such file. Only then can an optional file be left out.
    pub is_missing: bool,
    /// The error, for the user.
    pub reason: String,
}

impl From<io::Error> for Unread {
    fn from(error: io::Error) -> Self {
        // Python's users have a directory named `.env`, which Compose passes over, too.
        let is_missing =
            matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::IsADirectory);
        Self { is_missing, reason: error.to_string() }
    }
}

impl fmt::Display for Unread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.reason)
    }
}

/// What to read.
#[derive(Debug, Clone, Copy)]
pub struct Request<'a> {
    /// The Compose files, from the first to the one that counts most.
    pub sources: &'a [Source],
    /// Variables of the user.
    pub environment: &'a BTreeMap<String, String>,
    /// The files that earlier steps asked for.
    pub contents: &'a Contents,
    /// False to leave variables as they are.
    pub fills_variables: bool,
}

/// The result of a function that may need another file.
#[derive(Debug)]
pub enum Step<T> {
    /// Add the content of this path to [`Request::contents`] and call the function again.
    Read(String),
    /// The result, with warnings for the user.
    Done(T, Vec<String>),
}

/// Returns the merged files as one document, as `docker stack config` prints them.
pub fn config(request: &Request<'_>) -> Result<Step<String>, ComposeError> {
    step(project::load(request).map(|loaded| (output::print(&loaded.tree), Vec::new())))
}

/// Returns the objects of the stack that the files describe.
pub fn stack(request: &Request<'_>, name: &str) -> Result<Step<Stack>, ComposeError> {
    step(project::load(request).and_then(|loaded| {
        let request = Request { environment: &loaded.environment, ..*request };
        let stack = convert::convert(&request, &loaded.tree, name)?;
        Ok((stack, loaded.notes.into_warnings()))
    }))
    .map_err(|error| locate::locate(request, error))
}

fn step<T>(result: Result<(T, Vec<String>), Stop>) -> Result<Step<T>, ComposeError> {
    match result {
        Ok((done, warnings)) => Ok(Step::Done(done, warnings)),
        Err(Stop::Wanted(path)) => Ok(Step::Read(path)),
        Err(Stop::Refused(error)) => Err(error),
    }
}

#[cfg(test)]
mod tests;
