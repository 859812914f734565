//! Stores logins where Docker's client has them: with a credential helper, or in its configuration file. So both
//! clients know the same logins.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Serialize;
use serde_json::ser::{PrettyFormatter, Serializer};
use serde_json::{Value, json};
use shoal_protocol::registry_auth::{RegistryAuth, host_of};

use super::{DockerConfig, TOKEN_USER, credential_helper, key_of, path};
use crate::error::CliError;

/// Stores a login for the registry that it names. Returns the file that has it unencrypted; `None` if a helper keeps
/// it.
pub(crate) async fn store(auth: &RegistryAuth) -> Result<Option<PathBuf>, CliError> {
    let files = DockerConfig::read()?;
    let file = file_path()?;
    let key = key_of(auth.registry());
    let helper = files.helper(key);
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
    Ok(Some(file).filter(|_| helper.is_empty()))
}

/// Removes the logins for a registry, by whatever address they name it. Returns false if there was none.
pub(crate) async fn erase(registry: &str) -> Result<bool, CliError> {
    let files = DockerConfig::read()?;
    let key = key_of(registry);
    let helper = files.helper(key);
    let mut was_known = !helper.is_empty()
        && credential_helper::call(helper, "erase", key.as_bytes())
            .await?
            .is_some();
    if files.auths.keys().any(|kept| host_of(kept) == host_of(key)) {
        change(&file_path()?, |auths| {
            auths.retain(|kept, _| host_of(kept) != host_of(key))
        })?;
        was_known = true;
    }
    Ok(was_known)
}

fn file_path() -> Result<PathBuf, CliError> {
    let path = path().ok_or_else(|| {
        CliError::Failed(
            "there is no place for the login: set HOME, or DOCKER_CONFIG to a directory".to_owned(),
        )
    })?;
    // The file may be a link to one that is kept elsewhere.
    Ok(path.canonicalize().unwrap_or(path))
}

/// Returns a login as the file has it.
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
    let failed = |error: &dyn std::fmt::Display| {
        CliError::Failed(format!("failed to write {}: {error}", path.display()))
    };
    let mut file: Value = match fs::read(path) {
        Ok(bytes) => {
            let text = shoal_protocol::text::decode(&bytes).map_err(|error| failed(&error))?;
            super::without_nulls(
                super::parse_file(&text).map_err(|error| failed(&super::error_position(&error)))?,
            )
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => json!({}),
        Err(error) => return Err(failed(&error)),
    };
    let settings = file
        .as_object_mut()
        .ok_or_else(|| failed(&"it has no JSON object"))?;
    let auths = settings.entry("auths").or_insert(Value::Null);
    if auths.is_null() {
        *auths = json!({});
    }
    change(
        auths
            .as_object_mut()
            .ok_or_else(|| failed(&"its 'auths' is no JSON object"))?,
    );
    write(path, &file).map_err(|error| failed(&error))
}

/// Replaces the file as a whole. Only its owner may read it.
fn write(path: &Path, file: &Value) -> io::Result<()> {
    let mut text = Vec::new();
    file.serialize(&mut Serializer::with_formatter(
        &mut text,
        PrettyFormatter::with_indent(b"\t"),
    ))?;
    if let Some(directory) = path.parent() {
        fs::create_dir_all(directory)?;
    }
    let partial = path.with_extension(format!("json{}", std::process::id()));
    let store = |mut open: File| {
        open.write_all(&text)?;
        open.sync_all()?;
        fs::rename(&partial, path)
    };
    let stored = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&partial)
        .and_then(store);
    if stored.is_err() {
        let _ = fs::remove_file(&partial);
    }
    stored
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
