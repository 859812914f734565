//! Parses the challenges with which a registry requests authentication. Source: RFC 9110, section 11; Docker, "Token
//! authentication". Pure.

use std::collections::BTreeMap;

/// Upper bound on the length of a challenge in bytes; longer ones are ignored.
const CHALLENGE_BYTES_MAX: usize = 8 * 1024;

/// The authentication scheme that a registry requires.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Challenge {
    /// By user name and password.
    Basic,
    /// By a token from a token server.
    Bearer {
        /// URL of the token server.
        realm: String,
        /// The service that the token is for.
        service: Option<String>,
        /// The access that the token grants.
        scope: Option<String>,
    },
}

/// Chooses among the challenges of a response, preferring tokens to passwords. Returns `None` if none is supported.
pub(super) fn choose(headers: &[String]) -> Option<Challenge> {
    let challenges: Vec<Challenge> = headers.iter().flat_map(|header| parse(header)).collect();
    let bearer = challenges
        .iter()
        .find(|challenge| matches!(challenge, Challenge::Bearer { .. }));
    bearer.or(challenges.first()).cloned()
}

/// A scheme with its parameters, whose names are lowercased.
type RawChallenge = (String, BTreeMap<String, String>);

/// Parses one header, which may have several challenges. Each is a scheme followed by parameters `NAME=VALUE` or
/// `NAME="VALUE"`, separated by commas or, as some registries write them, only by spaces.
fn parse(header: &str) -> Vec<Challenge> {
    if header.len() > CHALLENGE_BYTES_MAX {
        return Vec::new();
    }

    let mut found: Vec<RawChallenge> = Vec::new();
    let mut rest = header.trim_start_matches(is_separator);
    while !rest.is_empty() {
        let end = rest
            .find(|char| char == '=' || is_separator(char))
            .unwrap_or(rest.len());
        let name = rest[..end].to_ascii_lowercase();
        rest = rest[end..].trim_start();

        if let Some(assigned) = rest.strip_prefix('=') {
            let Some((value, after)) = value(assigned.trim_start()) else {
                break;
            };
            if let Some((_, parameters)) = found.last_mut() {
                parameters.insert(name, value);
            }
            rest = after;
        } else {
            // A name without a value begins the next challenge.
            found.push((name, BTreeMap::new()));
        }
        rest = rest.trim_start_matches(is_separator);
    }

    found.into_iter().filter_map(supported).collect()
}

fn is_separator(char: char) -> bool {
    char == ',' || char.is_whitespace()
}

fn supported((scheme, mut parameters): RawChallenge) -> Option<Challenge> {
    // Some registries send an empty parameter instead of omitting it.
    parameters.retain(|_, value| !value.is_empty());

    match scheme.as_str() {
        "basic" => Some(Challenge::Basic),
        "bearer" => Some(Challenge::Bearer {
            realm: parameters.remove("realm")?,
            service: parameters.remove("service"),
            scope: parameters.remove("scope"),
        }),
        _ => None,
    }
}

/// Parses a value. Also returns the text that follows it.
fn value(text: &str) -> Option<(String, &str)> {
    let Some(quoted) = text.strip_prefix('"') else {
        let end = text.find([',', ' ']).unwrap_or(text.len());
        return Some((text[..end].to_owned(), &text[end..]));
    };

    let mut value = String::new();
    let mut chars = quoted.char_indices();
    while let Some((at, char)) = chars.next() {
        match char {
            '"' => return Some((value, &quoted[at + 1..])),
            '\\' => value.push(chars.next()?.1),
            char => value.push(char),
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn challenges_are_read_and_nonsense_is_refused() {
        let bearer = |realm: &str, service: Option<&str>, scope: Option<&str>| {
            let owned = |text: Option<&str>| text.map(str::to_owned);
            Some(Challenge::Bearer {
                realm: realm.to_owned(),
                service: owned(service),
                scope: owned(scope),
            })
        };
        let long = format!("Bearer realm=\"{}\"", "a".repeat(CHALLENGE_BYTES_MAX));
        for (headers, want) in [
            (&["Basic realm=\"x\""][..], Some(Challenge::Basic)),
            (&["basic"], Some(Challenge::Basic)),
            (
                &[
                    r#"Bearer realm="https://auth.docker.io/token",service="registry.docker.io",scope="repository:a/b:pull,push""#,
                ],
                bearer(
                    "https://auth.docker.io/token",
                    Some("registry.docker.io"),
                    Some("repository:a/b:pull,push"),
                ),
            ),
            (
                &["Basic realm=x", "Bearer realm=y, error=z"],
                bearer("y", None, None),
            ),
            (
                &[r#"bearer  realm="a\"b" , scope=c"#],
                bearer("a\"b", None, Some("c")),
            ),
            (
                &[r#"Basic realm="a, b", Bearer realm="y",service="s""#],
                bearer("y", Some("s"), None),
            ),
            (&[r#"Negotiate, Basic realm="x""#], Some(Challenge::Basic)),
            (&["Negotiate YII==, Basic"], Some(Challenge::Basic)),
            (
                &[r#"BEARER Realm = "y" Service="s" SCOPE="""#],
                bearer("y", Some("s"), None),
            ),
            (
                &[r#", Bearer realm="y", ,scope="repository:a:pull,push""#],
                bearer("y", None, Some("repository:a:pull,push")),
            ),
            (&["Bearer service=\"x\""], None),
            (&["Bearer realm=\"unended"], None),
            (&["Bearer realm"], None),
            (&["Negotiate"], None),
            (&[&long], None),
            (&[""], None),
            (&[], None),
        ] {
            let headers: Vec<String> = headers.iter().map(|header| (*header).to_owned()).collect();
            assert_eq!(choose(&headers), want, "{headers:?}");
        }
    }
}
