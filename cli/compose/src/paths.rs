//! Paths on the user's machine, as texts.

use crate::normalize::is_path;

/// Returns a relative path as seen from a directory, without `.` and `..`. Absolute ones stay as they are.
pub(crate) fn join(directory: &str, path: &str) -> String {
    let is_windows = !path.starts_with(['.', '~']) && is_path(path);
    if is_windows || path.starts_with('/') {
        return path.to_owned();
    }
    let whole = format!("{directory}/{path}");
    let mut parts: Vec<&str> = Vec::new();
    for part in whole.split('/') {
        match part {
            "" | "." => {}
            ".." => _ = parts.pop(),
            part => parts.push(part),
        }
    }
    format!("/{}", parts.join("/"))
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
