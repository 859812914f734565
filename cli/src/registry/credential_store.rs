//! Stores logins where Docker's client does, with a credential helper or in its configuration file, so that both
//! clients share them.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Serialize;
use serde_json::ser::{PrettyFormatter, Serializer};
use serde_json::{Value, json};
use shoal_protocol::credentials::registry_auth::{RegistryAuth, host_of};

use super::{DockerConfig, TOKEN_USER, credential_helper, key_of, path};
use crate::error::CliError;

/// Stores a login for the registry that it names. Returns the file that holds it unencrypted; `None` if a helper stores
/// it.
pub(crate) async fn store(auth: &RegistryAuth) -> Result<Option<PathBuf>, CliError> {
    let config = DockerConfig::read()?;
    let file = file_path()?;
    let key = key_of(auth.registry());
    let helper = config.helper(key);

    let entry = if helper.is_empty() {
        entry(auth)
    } else {
        let (username, secret) = match &*auth.identitytoken {
            "" => (&*auth.username, &*auth.password),
            token => (TOKEN_USER, token),
        };
        let login = json!({"ServerURL": key, "Username": username, "Secret": secret}).to_string();
        credential_helper::call(helper, "store", login.as_bytes()).await?;
        json!({})
    };

    change(&file, |auths| {
        auths.insert(key.to_owned(), entry);
    })?;
    Ok(helper.is_empty().then_some(file))
}

/// Removes the logins for a registry, under any of its addresses. Returns false if there were none.
pub(crate) async fn erase(registry: &str) -> Result<bool, CliError> {
    let config = DockerConfig::read()?;
    let key = key_of(registry);
    let helper = config.helper(key);

    let mut was_known = false;
    if !helper.is_empty() {
        let output = credential_helper::call(helper, "erase", key.as_bytes()).await?;
        was_known = output.is_some();
    }

    if config.find_by_host(key).is_some() {
        change(&file_path()?, |auths| {
            auths.retain(|address, _| host_of(address) != host_of(key))
        })?;
        was_known = true;
    }
    Ok(was_known)
}

fn file_path() -> Result<PathBuf, CliError> {
    let path = path().ok_or_else(|| {
        CliError::Failed(
            "failed to locate the credential store; set HOME or DOCKER_CONFIG to a directory"
                .to_owned(),
        )
    })?;
    // The file may be a symbolic link.
    Ok(path.canonicalize().unwrap_or(path))
}

/// Returns the file's entry for a login.
fn entry(auth: &RegistryAuth) -> Value {
    let mut entry =
        json!({"auth": STANDARD.encode(format!("{}:{}", auth.username, auth.password))});
    if !auth.identitytoken.is_empty() {
        entry["identitytoken"] = json!(auth.identitytoken);
    }
    entry
}

/// Changes the logins in the file and leaves everything else as it is.
fn change(
    path: &Path,
    change: impl FnOnce(&mut serde_json::Map<String, Value>),
) -> Result<(), CliError> {
    let mut file = read_for_change(path)?;

    let settings = file
        .as_object_mut()
        .ok_or_else(|| write_error(path, "it does not contain a JSON object"))?;
    let auths = settings.entry("auths").or_insert(Value::Null);
    if auths.is_null() {
        *auths = json!({});
    }
    let auths = auths
        .as_object_mut()
        .ok_or_else(|| write_error(path, "its field 'auths' is not a JSON object"))?;

    change(auths);
    write(path, &file).map_err(|error| write_error(path, error))
}

/// Reads the whole file as JSON. A missing file counts as an empty object.
fn read_for_change(path: &Path) -> Result<Value, CliError> {
    let bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(json!({})),
        Err(error) => return Err(write_error(path, error)),
    };

    let text =
        shoal_protocol::text::encoding::decode(&bytes).map_err(|error| write_error(path, error))?;
    let file = super::parse_file(&text)
        .map_err(|error| write_error(path, super::error_position(&error)))?;
    Ok(super::without_nulls(file))
}

fn write_error(path: &Path, error: impl std::fmt::Display) -> CliError {
    CliError::Failed(format!("failed to write {}: {error}", path.display()))
}

/// Replaces the file atomically. Only its owner may read it.
fn write(path: &Path, file: &Value) -> io::Result<()> {
    let mut text = Vec::new();
    let formatter = PrettyFormatter::with_indent(b"\t");
    file.serialize(&mut Serializer::with_formatter(&mut text, formatter))?;

    if let Some(directory) = path.parent() {
        fs::create_dir_all(directory)?;
    }

    let temporary = path.with_extension(format!("json{}", std::process::id()));
    let result = write_and_rename(&temporary, path, &text);
    if result.is_err() {
        let _ = fs::remove_file(&temporary);
    }
    result
}

fn write_and_rename(temporary: &Path, path: &Path, text: &[u8]) -> io::Result<()> {
    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(temporary)?;
    file.write_all(text)?;
    file.sync_all()?;
    fs::rename(temporary, path)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn other_settings_of_the_file_are_preserved() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("new/config.json");
        let auth: RegistryAuth =
            serde_json::from_value(json!({"username": "u", "password": "p:q"})).unwrap();
        change(&path, |auths| {
            drop(auths.insert("reg:5000".to_owned(), entry(&auth)))
        })
        .unwrap();
        assert_eq!(
            fs::metadata(&path).unwrap().permissions().mode() & 0o777,
            0o600
        );
        let files: DockerConfig = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        let found = files.find("reg:5000").unwrap();
        assert_eq!((&*found.username, &*found.password), ("u", "p:q"));

        fs::write(
            &path,
            r#"{"auths": null, "HttpHeaders": {"a": "b"}, "credsStore": ""}"#,
        )
        .unwrap();
        change(&path, |auths| drop(auths.insert("a".to_owned(), json!({})))).unwrap();
        let text = fs::read_to_string(&path).unwrap();
        let want = json!({"auths": {"a": {}}, "HttpHeaders": {"a": "b"}, "credsStore": ""});
        assert_eq!(serde_json::from_str::<Value>(&text).unwrap(), want);
        assert!(text.contains("\n\t\"auths\""), "{text}");
        assert_eq!(fs::read_dir(path.parent().unwrap()).unwrap().count(), 1);

        for broken in ["{", "[]", r#"{"auths": "hidden"}"#] {
            fs::write(&path, broken).unwrap();
            let error = change(&path, |_| {}).unwrap_err().to_string();
            assert!(
                error.starts_with("failed to write") && !error.contains("hidden"),
                "{error}"
            );
            assert_eq!(fs::read_to_string(&path).unwrap(), broken);
        }
    }
}
