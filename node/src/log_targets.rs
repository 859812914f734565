//! Translates `--log-level` into a filter: it may use other tools' names for levels, and one name for the whole daemon.

use shoal_api::server::audit;

/// The name that stands for all packages of the daemon. As a target is a prefix, [`ALL_PACKAGES`] selects them.
const DAEMON: &str = "shoal_node";
const ALL_PACKAGES: &str = "shoal_";

/// Returns the filter in the syntax of `EnvFilter`.
pub fn translate(filter: &str) -> String {
    Vec::from_iter(filter.split(',').map(normalize)).join(",")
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

/// Replaces an alias of a level, or the daemon's name, in one directive.
fn normalize(directive: &str) -> String {
    let directive = directive.trim();
    match directive.to_ascii_lowercase().as_str() {
        "warning" => return "warn".to_owned(),
        // These are levels of Docker Engine.
        "fatal" | "panic" => return "error".to_owned(),
        _ => {}
    }

    match split_target(directive) {
        (DAEMON, rest) => format!("{ALL_PACKAGES}{rest}"),
        _ => directive.to_owned(),
    }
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
    fn the_name_of_the_daemon_stands_for_all_its_packages() {
        assert_eq!(translate("warn,shoal_node=debug"), "warn,shoal_=debug");
        for filter in ["info,shoal_node::transport=debug", "shoal_nodes=debug"] {
            assert_eq!(translate(filter), filter);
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
