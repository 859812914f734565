//! Verifies credentials for `docker login`. Source: OCI distribution specification 1.1, "Determining Support".

use std::io;

use shoal_protocol::credentials::registry_auth::RegistryAuth;

use super::{InsecureRegistry, RESOLVE_TIMEOUT, Registries, RegistryError};

impl Registries {
    /// Checks whether a registry accepts a user's credentials. A registry without authentication accepts any.
    pub async fn log_in(&self, auth: &RegistryAuth) -> Result<(), RegistryError> {
        let registry = auth.registry();
        if registry.parse::<InsecureRegistry>().is_err() {
            return Err(RegistryError::Name(format!(
                "'{registry}' is not HOST[:PORT]"
            )));
        }
        if auth.is_empty() {
            return Err(RegistryError::Denied(
                "a login needs a user name and a password, or a token".to_owned(),
            ));
        }

        let mut repository = self.open(registry, String::new(), Some(auth));
        let request = repository.fetch("/v2/", "*/*", 0, self.document);
        let result = tokio::time::timeout(RESOLVE_TIMEOUT, request).await;

        match result {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(RegistryError::Missing(_))) => {
                let reason = "it is not an image registry: it has no /v2/".to_owned();
                Err(RegistryError::Invalid {
                    registry: registry.to_owned(),
                    reason,
                })
            }
            Ok(Err(error)) => Err(error),
            Err(_) => {
                let registry = registry.to_owned();
                let source = io::ErrorKind::TimedOut.into();
                Err(RegistryError::Unreachable { registry, source })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::super::testing::{FakeRegistry, Reply, fast_retries, ok};
    use super::*;

    fn login(host: &str, username: &str) -> RegistryAuth {
        let mut auth = RegistryAuth::default();
        (auth.username, auth.password) = (username.to_owned(), "p".to_owned());
        auth.serveraddress = format!("http://{host}/v2/");
        auth
    }

    fn demanding(challenge: &str) -> Reply {
        Reply::Plain(
            401,
            format!("www-authenticate: {challenge}\r\n"),
            Vec::new(),
        )
    }

    #[tokio::test]
    async fn a_login_succeeds_only_if_the_registry_accepts_it() {
        let by_password = |open| {
            Reply::ForToken(
                "Basic dTpw".to_owned(),
                Box::new(demanding("Basic")),
                Box::new(open),
            )
        };
        for (name, reply, username, want) in [
            ("right", by_password(ok(b"{}")), "u", None),
            (
                "wrong",
                by_password(ok(b"{}")),
                "other",
                Some("refused the login: authentication required"),
            ),
            ("no password needed", ok(b"{}"), "u", None),
            (
                "no registry",
                Reply::Plain(404, String::new(), Vec::new()),
                "u",
                Some("it is not an image registry"),
            ),
            ("no user", ok(b"{}"), "", Some("a login needs a user name")),
        ] {
            let fake = FakeRegistry::start([("/v2/", reply)]).await;
            let mut auth = login(&fake.host, username);
            if username.is_empty() {
                auth.password.clear();
            }
            let error = fast_retries()
                .log_in(&auth)
                .await
                .err()
                .map(|error| error.to_string());
            assert_eq!(error.is_some(), want.is_some(), "{name}: {error:?}");
            assert!(
                error.unwrap_or_default().contains(want.unwrap_or_default()),
                "{name}"
            );
        }
        let nowhere = fast_retries().log_in(&login("a b", "u")).await;
        assert_matches!(nowhere, Err(RegistryError::Name(_)), "{nowhere:?}");
    }

    #[tokio::test]
    async fn a_login_requests_a_token_without_a_scope() {
        let server = FakeRegistry::start([(
            "/token",
            Reply::ForToken(
                "Basic dTpw".to_owned(),
                Box::new(demanding("Basic")),
                Box::new(ok(br#"{"token":"t"}"#)),
            ),
        )])
        .await;
        let challenge = format!(
            "Bearer realm=\"http://{}/token\",service=\"s\"",
            server.host
        );
        let reply = Reply::ForToken(
            "Bearer t".to_owned(),
            Box::new(demanding(&challenge)),
            Box::new(ok(b"{}")),
        );
        let fake = FakeRegistry::start([("/v2/", reply)]).await;
        fast_retries()
            .log_in(&login(&fake.host, "u"))
            .await
            .unwrap();
        let requests = server.requests.lock().concat();
        assert!(
            requests.starts_with("GET /token?service=s&account=u&client_id=shoal "),
            "{requests}"
        );
        let error = fast_retries()
            .log_in(&login(&fake.host, "other"))
            .await
            .unwrap_err()
            .to_string();
        assert!(error.contains("refused the login"), "{error}");
    }
}
