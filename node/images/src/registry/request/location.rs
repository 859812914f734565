//! Resolves the reference in a `Location` header. Source: RFC 3986, section 5.2. Pure.

/// Returns the target of a reference, without its fragment: a URL if the reference names a host, and otherwise an
/// absolute path on the same host. `scheme` and `base` are the scheme and the path of the request, with its query.
///
/// An empty reference stays empty, since a redirect to the same URL would never end.
pub(in crate::registry) fn resolve(scheme: &str, base: &str, reference: &str) -> String {
    let reference = reference.split('#').next().unwrap_or_default();
    if reference.is_empty() {
        return String::new();
    }
    let (reference, query) = split_before(reference, '?');
    let (base, _) = split_before(base, '?');

    let (own_scheme, rest) = match reference.split_once(':') {
        Some((own, rest)) if !own.contains('/') => (Some(own.to_ascii_lowercase()), rest),
        Some(_) | None => (None, reference),
    };
    if let Some(rest) = rest.strip_prefix("//") {
        let scheme = own_scheme.as_deref().unwrap_or(scheme);
        let (authority, path) = split_before(rest, '/');
        return format!("{scheme}://{authority}{}{query}", remove_dot_segments(path));
    }
    if own_scheme.is_some() {
        return format!("{reference}{query}");
    }

    let path = if rest.is_empty() {
        base.to_owned()
    } else if rest.starts_with('/') {
        remove_dot_segments(rest)
    } else {
        let (directory, _) = base.rsplit_once('/').unwrap_or_default();
        remove_dot_segments(&format!("{directory}/{rest}"))
    };
    format!("{path}{query}")
}

fn split_before(text: &str, delimiter: char) -> (&str, &str) {
    text.split_at(text.find(delimiter).unwrap_or(text.len()))
}

/// Removes `.` and `..` from a path that is absolute or empty. Source: RFC 3986, section 5.2.4.
fn remove_dot_segments(path: &str) -> String {
    let mut kept = Vec::new();
    for segment in path.split('/').skip(1) {
        match segment {
            "." => {}
            ".." => _ = kept.pop(),
            _ => kept.push(segment),
        }
    }

    if path.ends_with("/.") || path.ends_with("/..") {
        kept.push("");
    }
    format!("/{}", kept.join("/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The rows are examples from section 5.4 of the RFC, whose base is `http://a/b/c/d;p?q`.
    #[test]
    fn references_are_resolved_as_the_rfc_shows() {
        for (reference, want) in [
            ("g:h", "g:h"),
            ("g", "/b/c/g"),
            ("./g", "/b/c/g"),
            ("g/", "/b/c/g/"),
            ("/g", "/g"),
            ("//g", "http://g/"),
            ("?y", "/b/c/d;p?y"),
            ("g?y#s", "/b/c/g?y"),
            (".", "/b/c/"),
            ("..", "/b/"),
            ("../g", "/b/g"),
            ("../..", "/"),
            ("../../../g", "/g"),
            ("/./g", "/g"),
            ("..g", "/b/c/..g"),
            ("./g/.", "/b/c/g/"),
            ("g;x=1/../y", "/b/c/y"),
            ("g?y/../x", "/b/c/g?y/../x"),
        ] {
            assert_eq!(
                resolve("http", "/b/c/d;p?q", reference),
                want,
                "{reference}"
            );
        }
    }

    #[test]
    fn a_digest_or_a_port_is_not_taken_for_a_scheme() {
        for (reference, want) in [
            ("../blobs/sha256:1", "/v2/a/blobs/sha256:1"),
            ("//cdn:8443/x?sig=a:b", "https://cdn:8443/x?sig=a:b"),
            ("HTTP://cdn/a//b/../x", "http://cdn/a//x"),
            ("", ""),
        ] {
            assert_eq!(resolve("https", "/v2/a/manifests/1", reference), want);
        }
    }
}
