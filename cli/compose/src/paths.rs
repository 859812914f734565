//! Resolves the paths in a Compose file, without looking at the file system. Source: compose-go, `paths`.

use serde_json::Value as Json;
use shoal_protocol::spec::mount::clean_path;

use crate::budget::Budget;
use crate::error::Fault;
use crate::tree::{WRITTEN_SOURCE, entries_mut, items_mut, text};

/// Makes the paths of one file absolute.
pub(crate) struct Resolver<'a> {
    pub(crate) directory: &'a str,
    /// What `~` stands for.
    pub(crate) home: Option<&'a str>,
    /// True to keep relative paths of `build`, `env_file` and `label_file`, as `docker stack config` prints them.
    pub(crate) is_project_directory: bool,
    pub(crate) budget: &'a Budget,
}

impl Resolver<'_> {
    pub(crate) fn file(&self, tree: &mut Json) -> Result<(), Fault> {
        for (key, service) in entries_mut(tree, "services") {
            self.service(service)
                .map_err(|fault| fault.in_service(key))?;
        }
        for section in ["secrets", "configs"] {
            let mut files =
                entries_mut(tree, section).filter_map(|(_, object)| object.get_mut("file"));
            files.try_for_each(|path| self.resolve(path))?;
        }
        for (_, volume) in
            entries_mut(tree, "volumes").filter(|(_, volume)| volume["driver_opts"]["o"] == "bind")
        {
            if let Some(device) = volume["driver_opts"].get_mut("device") {
                self.resolve(device)?;
            }
        }
        Ok(())
    }

    pub(crate) fn service(&self, service: &mut Json) -> Result<(), Fault> {
        for (index, mount) in items_mut(service, "volumes")
            .enumerate()
            .filter(|(_, mount)| mount["type"] == "bind")
        {
            if text(&mount["source"]).is_empty() {
                return Err(Fault::new("a bind mount needs a source")
                    .at(index)
                    .within("volumes"));
            }
            mount[WRITTEN_SOURCE] = mount["source"].clone();
            self.resolve(&mut mount["source"])?;
        }
        let rebase = |path: &mut Json| {
            let stays =
                is_remote(text(path)) || self.is_project_directory && !text(path).starts_with('~');
            if stays { Ok(()) } else { self.resolve(path) }
        };
        items_mut(service, "env_file")
            .filter_map(|file| file.get_mut("path"))
            .try_for_each(rebase)?;
        items_mut(service, "label_file").try_for_each(rebase)?;
        if let Some(build) = service.get_mut("build") {
            build.get_mut("context").map(rebase).transpose()?;
            for key in ["additional_contexts", "ssh"] {
                entries_mut(build, key).try_for_each(|(_, path)| rebase(path))?;
            }
        }
        Ok(())
    }

    /// Returns the absolute path of another Compose file.
    pub(crate) fn local_file(&self, path: &str) -> Result<String, Fault> {
        if is_remote(path) {
            return Err(Fault::new(format!(
                "remote files are not supported; download {path} and name the copy"
            )));
        }
        Ok(self.absolute(path))
    }

    pub(crate) fn absolute(&self, path: &str) -> String {
        match self.home.filter(|_| path == "~" || path.starts_with("~/")) {
            Some(home) => join(self.directory, &path.replacen('~', home, 1)),
            None => join(self.directory, path),
        }
    }

    fn resolve(&self, path: &mut Json) -> Result<(), Fault> {
        if !text(path).is_empty() {
            *path = self.absolute(text(path)).into();
        }
        self.budget.charge(text(path).len())
    }
}

/// Returns true for a URL, a Git repository, or the image of another service.
pub(crate) fn is_remote(path: &str) -> bool {
    path.contains("://")
        || ["github.com/", "git@", "service:"]
            .iter()
            .any(|prefix| path.starts_with(prefix))
}

/// Returns true for an absolute path of Unix or Windows.
pub(crate) fn is_absolute(path: &str) -> bool {
    let has_drive = matches!(path.as_bytes(), [letter, b':', ..] if letter.is_ascii_alphabetic());
    path.starts_with('/') || path.starts_with(r"\\") || has_drive
}

/// Returns a relative path as seen from a directory, without `.` and `..`. Absolute ones stay as they are.
pub(crate) fn join(directory: &str, path: &str) -> String {
    if is_absolute(path) {
        path.to_owned()
    } else {
        clean_path(&format!("{directory}/{path}"))
    }
}

/// Returns the directory of a file.
pub(crate) fn parent(path: &str) -> String {
    join(path, "..")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_absolute_and_short() {
        for (path, want) in [
            ("a", "/srv/app/a"),
            ("./a/", "/srv/app/a"),
            ("../a//b/./c", "/srv/a/b/c"),
            ("../../../..", "/"),
            ("/etc/../a/", "/etc/../a/"),
            (r"C:\a", r"C:\a"),
            ("~x", "/srv/app/~x"),
        ] {
            assert_eq!(join("/srv/app", path), want, "{path}");
        }
        assert_eq!(parent("/srv/app/stack.yml"), "/srv/app");
    }
}
