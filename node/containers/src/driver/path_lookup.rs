//! Looks up a container's executable in `PATH`, as runc does.

/// The search path of containers whose image sets none. Source: Docker Engine.
pub const PATH_DEFAULT: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Returns the candidate paths of an executable in search order. `directory` is the working directory, and `search` is
/// the value of `PATH`.
pub fn candidates(name: &str, directory: &str, search: &str) -> Vec<String> {
    if name.contains('/') {
        return vec![absolute(name, directory)];
    }

    search
        .split(':')
        .map(|part| format!("{}/{name}", absolute(part, directory)))
        .collect()
}

/// Resolves `path` against `directory` if it is relative.
pub fn absolute(path: &str, directory: &str) -> String {
    if path.starts_with('/') {
        path.to_owned()
    } else {
        format!("{directory}/{path}")
    }
}

/// Returns runc's message for an executable that was not found.
pub fn not_found_message(name: &str) -> String {
    if name.contains('/') {
        format!("exec: \"{name}\": stat {name}: no such file or directory")
    } else {
        format!("exec: \"{name}\": executable file not found in $PATH")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_is_looked_for_as_by_a_shell() {
        for (name, want) in [
            ("/bin/a", &["/bin/a"][..]),
            ("./a", &["/work/./a"]),
            ("a", &["/bin/a", "/work/tools/a"]),
        ] {
            assert_eq!(candidates(name, "/work", "/bin:tools"), want, "{name}");
        }
    }
}
