//! Chooses the destination of a copy, by the rules of `cp -a`. Pure.

use std::path::Path;

use crate::error::CliError;

/// The type of file at a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Directory,
    Other,
}

/// The directory and name of a copy.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Destination {
    /// The directory that receives the copy. It must exist.
    pub(super) directory: String,
    /// The name of the copy; `.` if the directory receives the contents of the source.
    pub(super) name: String,
}

impl Destination {
    /// Chooses where to copy `source`, given the type of the `existing` file at `to`, if any.
    pub(super) fn choose(
        (source, kind): (&str, Kind),
        (to, existing): (&str, Option<Kind>),
    ) -> Result<Self, CliError> {
        match (kind, existing) {
            (_, Some(Kind::Directory)) => Ok(Self {
                directory: to.to_owned(),
                name: base_name(source).to_owned(),
            }),
            (Kind::Directory, Some(Kind::Other)) => Err(CliError::Failed(format!(
                "cannot copy the directory {source} to the file {to}"
            ))),
            (Kind::Other, None) if to.ends_with('/') || base_name(to) == "." => {
                Err(CliError::Failed(format!("no such directory: {to}")))
            }
            (Kind::Other, Some(Kind::Other)) | (_, None) => Self::at(Path::new(to)),
        }
    }

    /// Returns the destination of a copy that is created at exactly `path`.
    fn at(path: &Path) -> Result<Self, CliError> {
        let directory = path
            .parent()
            .filter(|parent| *parent != Path::new(""))
            .unwrap_or(Path::new("."));
        let name = path
            .file_name()
            .ok_or_else(|| CliError::Failed(format!("no such directory: {}", path.display())))?;

        Ok(Self {
            directory: directory.display().to_string(),
            name: name.display().to_string(),
        })
    }
}

/// Returns the last component of a path; `.` if the path denotes the contents of a directory.
pub(super) fn base_name(path: &str) -> &str {
    match path.trim_end_matches('/').rsplit('/').next() {
        None | Some("" | "..") => ".",
        Some(name) => name,
    }
}

#[cfg(test)]
mod tests {
    use super::Kind::{Directory, Other};
    use super::*;

    #[test]
    fn a_copy_arrives_where_dockers_client_puts_it() {
        for (source, destination, want) in [
            (("/a/file", Other), ("/b/new", None), Some(("/b", "new"))),
            (("/a/file", Other), ("new", None), Some((".", "new"))),
            (("/a/file", Other), ("/b/new/", None), None),
            (
                ("/a/file", Other),
                ("/b/old", Some(Other)),
                Some(("/b", "old")),
            ),
            (
                ("/a/file", Other),
                ("/b", Some(Directory)),
                Some(("/b", "file")),
            ),
            (
                ("/a/dir", Directory),
                ("/b/new/", None),
                Some(("/b", "new")),
            ),
            (
                ("/a/dir/.", Directory),
                ("/b/new/.", None),
                Some(("/b", "new")),
            ),
            (("/a/dir", Directory), ("/b/old", Some(Other)), None),
            (
                ("/a/dir/", Directory),
                ("/b", Some(Directory)),
                Some(("/b", "dir")),
            ),
            (
                ("/a/dir/.", Directory),
                ("/b", Some(Directory)),
                Some(("/b", ".")),
            ),
            (("/", Directory), ("/b", Some(Directory)), Some(("/b", "."))),
        ] {
            let want = want.map(|(directory, name)| Destination {
                directory: directory.to_owned(),
                name: name.to_owned(),
            });
            assert_eq!(
                Destination::choose(source, destination).ok(),
                want,
                "{source:?} {destination:?}"
            );
        }
    }
}
