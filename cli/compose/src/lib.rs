//! Reads Compose files into the specs of a stack. It does no I/O: the caller passes a function that reads files.
//!
//! Each file is parsed (`yaml`), interpolated (`interpolate`), and validated and rewritten in the long syntax
//! (`schema`, `normalize`). `load` follows `include` and `extends` and merges the files (`merge`). `project` finds the
//! files and applies profiles and `env_file`. The result is printed (`output`), or deserialized into types (`model`)
//! that are converted to specs (`convert`).
//!
//! Files have the semantics of `docker compose`, as implemented by compose-go. Names, labels and the form of specs are
//! those of `docker stack`, so that either client can update a stack that the other deployed.

mod budget;
mod convert;
mod dotenv;
mod env_file;
mod error;
mod interpolate;
mod legacy;
mod load;
mod locate;
mod merge;
mod missing;
mod model;
mod normalize;
mod output;
mod paths;
mod project;
mod reader;
mod schema;
mod stack;
mod tree;
mod yaml;

pub use error::{ComposeError, Fault};
pub use legacy::Legacy;
pub use missing::{MissingVariable, Setting};
pub use project::Request;
pub use reader::{FILE_BYTES_MAX, ReadFile, STDIN};
pub use stack::{
    Bind, Build, Condition, Dependency, ExplicitSettings, IMAGE_LABEL, Inactive, NAMESPACE_LABEL,
    Stack, StackService,
};

use crate::model::Project;
use crate::project::Merged;
use crate::reader::Reader;

/// Returns the merged files as one document in the layout of `docker stack config`, and warnings for the user.
pub fn config(request: &Request<'_>) -> Result<(String, Vec<String>), ComposeError> {
    with_project(request, |_, merged| Ok(output::print(merged.tree)))
}

/// Returns the objects of the stack that the files describe, and warnings for the user.
pub fn stack(request: &Request<'_>) -> Result<(Stack, Vec<String>), ComposeError> {
    with_project(request, |reader, merged| {
        convert::convert(reader, &Project::read(merged)?)
    })
}

/// Returns the name that [`stack()`] would choose, or an empty string if none. The services need not be valid.
pub fn project_name(request: &Request<'_>) -> Result<String, ComposeError> {
    let reader = Reader::new(request.read_file);
    Ok(project::find(&reader, request)?.name)
}

/// Loads the project and passes it to `finish`. Adds the warnings to a result, and the location to an error.
fn with_project<T>(
    request: &Request<'_>,
    finish: impl FnOnce(&Reader<'_>, Merged) -> Result<T, Fault>,
) -> Result<(T, Vec<String>), ComposeError> {
    let reader = Reader::new(request.read_file);
    let result = project::load(&reader, request).and_then(|merged| Ok(finish(&reader, merged)?));
    match result {
        Ok(result) => Ok((result, reader.into_warnings())),
        Err(ComposeError::Invalid(fault)) => Err(locate::locate(&reader, fault).into()),
        Err(error @ ComposeError::NoFile) => Err(error),
    }
}

#[cfg(test)]
mod tests;
