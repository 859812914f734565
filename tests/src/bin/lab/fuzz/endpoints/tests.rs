use std::fs;
use std::path::Path;

use regex::Regex;

use super::*;

/// Returns the source files below `path` that define a function `routes`.
fn routers(path: &Path) -> Vec<String> {
    match fs::read_dir(path) {
        Ok(entries) => entries
            .flat_map(|entry| routers(&entry.unwrap().path()))
            .collect(),
        Err(_) => fs::read_to_string(path)
            .into_iter()
            .filter(|text| text.contains("fn routes("))
            .collect(),
    }
}

/// Returns the routes in the daemon's source code.
fn routes() -> Vec<(String, String)> {
    let route = Regex::new(r#"\.route\(\s*(?:&path\()?"([^"]*)"\)?,"#).unwrap();
    let method = Regex::new(r"\b(get|post|put|delete)\(").unwrap();
    let mut found = Vec::new();
    for source in routers(&shoal_tests::lab::repository().join("node/api/src")) {
        let prefixes = if source.contains("fn routes(kind") {
            &["/secrets", "/configs"][..]
        } else {
            &[""]
        };
        for captures in route.captures_iter(&source) {
            let handlers = rest_of_call(&source[captures.get_match().end()..]);
            for method in method.captures_iter(handlers) {
                for prefix in prefixes {
                    found.push((
                        method[1].to_uppercase(),
                        format!("{prefix}{}", &captures[1]),
                    ));
                }
            }
        }
    }
    found
}

/// Returns the text up to the parenthesis that closes the call in which it begins.
fn rest_of_call(text: &str) -> &str {
    let mut depth = 0;
    for (at, character) in text.char_indices() {
        match character {
            '(' => depth += 1,
            ')' if depth == 0 => return &text[..at],
            ')' => depth -= 1,
            _ => {}
        }
    }
    text
}

#[test]
fn every_route_of_the_daemon_is_tried() {
    let routes = routes();
    assert!(routes.len() > 50, "the routes were not found: {routes:?}");
    let is_tried = |(method, path): &&(String, String)| {
        ENDPOINTS
            .iter()
            .any(|endpoint| endpoint.method == method && endpoint.path == path)
    };
    let missing: Vec<_> = routes.iter().filter(|route| !is_tried(route)).collect();
    assert!(missing.is_empty(), "no shape for {missing:?}");
    let is_there = |endpoint: &&Endpoint| {
        endpoint.handler == Handler::Engine
            || routes
                .iter()
                .any(|(method, path)| endpoint.method == method && endpoint.path == path)
    };
    let gone: Vec<_> = ENDPOINTS
        .iter()
        .filter(|endpoint| !is_there(endpoint))
        .map(|endpoint| endpoint.path)
        .collect();
    assert!(gone.is_empty(), "no such route: {gone:?}");
}
