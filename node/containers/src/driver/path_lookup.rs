//! Looks up a container's program in `PATH`, as runc does.

/// The search path of containers whose image sets none. Source: Docker Engine.
pub const PATH_DEFAULT: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Returns the candidate paths of a program in search order. `directory` is the working directory, `search` the value
/// of `PATH`.
pub fn candidates(name: &str, directory: &str, search: &str) -> Vec<String> {
    let within = |path: &str| {
        if path.starts_with('/') {
            path.to_owned()
        } else {
            format!("{directory}/{path}")
        }
    };
    match name.contains('/') {
        true => vec![within(name)],
        false => search
            .split(':')
            .map(|part| format!("{}/{name}", within(part)))
            .collect(),
    }
}

/// Returns runc's message for a program that was not found.
pub fn not_found_message(name: &str) -> String {
    match name.contains('/') {
        true => format!("exec: \"{name}\": stat {name}: no such file or directory"),
        false => format!("exec: \"{name}\": executable file not found in $PATH"),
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
