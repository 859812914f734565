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
    let route =
        Regex::new(r#"(?s)\.route\(\s*(?:&path\()?"([^"]*)"\)?,(.*?)\)\s*(?:\n\s*(?:\.|\}))"#)
            .unwrap();
    let method = Regex::new(r"\b(get|post|put|delete)\(").unwrap();
    let mut found = Vec::new();
    for source in routers(&shoal_tests::lab::repository().join("node/api/src")) {
        let prefixes = if source.contains("fn routes(kind") {
            &["/secrets", "/configs"][..]
        } else {
            &[""]
        };
        // Two routes may be on neighbouring lines, so each search starts at the end of the previous match.
        let mut rest = &*source;
        while let Some(captures) = route.captures(rest) {
            for method in method.captures_iter(&captures[2]) {
                for prefix in prefixes {
                    found.push((
                        method[1].to_uppercase(),
                        format!("{prefix}{}", &captures[1]),
                    ));
                }
            }
            rest = &rest[captures.get(2).unwrap().end()..];
        }
    }
    found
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
