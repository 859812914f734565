//! Registries as Docker's client uses them: an image is pinned by the digest that its registry returns, and the user's
//! credentials can be sent with a service.

use std::io;
use std::path::{Path, PathBuf};

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE};
use serde::Deserialize;
use serde_json::Value;
use shoal_protocol::credentials::registry_auth::{RegistryAuth, host_of};
use shoal_protocol::image::{HUB, Reference};

use crate::client::{Client, escape};
use crate::error::CliError;
use crate::table::printable;

mod credential_helper;
pub(crate) mod credential_store;
mod node_images;
mod resolver;

pub(crate) use node_images::{is_loaded_on_a_node, is_on_a_node};
pub(crate) use resolver::{Resolver, Unpinned};

/// The name of Docker Hub in Docker's configuration files.
const HUB_KEY: &str = "https://index.docker.io/v1/";
/// Upper bound on the size of the configuration file in bytes.
const FILE_BYTES_MAX: u64 = 1 << 20;
/// The user name that helpers return with a token.
const TOKEN_USER: &str = "<token>";
/// The variable with credentials that take precedence over stored ones, as set by CI jobs. Source: Docker CLI 28.3,
/// `DockerEnvConfigKey`.
const AUTH_CONFIG_VARIABLE: &str = "DOCKER_AUTH_CONFIG";

/// Flags of `service create` and `service update` that are about registries.
#[derive(Debug, Clone, Copy, Default, clap::Args)]
pub(crate) struct RegistryArgs {
    /// Send registry authentication details to swarm agents
    #[arg(long)]
    pub(crate) with_registry_auth: bool,
    /// Do not query the registry to resolve image digest and supported platforms
    #[arg(long)]
    pub(crate) no_resolve_image: bool,
}

impl RegistryArgs {
    /// Returns the path of the request that creates a service. The daemon would otherwise resolve the tag itself.
    pub(crate) fn create_path(self) -> &'static str {
        if self.no_resolve_image {
            "/services/create?resolveImage=false"
        } else {
            "/services/create"
        }
    }
}

/// Returns true if the tag of a service's image resolves to a different image than its tasks run.
pub(crate) async fn has_new_image(client: &Client, service: &str) -> Result<bool, CliError> {
    let path = format!("/shoal/services/{}/image", escape(service));
    let response: Value = client.get(&path).await?;

    // If the image has changed, the update returns the same warning.
    let is_changed = response["Changed"] == true;
    if !is_changed && let Some(warning) = response["Warning"].as_str() {
        eprintln!("{}", printable(warning));
    }
    Ok(is_changed)
}

/// Returns the user's credentials for the registry of an image, encoded for the API's header. They are empty if the
/// user has none. Returns `None` without `--with-registry-auth`.
pub(crate) async fn header(image: &str, args: RegistryArgs) -> Result<Option<String>, CliError> {
    if !args.with_registry_auth {
        return Ok(None);
    }

    let reference = Reference::parse(image)
        .ok_or_else(|| CliError::Misused(format!("invalid reference format: '{image}'")))?;
    let auth = login(reference.registry()).await?;
    let json = serde_json::to_vec(&auth).map_err(|error| CliError::Failed(error.to_string()))?;
    Ok(Some(URL_SAFE.encode(json)))
}

/// Returns true if the user has a login for the registry of an image, and it can be read.
pub(crate) async fn has_login(image: &str) -> bool {
    match Reference::parse(image) {
        Some(reference) => login(reference.registry())
            .await
            .is_ok_and(|auth| !auth.is_empty()),
        None => false,
    }
}

async fn login(registry: &str) -> Result<RegistryAuth, CliError> {
    let variable = std::env::var(AUTH_CONFIG_VARIABLE).unwrap_or_default();
    match from_variable(&variable, registry) {
        Some(auth) => Ok(auth),
        None => stored(registry).await,
    }
}

/// The credentials that `docker login` stores. Source: Docker CLI, `config.json`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct DockerConfig {
    auths: std::collections::BTreeMap<String, StoredAuth>,
    creds_store: String,
    cred_helpers: std::collections::BTreeMap<String, String>,
}

#[derive(Debug, Default, Clone, Deserialize)]
#[serde(default)]
struct StoredAuth {
    auth: String,
    username: String,
    password: String,
    identitytoken: String,
    registrytoken: String,
}

/// Parses `config.json`. For Docker's client, an empty file has no logins.
fn parse_file(text: &str) -> serde_json::Result<Value> {
    if text.trim().is_empty() {
        return Ok(Value::Object(Default::default()));
    }
    match serde_json::from_str(text)? {
        Value::Null => Ok(Value::Object(Default::default())),
        file => Ok(file),
    }
}

/// Removes the fields that are `null`, which Go reads as absent.
fn without_nulls(value: Value) -> Value {
    let Value::Object(fields) = value else {
        return value;
    };
    fields
        .into_iter()
        .filter(|(_, field)| !field.is_null())
        .map(|(name, field)| (name, without_nulls(field)))
        .collect()
}

impl DockerConfig {
    fn read() -> Result<Self, CliError> {
        let Some(path) = path() else {
            return Ok(Self::default());
        };
        match std::fs::metadata(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Self::default()),
            Err(error) => return Err(read_error(&path, error)),
            Ok(metadata) if metadata.len() > FILE_BYTES_MAX => {
                return Err(read_error(
                    &path,
                    format!("it is larger than {FILE_BYTES_MAX} bytes"),
                ));
            }
            Ok(_) => {}
        }

        let bytes = std::fs::read(&path).map_err(|error| read_error(&path, error))?;
        let text = shoal_protocol::text::encoding::decode(&bytes)
            .map_err(|error| read_error(&path, error))?;
        let file = parse_file(&text).map_err(|error| read_error(&path, error_position(&error)))?;
        serde_json::from_value(without_nulls(file))
            .map_err(|_| read_error(&path, "it is not in the format of Docker's config.json"))
    }

    /// Returns the name of the helper that stores the login for a registry; empty if the file itself does.
    fn helper(&self, key: &str) -> &str {
        self.cred_helpers.get(key).unwrap_or(&self.creds_store)
    }

    /// Returns the stored credentials for a registry, found by its name or by the host in its address.
    fn find(&self, key: &str) -> Result<RegistryAuth, CliError> {
        let Some(stored) = self.auths.get(key).or_else(|| self.find_by_host(key)) else {
            return Ok(RegistryAuth::default());
        };

        let mut auth = RegistryAuth::default();
        (auth.username, auth.password) = if stored.auth.is_empty() {
            (stored.username.clone(), stored.password.clone())
        } else {
            decode_auth(&stored.auth).ok_or_else(|| {
                CliError::Failed(format!(
                    "the credentials for {key} are malformed: expected base64 of USER:PASSWORD (log in again)"
                ))
            })?
        };
        auth.identitytoken.clone_from(&stored.identitytoken);
        auth.registrytoken.clone_from(&stored.registrytoken);
        Ok(auth)
    }

    fn find_by_host(&self, key: &str) -> Option<&StoredAuth> {
        self.auths
            .iter()
            .find(|(address, _)| host_of(address) == host_of(key))
            .map(|(_, stored)| stored)
    }
}

/// Decodes the base64 of `USER:PASSWORD`.
fn decode_auth(encoded: &str) -> Option<(String, String)> {
    let bytes = STANDARD.decode(encoded.trim()).ok()?;
    let plain = String::from_utf8(bytes).ok()?;
    let (username, password) = plain.split_once(':')?;
    Some((username.to_owned(), password.trim_matches('\0').to_owned()))
}

fn read_error(path: &Path, error: impl std::fmt::Display) -> CliError {
    CliError::Failed(format!("failed to read {}: {error}", path.display()))
}

/// Describes the position of a syntax error without quoting the content, which may be secret.
fn error_position(error: &serde_json::Error) -> String {
    format!(
        "malformed at line {}, column {}",
        error.line(),
        error.column()
    )
}

fn path() -> Option<PathBuf> {
    Some(crate::context::docker_directory()?.join("config.json"))
}

/// Returns the name of a registry in Docker's configuration files.
pub(crate) fn key_of(registry: &str) -> &str {
    if registry == HUB { HUB_KEY } else { registry }
}

/// Returns the credentials for a registry from the value of [`AUTH_CONFIG_VARIABLE`]. If that is malformed, prints a
/// warning and returns `None`, so that stored credentials are used, as in Docker's client.
fn from_variable(text: &str, registry: &str) -> Option<RegistryAuth> {
    if text.is_empty() {
        return None;
    }

    let key = key_of(registry);
    let found = match serde_json::from_str::<DockerConfig>(text) {
        Ok(config) => config.find(key).map_err(|error| error.to_string()),
        Err(error) => Err(error_position(&error)),
    };

    match found {
        Ok(auth) if auth.is_empty() => None,
        Ok(mut auth) => {
            auth.serveraddress = key.to_owned();
            Some(auth)
        }
        Err(error) => {
            eprintln!(
                "WARNING: failed to read the credentials in {AUTH_CONFIG_VARIABLE}: {error}; using stored ones"
            );
            None
        }
    }
}

/// Returns the registry for the server of a login, named as in image references. Defaults to Docker Hub.
pub(crate) fn named(server: Option<&str>) -> String {
    let mut auth = RegistryAuth::default();
    server
        .unwrap_or_default()
        .clone_into(&mut auth.serveraddress);
    auth.registry().to_owned()
}

/// Returns the login that is stored for a registry; an empty one if there is none.
pub(crate) async fn stored(registry: &str) -> Result<RegistryAuth, CliError> {
    credentials(&DockerConfig::read()?, registry).await
}

async fn credentials(config: &DockerConfig, registry: &str) -> Result<RegistryAuth, CliError> {
    let key = key_of(registry);
    let helper = config.helper(key);
    let mut auth = if helper.is_empty() {
        config.find(key)?
    } else {
        query_helper(helper, key).await?
    };
    if !auth.is_empty() {
        auth.serveraddress = key.to_owned();
    }
    Ok(auth)
}

/// Requests credentials from a helper.
async fn query_helper(helper: &str, key: &str) -> Result<RegistryAuth, CliError> {
    #[derive(Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct Answer {
        username: String,
        secret: String,
    }

    let Some(output) = credential_helper::call(helper, "get", key.as_bytes()).await? else {
        return Ok(RegistryAuth::default());
    };
    let response: Answer = serde_json::from_slice(&output).map_err(|error| {
        CliError::Failed(format!(
            "docker-credential-{helper} returned no credentials for {key}: {}",
            error_position(&error)
        ))
    })?;

    let mut auth = RegistryAuth::default();
    if response.username == TOKEN_USER {
        auth.identitytoken = response.secret;
    } else {
        (auth.username, auth.password) = (response.username, response.secret);
    }
    Ok(auth)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn files(json: Value) -> DockerConfig {
        serde_json::from_value(json).unwrap()
    }

    #[tokio::test]
    async fn credentials_are_found_as_docker_finds_them() {
        let auth = STANDARD.encode("u:p:q");
        let kept = files(json!({"auths": {
            HUB_KEY: {"auth": STANDARD.encode("hub:1")},
            "reg:5000": {"auth": auth, "email": "a@b"},
            "https://old.example/v1/": {"username": "o", "password": "2"},
            "tok.example": {"auth": STANDARD.encode("t:"), "identitytoken": "abc"},
            "bad.example": {"auth": "????"},
        }, "HttpHeaders": {}}));
        for (registry, username, secret, address) in [
            (HUB, "hub", "1", HUB_KEY),
            ("reg:5000", "u", "p:q", "reg:5000"),
            ("old.example", "o", "2", "old.example"),
            ("tok.example", "t", "", "tok.example"),
            ("other.example", "", "", ""),
        ] {
            let found = credentials(&kept, registry).await.unwrap();
            assert_eq!(
                (&*found.username, &*found.password, &*found.serveraddress),
                (username, secret, address)
            );
        }
        assert_eq!(
            credentials(&kept, "tok.example")
                .await
                .unwrap()
                .identitytoken,
            "abc"
        );
        assert!(
            credentials(&kept, "bad.example")
                .await
                .unwrap_err()
                .to_string()
                .contains("malformed")
        );
    }

    #[test]
    fn credentials_of_the_environment_come_first() {
        let text = json!({"auths": {"reg:5000": {"auth": STANDARD.encode("ci:1")}, HUB_KEY: {"auth": STANDARD.encode("hub:2")},
            "bad.example": {"auth": "????"}}});
        let read = |text: &str, registry| {
            from_variable(text, registry)
                .map(|auth| (auth.username.clone(), auth.serveraddress.clone()))
        };
        for (text, registry, want) in [
            (text.to_string(), "reg:5000", Some(("ci", "reg:5000"))),
            (text.to_string(), HUB, Some(("hub", HUB_KEY))),
            (text.to_string(), "other.example", None),
            (text.to_string(), "bad.example", None),
            (String::new(), "reg:5000", None),
            ("{\"auths\"".to_owned(), "reg:5000", None),
        ] {
            let want = want.map(|(username, address)| (username.to_owned(), address.to_owned()));
            assert_eq!(read(&text, registry), want, "{registry} in {text}");
        }
    }

    #[tokio::test]
    async fn a_helper_that_is_not_there_is_named() {
        let kept = files(
            json!({"credsStore": "nosuch-helper", "credHelpers": {"a.example": "other-helper"}}),
        );
        for (registry, want) in [
            ("a.example", "docker-credential-other-helper"),
            ("b.example", "docker-credential-nosuch-helper"),
        ] {
            let error = credentials(&kept, registry).await.unwrap_err().to_string();
            assert!(error.starts_with(want), "{error}");
        }
    }
}
