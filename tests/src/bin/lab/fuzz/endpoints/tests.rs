use super::*;
use regex::Regex;

/// Returns the routes in the daemon's source code.
fn routes() -> Vec<(String, String)> {
    const API: &str = include_str!("../../../../../../node/api/src/lib.rs");
    const OBJECTS: &str = include_str!("../../../../../../node/api/src/objects.rs");
    let route = Regex::new(r#"(?s)\.route\(\s*(?:&path\()?"([^"]*)"\)?,(.*?)\)\s*(?:\n\s*(?:\.|\}))"#).unwrap();
    let method = Regex::new(r"\b(get|post|put|delete)\(").unwrap();
    let mut found = Vec::new();
    for (source, prefixes) in [(API, &[""][..]), (OBJECTS, &["/secrets", "/configs"])] {
        // Two routes may be on neighbouring lines, so each search starts at the end of the previous match.
        let mut rest = source;
        while let Some(captures) = route.captures(rest) {
            for method in method.captures_iter(&captures[2]) {
                for prefix in prefixes {
                    found.push((method[1].to_uppercase(), format!("{prefix}{}", &captures[1])));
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
        ENDPOINTS.iter().any(|endpoint| endpoint.method == method && endpoint.path == path)
    };
    let missing: Vec<_> = routes.iter().filter(|route| !is_tried(route)).collect();
    assert!(missing.is_empty(), "no shape for {missing:?}");
    let is_there = |endpoint: &&Endpoint| {
        endpoint.handler == Handler::Engine
            || routes.iter().any(|(method, path)| endpoint.method == method && endpoint.path == path)
    };
    let gone: Vec<_> = ENDPOINTS.iter().filter(|endpoint| !is_there(endpoint)).map(|endpoint| endpoint.path).collect();
    assert!(gone.is_empty(), "no such route: {gone:?}");
}
