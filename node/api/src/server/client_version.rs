//! Refuses the changes of shoal's clients that are older than the previous release.
//!
//! Such a client drops the fields of a spec that it does not know, and would write into a running release.

use axum::http::header::USER_AGENT;
use axum::http::{HeaderMap, Method};
use shoal_protocol::Level;

use crate::ApiError;

/// Returns the level of the client that has sent a request; `None` if it is not shoal's.
pub(crate) fn client_level(headers: &HeaderMap) -> Option<Level> {
    Level::from_product(headers.get(USER_AGENT)?.to_str().ok()?)
}

/// Fails for a change that an outdated client requests.
pub(super) fn check(method: &Method, headers: &HeaderMap) -> Result<(), ApiError> {
    match client_level(headers) {
        Some(level) if level < Level::OLDEST && !method.is_safe() => {
            Err(ApiError::invalid(format!(
                "this client is shoal {level}, which is too old to change this cluster; install shoal {}",
                Level::CURRENT
            )))
        }
        Some(_) | None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_changes_of_an_outdated_client_are_refused() {
        for (agent, method, is_allowed) in [
            ("shoal/0.6.0", Method::POST, false),
            ("shoal/0.1.0", Method::DELETE, false),
            ("shoal/0.6.0", Method::GET, true),
            ("shoal/0.7.0", Method::POST, true),
            ("shoal/1.0.0", Method::POST, true),
            ("Docker-Client/0.6.0", Method::POST, true),
        ] {
            let headers = HeaderMap::from_iter([(USER_AGENT, agent.parse().unwrap())]);
            assert_eq!(
                check(&method, &headers).is_ok(),
                is_allowed,
                "{agent} {method}"
            );
        }
    }
}
