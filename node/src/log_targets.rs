//! Log filters as people write them: with other programs' words for levels, and with the names that modules had when
//! the daemon was one package.

/// Modules by their former names, with their present ones. The first one that fits counts.
const MOVED: [(&str, &[&str]); 9] = [
    ("shoal_node::driver::embedded", &["shoal_containers::embedded"]),
    ("shoal_node::driver::docker", &["shoal_containers::docker"]),
    ("shoal_node::driver", &["shoal_containers::driver", "shoal_containers::docker", "shoal_containers::embedded"]),
    ("shoal_node::supervisor", &["shoal_containers::embedded::supervisor"]),
    ("shoal_node::moves", &["shoal_containers::moves"]),
    ("shoal_node::overlay", &["shoal_network::overlay"]),
    ("shoal_node::identity", &["shoal_identity"]),
    ("shoal_node::api", &["shoal_api"]),
    ("shoal_node", &["shoal_node", "shoal_api", "shoal_containers", "shoal_identity", "shoal_network"]),
];

/// Returns a filter in which the former names of modules are replaced by the present ones. The daemon's name stands for
/// all its packages.
pub fn present(filter: &str) -> String {
    filter.split(',').map(present_directive).collect::<Vec<_>>().join(",")
}

/// Returns a word of a filter that is no level, and hardly a module. Alone, it would turn the log off.
pub fn unknown_word(filter: &str) -> Option<&str> {
    let is_level = |word: &str| present_directive(word).parse::<tracing::level_filters::LevelFilter>().is_ok();
    let is_module = |word: &str| word.contains([':', '=', '[', '_']);
    filter.split(',').map(str::trim).find(|word| !word.is_empty() && !is_level(word) && !is_module(word))
}

fn present_directive(directive: &str) -> String {
    let directive = directive.trim();
    match directive.to_ascii_lowercase().as_str() {
        "warning" => return "warn".to_owned(),
        // These are levels of Docker Engine.
        "fatal" | "panic" => return "error".to_owned(),
        _ => {}
    }
    let name_end = directive.find(['=', '[']).unwrap_or(directive.len());
    let (name, rest) = directive.split_at(name_end);
    let name = name.trim();
    for (former, present) in MOVED {
        match name.strip_prefix(former) {
            Some("") => return present.iter().map(|name| format!("{name}{rest}")).collect::<Vec<_>>().join(","),
            Some(inner) if inner.starts_with("::") => return format!("{}{inner}{rest}", present[0]),
            _ => {}
        }
    }
    directive.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_word_that_is_no_level_is_named() {
        for (filter, want) in [
            ("warning", None),
            ("info ", None),
            ("shoal_control,a=debug", None),
            ("verbose", Some("verbose")),
            ("info.", Some("info.")),
        ] {
            assert_eq!(unknown_word(filter), want, "{filter}");
        }
        assert_eq!(present("WARNING, a=debug"), "warn,a=debug");
    }

    #[test]
    fn former_names_of_modules_apply_to_the_present_ones() {
        for (filter, want) in [
            ("info", "info"),
            ("info,shoal_node::transport=debug", "info,shoal_node::transport=debug"),
            ("info,shoal_node::api=debug,warn", "info,shoal_api=debug,warn"),
            ("shoal_node::driver::embedded::pull=trace", "shoal_containers::embedded::pull=trace"),
            ("shoal_node::driver::measured=debug", "shoal_containers::driver::measured=debug"),
            (
                "shoal_node=debug",
                "shoal_node=debug,shoal_api=debug,shoal_containers=debug,shoal_identity=debug,shoal_network=debug",
            ),
            ("shoal_nodes=debug,shoal_control=trace", "shoal_nodes=debug,shoal_control=trace"),
        ] {
            assert_eq!(present(filter), want, "{filter}");
        }
    }
}
