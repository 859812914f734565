//! Translates a log filter that uses other tools' names for levels, or the module paths of an earlier release.

use shoal_api::server::audit;

/// Modules that log and have moved since 0.2.0. Each line has a path in a release, and the current one.
const MOVED_SINCE_0_2: &str = include_str!("log_targets/moved.txt");

/// Modules of 0.1, when the daemon was one package, with their paths in 0.2.0. The first match wins.
const MOVED_SINCE_0_1: [(&str, &[&str]); 9] = [
    (
        "shoal_node::driver::embedded",
        &["shoal_containers::engine"],
    ),
    ("shoal_node::driver::docker", &["shoal_containers::docker"]),
    (
        "shoal_node::driver",
        &[
            "shoal_containers::driver",
            "shoal_containers::docker",
            "shoal_containers::engine",
        ],
    ),
    (
        "shoal_node::supervisor",
        &["shoal_containers::engine::supervisor"],
    ),
    ("shoal_node::moves", &["shoal_containers::moves"]),
    ("shoal_node::overlay", &["shoal_network::overlay"]),
    ("shoal_node::identity", &["shoal_identity"]),
    ("shoal_node::api", &["shoal_api"]),
    (
        "shoal_node",
        &[
            "shoal_node",
            "shoal_api",
            "shoal_containers",
            "shoal_identity",
            "shoal_network",
        ],
    ),
];

/// Returns a filter that selects the same messages as `filter` did in the release that it was written for. The daemon's
/// name stands for all its packages.
pub fn translate(filter: &str) -> String {
    follow_moves(&from_0_1(filter), MOVED_SINCE_0_2)
}

/// Keeps the audit log in a translated filter whose general level is `warn` or `error`, unless that selects it by name.
pub fn keep_audit(filter: &str) -> String {
    let mut targets = filter.split(',').map(|directive| split_target(directive).0);
    let is_named = targets
        .clone()
        .any(|target| !target.is_empty() && audit::TARGET.starts_with(target));
    let is_quiet = targets.any(|word| matches!(&*word.to_ascii_lowercase(), "warn" | "error"));

    if is_quiet && !is_named {
        format!("{filter},{}=info", audit::TARGET)
    } else {
        filter.to_owned()
    }
}

/// Adds a directive for each moved module that the filter selects by its former path.
fn follow_moves(filter: &str, moves: &str) -> String {
    let directives: Vec<(&str, &str)> = filter.split(',').map(split_target).collect();
    let mut translated = vec![filter.to_owned()];

    for (former, current) in moves.lines().filter_map(|line| line.split_once(' ')) {
        // As in `EnvFilter`, a target is a prefix, and the longest one wins.
        let longest = directives
            .iter()
            .filter(|(target, _)| former.starts_with(target))
            .max_by_key(|(target, _)| target.len());
        let Some((target, rest)) = longest else {
            continue;
        };

        let has_own_directive = directives
            .iter()
            .any(|(target, _)| current.starts_with(target) && !former.starts_with(target));
        if !current.starts_with(target) && !has_own_directive {
            translated.push(format!("{current}{rest}"));
        }
    }

    translated.join(",")
}

fn from_0_1(filter: &str) -> String {
    filter
        .split(',')
        .map(normalize)
        .collect::<Vec<_>>()
        .join(",")
}

/// Splits a directive into its target and the rest.
fn split_target(directive: &str) -> (&str, &str) {
    let (target, rest) = directive.split_at(directive.find(['=', '[']).unwrap_or(directive.len()));
    (target.trim(), rest)
}

/// Returns a word of a filter that is not a level and is unlikely to be a module. Alone, it would turn logging off.
pub fn unknown_word(filter: &str) -> Option<&str> {
    filter
        .split(',')
        .map(str::trim)
        .find(|word| !word.is_empty() && !is_level(word) && !looks_like_module(word))
}

fn is_level(word: &str) -> bool {
    normalize(word)
        .parse::<tracing::level_filters::LevelFilter>()
        .is_ok()
}

fn looks_like_module(word: &str) -> bool {
    word.contains([':', '=', '[', '_'])
}

/// Replaces an alias of a level, or a module path of 0.1, in one directive.
fn normalize(directive: &str) -> String {
    let directive = directive.trim();
    match directive.to_ascii_lowercase().as_str() {
        "warning" => return "warn".to_owned(),
        // These are levels of Docker Engine.
        "fatal" | "panic" => return "error".to_owned(),
        _ => {}
    }

    let (name, rest) = split_target(directive);
    for (former, current) in MOVED_SINCE_0_1 {
        match name.strip_prefix(former) {
            Some("") => {
                return current
                    .iter()
                    .map(|name| format!("{name}{rest}"))
                    .collect::<Vec<_>>()
                    .join(",");
            }
            Some(inner) if inner.starts_with("::") => {
                return format!("{}{inner}{rest}", current[0]);
            }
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
        assert_eq!(translate("WARNING, a=debug"), "warn,a=debug");
    }

    #[test]
    fn a_directive_follows_a_module_that_has_moved() {
        let moves = "a::engine::pull b::pull\na::engine::logs a::embedded::logs";
        for (filter, added) in [
            ("", ""),
            ("info", ""),
            ("a=debug", ",b::pull=debug"),
            (
                "a::engine::pull=off,a::engine=trace",
                ",b::pull=off,a::embedded::logs=trace",
            ),
            ("a=info,b=debug", ""),
        ] {
            assert_eq!(follow_moves(filter, moves), format!("{filter}{added}"));
        }
        assert!(
            translate("shoal_node::driver::embedded::pull=trace").contains(",shoal_images::pull")
        );
    }

    #[test]
    fn moved_modules_are_where_the_table_says() {
        for (_, current) in MOVED_SINCE_0_2
            .lines()
            .map(|line| line.split_once(' ').unwrap())
        {
            let (package, module) = current.split_once("::").unwrap_or((current, "lib"));
            let folder = package.replace("shoal_node", ".").replace("shoal_", "");
            let file = format!(
                "{}/{folder}/src/{}.rs",
                env!("CARGO_MANIFEST_DIR"),
                module.replace("::", "/")
            );
            assert!(
                std::fs::exists(file).unwrap(),
                "{current} has moved again: update moved.txt"
            );
        }
    }

    #[test]
    fn former_names_of_modules_apply_to_the_present_ones() {
        for (filter, want) in [
            ("info", "info"),
            (
                "info,shoal_node::transport=debug",
                "info,shoal_node::transport=debug",
            ),
            (
                "info,shoal_node::api=debug,warn",
                "info,shoal_api=debug,warn",
            ),
            (
                "shoal_node::driver::embedded::pull=trace",
                "shoal_containers::engine::pull=trace",
            ),
            (
                "shoal_node::driver::measured=debug",
                "shoal_containers::driver::measured=debug",
            ),
            (
                "shoal_node=debug",
                "shoal_node=debug,shoal_api=debug,shoal_containers=debug,shoal_identity=debug,shoal_network=debug",
            ),
            (
                "shoal_nodes=debug,shoal_control=trace",
                "shoal_nodes=debug,shoal_control=trace",
            ),
        ] {
            assert_eq!(from_0_1(filter), want, "{filter}");
        }
    }

    #[test]
    fn a_quiet_level_keeps_the_audit_log() {
        assert_eq!(
            keep_audit("warn"),
            "warn,shoal_api::server::middleware=info"
        );
        for filter in ["debug", "off", "error,shoal_api=off"] {
            assert_eq!(keep_audit(filter), filter);
        }
    }
}
