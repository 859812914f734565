//! Resolves the paths in a Compose file, without looking at the file system. Source: compose-go, `paths`.

use serde_json::Value as Json;
use shoal_protocol::spec::mount::clean_path;

use crate::budget::Budget;
use crate::error::Fault;
use crate::tree::{WRITTEN_SOURCE, entries_mut, items, items_mut, text, texts};

/// Makes the paths of one file absolute.
pub(crate) struct Resolver<'a> {
    pub(crate) directory: &'a str,
    /// What `~` expands to.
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

        for entry in items(&tree["include"]) {
            let directory = text(&entry["project_directory"]);
            for path in texts(&entry["env_file"]).chain([directory]) {
                refuse_backslashes(path).map_err(|fault| fault.within("include"))?;
            }
        }

        for section in ["secrets", "configs"] {
            for (key, object) in entries_mut(tree, section) {
                if let Some(path) = object.get_mut("file") {
                    self.resolve(path)
                        .map_err(|fault| fault.within(key).within(section))?;
                }
            }
        }

        for (_, volume) in entries_mut(tree, "volumes") {
            if volume["driver_opts"]["o"] == "bind"
                && let Some(device) = volume["driver_opts"].get_mut("device")
            {
                self.resolve(device)?;
            }
        }
        Ok(())
    }

    pub(crate) fn service(&self, service: &mut Json) -> Result<(), Fault> {
        for (index, mount) in items_mut(service, "volumes").enumerate() {
            if mount["type"] != "bind" {
                continue;
            }
            if text(&mount["source"]).is_empty() {
                return Err(Fault::new("a bind mount needs a source")
                    .at(index)
                    .within("volumes"));
            }
            mount[WRITTEN_SOURCE] = mount["source"].clone();
            self.resolve(&mut mount["source"])
                .map_err(|fault| fault.at(index).within("volumes"))?;
        }

        for file in items_mut(service, "env_file") {
            if let Some(path) = file.get_mut("path") {
                self.rebase(path)?;
            }
        }
        for path in items_mut(service, "label_file") {
            self.rebase(path)?;
        }

        if let Some(build) = service.get_mut("build") {
            refuse_backslashes(text(&build["dockerfile"]))?;
            if let Some(context) = build.get_mut("context") {
                self.rebase(context)?;
            }
            for key in ["additional_contexts", "ssh"] {
                for (_, path) in entries_mut(build, key) {
                    self.rebase(path)?;
                }
            }
        }
        Ok(())
    }

    /// Returns the absolute path of another Compose file.
    pub(crate) fn local_file(&self, path: &str) -> Result<String, Fault> {
        if is_remote(path) {
            return Err(Fault::new(format!(
                "remote files are not supported; download {path} and use the local copy"
            )));
        }
        refuse_backslashes(path)?;
        Ok(self.absolute(path))
    }

    pub(crate) fn absolute(&self, path: &str) -> String {
        if let Some(home) = self.home
            && (path == "~" || path.starts_with("~/"))
        {
            return join(self.directory, &path.replacen('~', home, 1));
        }
        join(self.directory, path)
    }

    /// Makes a path absolute, unless it is remote or already relative to the project directory.
    fn rebase(&self, path: &mut Json) -> Result<(), Fault> {
        let is_relative_to_project = self.is_project_directory && !text(path).starts_with('~');
        if is_remote(text(path)) {
            Ok(())
        } else if is_relative_to_project {
            refuse_backslashes(text(path))
        } else {
            self.resolve(path)
        }
    }

    fn resolve(&self, path: &mut Json) -> Result<(), Fault> {
        refuse_backslashes(text(path))?;
        if !text(path).is_empty() {
            *path = self.absolute(text(path)).into();
        }
        self.budget.charge(text(path).len())
    }
}

/// Refuses a path in the notation of Windows. Here it would name one file that does not exist, which becomes an empty
/// directory or is skipped. An absolute path may still name a file that has a backslash.
fn refuse_backslashes(path: &str) -> Result<(), Fault> {
    if path.starts_with('/') || !path.contains('\\') {
        return Ok(());
    }

    let remedy = if is_absolute(path) {
        "write the path as this machine sees it".to_owned()
    } else {
        format!(
            "write {}, which works on Windows too",
            path.replace('\\', "/")
        )
    };
    Err(Fault::new(format!("{path} has backslashes; {remedy}")))
}

/// Reports whether a path is a URL, a Git repository, or the image of another service.
pub(crate) fn is_remote(path: &str) -> bool {
    path.contains("://")
        || ["github.com/", "git@", "service:"]
            .iter()
            .any(|prefix| path.starts_with(prefix))
}

/// Reports whether a path is absolute on Unix or Windows.
pub(crate) fn is_absolute(path: &str) -> bool {
    let has_drive = matches!(path.as_bytes(), [letter, b':', ..] if letter.is_ascii_alphabetic());
    path.starts_with('/') || path.starts_with(r"\\") || has_drive
}

/// Resolves a relative path against a directory, and removes `.` and `..`. An absolute path is returned unchanged.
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
    use serde_json::json;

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

    #[test]
    fn a_path_with_backslashes_is_refused_wherever_it_stands() {
        let budget = Budget::default();
        let resolver = Resolver {
            directory: "/srv/app",
            home: None,
            is_project_directory: true,
            budget: &budget,
        };
        let in_service = |service| json!({"services": {"web": service}});
        let files = |path: &str| {
            [
                in_service(json!({"volumes": [{"type": "bind", "source": path}]})),
                in_service(json!({"env_file": [{"path": path, "required": false}]})),
                in_service(json!({"label_file": [path]})),
                in_service(json!({"build": {"context": path}})),
                in_service(json!({"build": {"dockerfile": path}})),
                json!({"secrets": {"key": {"file": path}}}),
                json!({"include": [{"project_directory": path}]}),
                json!({"include": [{"env_file": [path]}]}),
            ]
        };

        for (path, want) in [(r".\conf\a", "write ./conf/a"), (r"C:\a", "this machine")] {
            for mut file in files(path) {
                let fault = resolver.file(&mut file).unwrap_err();
                assert!(fault.reason.contains(want), "{file}: {fault}");
            }
            assert!(resolver.local_file(path).unwrap_err().reason.contains(want));
        }
        for mut file in files(r"/run/a\x2db") {
            assert_eq!(resolver.file(&mut file), Ok(()), "{file}");
        }
    }
}
