//! Log filters that name modules as earlier versions did, when the daemon was one package.

/// Modules by their former names, with their present ones. The first one that fits counts.
const MOVED: [(&str, &[&str]); 9] = [
    ("shoal_node::driver::embedded", &["shoal_containers::engine"]),
    ("shoal_node::driver::docker", &["shoal_containers::docker"]),
    ("shoal_node::driver", &["shoal_containers::driver", "shoal_containers::docker", "shoal_containers::engine"]),
    ("shoal_node::supervisor", &["shoal_containers::engine::supervisor"]),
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

fn present_directive(directive: &str) -> String {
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
    fn former_names_of_modules_apply_to_the_present_ones() {
        for (filter, want) in [
            ("info", "info"),
            ("info,shoal_node::transport=debug", "info,shoal_node::transport=debug"),
            ("info,shoal_node::api=debug,warn", "info,shoal_api=debug,warn"),
            ("shoal_node::driver::embedded::pull=trace", "shoal_containers::engine::pull=trace"),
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
