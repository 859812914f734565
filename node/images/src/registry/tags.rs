//! Lists the tags of a repository, for a pull that specifies no tag. Source: OCI distribution specification 1.1,
//! "Listing Tags".

use std::io;

use hyper::header::LINK;
use serde::Deserialize;
use shoal_protocol::credentials::registry_auth::RegistryAuth;
use shoal_protocol::image::Reference;

use super::{DOCUMENT_BYTES_MAX, RESOLVE_TIMEOUT, Registries, RegistryError, Repository};

/// Upper bound on the tags of a repository that is pulled as a whole; one with more is refused.
const TAGS_MAX: usize = 1000;

#[derive(Deserialize)]
struct Page {
    tags: Option<Vec<String>>,
}

impl Registries {
    /// Returns a reference for each tag of a repository, of which there is at least one.
    pub async fn tags(
        &self,
        name: &Reference,
        auth: Option<&RegistryAuth>,
    ) -> Result<Vec<Reference>, RegistryError> {
        let mut repository = self.repository(name, auth);
        let tags = tokio::time::timeout(RESOLVE_TIMEOUT, repository.tags())
            .await
            .unwrap_or_else(|_| {
                let registry = name.registry().to_owned();
                let source = io::ErrorKind::TimedOut.into();
                Err(RegistryError::Unreachable { registry, source })
            })?;
        if tags.is_empty() {
            return Err(RegistryError::Missing(format!(
                "repository {name} has no tags"
            )));
        }

        let mut references = Vec::new();
        for tag in tags {
            match Reference::parse(&format!("{name}:{tag}")) {
                // A slash in the tag would turn the name into that of a registry.
                Some(reference) if reference.version() == tag => references.push(reference),
                _ => return Err(repository.invalid("it lists an invalid tag".to_owned())),
            }
        }
        Ok(references)
    }
}

impl Repository<'_> {
    async fn tags(&mut self) -> Result<Vec<String>, RegistryError> {
        let path = format!("/v2/{}/tags/list", self.name);
        let mut query = String::new();
        let mut tags = Vec::new();

        loop {
            let (page, next) = self.tag_page(&format!("{path}{query}")).await?;
            let is_empty = page.is_empty();
            tags.extend(page);
            if tags.len() > TAGS_MAX {
                let reason = format!(
                    "{} has more than {TAGS_MAX} tags; specify the one to pull",
                    self.name
                );
                return Err(self.invalid(reason));
            }

            match next {
                Some(next) if !is_empty => query = next,
                _ => return Ok(tags),
            }
        }
    }

    /// Fetches one page of tags. Also returns the query of the next page, if there is one.
    async fn tag_page(
        &mut self,
        path: &str,
    ) -> Result<(Vec<String>, Option<String>), RegistryError> {
        let response = self
            .fetch(path, "application/json", 0, self.registries.document)
            .await?;
        let next = response.header(LINK).and_then(|link| next_query(&link));

        let bytes = response
            .read_to_end(DOCUMENT_BYTES_MAX)
            .await
            .map_err(|error| self.transport_error(error))?;
        let page: Page = serde_json::from_slice(&bytes)
            .map_err(|error| self.invalid(format!("failed to parse the tag list: {error}")))?;
        Ok((page.tags.unwrap_or_default(), next))
    }
}

/// Returns the query of the next page from a header such as `</v2/a/tags/list?last=x>; rel="next"`. Its host and path
/// are ignored, so that credentials are sent only to the registry.
fn next_query(link: &str) -> Option<String> {
    let (address, _) = link.split_once('>')?;
    address.find('?').map(|start| address[start..].to_owned())
}

#[cfg(test)]
mod tests {
    use super::super::testing::{FakeRegistry, Reply, fast_retries, ok};
    use super::*;

    fn with_next(body: &str) -> Reply {
        let link = "link: <https://other.example/x?last=1&n=1>; rel=\"next\"\r\n";
        Reply::Plain(200, link.to_owned(), body.as_bytes().to_vec())
    }

    async fn listed(reply: Reply) -> (Result<Vec<String>, String>, FakeRegistry) {
        let fake = FakeRegistry::start([("/v2/a/tags/list", reply)]).await;
        let tags = fast_retries()
            .tags(
                &Reference::parse(&format!("{}/a", fake.host)).unwrap(),
                None,
            )
            .await;
        let tags = tags.map(|tags| tags.iter().map(|tag| tag.version().to_owned()).collect());
        (tags.map_err(|error| error.to_string()), fake)
    }

    #[tokio::test]
    async fn all_pages_of_tags_come_from_the_registry_itself() {
        let (tags, fake) = listed(Reply::Sequence(vec![
            with_next(r#"{"tags":["1"]}"#),
            ok(br#"{"tags":["2"]}"#),
        ]))
        .await;
        assert_eq!(tags.unwrap(), ["1", "2"]);
        assert!(fake.requests.lock()[1].starts_with("GET /v2/a/tags/list?last=1&n=1 "));
    }

    #[tokio::test]
    async fn malformed_lists_of_tags_are_refused() {
        let endless = serde_json::json!({"tags": vec!["1"; 400]}).to_string();
        for (reply, want) in [
            (
                with_next(&endless),
                "more than 1000 tags; specify the one to pull",
            ),
            (with_next(r#"{"tags":null}"#), "has no tags"),
            (ok(br#"{"tags":["5000/b"]}"#), "an invalid tag"),
            (ok(b"<html>"), "failed to parse the tag list"),
            (Reply::Endless, "larger than 4194304 bytes"),
        ] {
            let error = listed(reply).await.0.unwrap_err();
            assert!(error.contains(want), "{error}");
        }
    }
}
