//! The local side of a copy: packs files, and unpacks an archive whose contents a container controls.

use std::fs;
use std::io::{self, Read, Write};
use std::path::Path;

use super::destination::{Destination, Kind};
use crate::error::CliError;

/// Returns the target of a symbolic link, or else the path itself, and the type of the file there if it exists.
pub(super) fn resolve_link(path: &str) -> Result<(String, Option<Kind>), CliError> {
    match fs::canonicalize(path) {
        Ok(real) if real.is_dir() => Ok((path.to_owned(), Some(Kind::Directory))),
        Ok(real) if real.is_file() => Ok((real.display().to_string(), Some(Kind::Other))),
        Ok(_) => Err(CliError::Failed(format!(
            "{path} is neither a directory nor a regular file; '-' writes to STDOUT"
        ))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok((path.to_owned(), None)),
        Err(error) => Err(CliError::Failed(format!("failed to write {path}: {error}"))),
    }
}

/// Writes a file or a directory tree as an archive, in which it is called `name`.
pub(super) fn pack(source: &Path, name: &str, out: impl Write) -> io::Result<()> {
    let mut archive = tar::Builder::new(out);
    archive.follow_symlinks(false);
    archive.sparse(false);

    if source.symlink_metadata()?.is_dir() {
        archive.append_dir_all(name, source)?;
    } else {
        archive.append_path_with_name(source, name)?;
    }
    archive.into_inner()?.flush()
}

/// Unpacks an archive whose entries begin with `name`. Nothing is written outside of the destination. A copy
/// under another name is atomic.
pub(super) fn unpack(
    from: impl Read,
    name: &str,
    destination: &Destination,
    keeps_owners: bool,
) -> io::Result<()> {
    let directory = Path::new(&destination.directory);
    let mut archive = tar::Archive::new(FailOnEof(from));
    archive.set_preserve_ownerships(keeps_owners);
    archive.set_preserve_permissions(keeps_owners);

    if name == destination.name {
        archive.unpack(directory)?;
    } else {
        let staging = tempfile::Builder::new()
            .prefix(".shoal-cp-")
            .tempdir_in(directory)?;
        let content = staging.path().join("content");
        archive.unpack(&content)?;

        let unpacked = if name == "." {
            content
        } else {
            content.join(name)
        };
        fs::rename(unpacked, directory.join(&destination.name))?;
    }

    // Drain the input, or the sender fails.
    io::copy(&mut archive.into_inner().0, &mut io::sink()).map(drop)
}

/// A reader that treats the end of input as truncation: a complete archive is never read past its end marker.
struct FailOnEof<R>(R);

impl<R: Read> Read for FailOnEof<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.0.read(buffer)? {
            0 if !buffer.is_empty() => Err(io::ErrorKind::UnexpectedEof.into()),
            count => Ok(count),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn destination(directory: &Path, name: &str) -> Destination {
        Destination {
            directory: directory.display().to_string(),
            name: name.to_owned(),
        }
    }

    #[test]
    fn a_copy_under_another_name_arrives_whole_or_not_at_all() {
        let from = tempfile::tempdir().unwrap();
        fs::write(from.path().join("a"), "new").unwrap();
        for name in ["site", "."] {
            let to = tempfile::tempdir().unwrap();
            let mut archive = Vec::new();
            pack(from.path(), name, &mut archive).unwrap();
            let cut = unpack(
                &archive[..1536],
                name,
                &destination(to.path(), "copy"),
                false,
            )
            .unwrap_err();
            assert_eq!(
                (cut.kind(), fs::read_dir(to.path()).unwrap().count()),
                (io::ErrorKind::UnexpectedEof, 0)
            );
            unpack(&archive[..], name, &destination(to.path(), "copy"), false).unwrap();
            assert_eq!(fs::read_to_string(to.path().join("copy/a")).unwrap(), "new");
        }
    }

    #[test]
    fn a_link_of_an_earlier_copy_leads_no_file_elsewhere() {
        let [from, to, elsewhere] = [(); 3].map(|()| tempfile::tempdir().unwrap());
        fs::write(from.path().join("a"), "new").unwrap();
        symlink(elsewhere.path(), to.path().join("site")).unwrap();
        let mut archive = Vec::new();
        pack(from.path(), "site", &mut archive).unwrap();
        assert!(unpack(&archive[..], "site", &destination(to.path(), "site"), false).is_err());
        assert_eq!(fs::read_dir(elsewhere.path()).unwrap().count(), 0);
    }
}
