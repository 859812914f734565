//! Secrets and configs that a container gets as files.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::error::{invalid, unsupported};
use super::mount::clean_path;
use super::{ContainerSpec, SpecError};
use crate::json::Unsupported;
use crate::object::Kind;

/// Upper bound on the secrets, and on the configs, of one container.
pub const FILES_MAX: usize = 128;

/// Upper bound on the length of a file's path in bytes. Source: Linux, `PATH_MAX`.
const PATH_BYTES_MAX: usize = 4095;

/// Default permission bits of a secret's or config's file. Source: docker/cli, `opts.SecretOpt`.
pub const MODE_DEFAULT: u32 = 0o444;

/// A container's reference to a secret. Source: Docker Engine API v1.50, `SecretReference`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct SecretReference {
    /// File in the container; required.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub file: Option<FileTarget>,
    /// Identifier of the secret.
    #[serde(rename = "SecretID")]
    pub secret_id: String,
    /// Name of the secret, for users.
    pub secret_name: String,
}

/// A container's reference to a config. Source: Docker Engine API v1.50, `ConfigReference`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct ConfigReference {
    /// File in the container; required.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub file: Option<FileTarget>,
    /// Identifier of the config.
    #[serde(rename = "ConfigID")]
    pub config_id: String,
    /// Name of the config, for users.
    pub config_name: String,
    /// Set if the config is used by the engine and not mounted as a file; not supported.
    #[serde(skip_serializing)]
    pub runtime: Unsupported,
}

/// The path, owner and permissions of a file in a container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct FileTarget {
    /// Path of the file. A relative path is below `/run/secrets` for a secret and below `/` for a config.
    pub name: String,
    /// User ID of the owner; empty means 0.
    #[serde(rename = "UID")]
    pub uid: String,
    /// Group ID of the file; empty means 0.
    #[serde(rename = "GID")]
    pub gid: String,
    /// Permission bits; those beyond 0o777 are ignored. `None` means [`MODE_DEFAULT`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mode: Option<u32>,
}

/// The common part of references to secrets and to configs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileReference<'a> {
    /// Kind of the object: secret or config.
    pub kind: Kind,
    /// Identifier of the object.
    pub id: &'a str,
    /// Name of the object.
    pub name: &'a str,
    /// File in the container; `None` if the reference lacks it.
    pub file: Option<&'a FileTarget>,
}

impl ContainerSpec {
    /// Returns the secrets and configs of the container.
    pub fn files(&self) -> impl Iterator<Item = FileReference<'_>> {
        let secrets = self.secrets.iter().map(|secret| FileReference {
            kind: Kind::Secret,
            id: &secret.secret_id,
            name: &secret.secret_name,
            file: secret.file.as_ref(),
        });
        let configs = self.configs.iter().map(|config| FileReference {
            kind: Kind::Config,
            id: &config.config_id,
            name: &config.config_name,
            file: config.file.as_ref(),
        });
        secrets.chain(configs)
    }
}

impl FileReference<'_> {
    /// Returns the absolute path of the file in the container; `None` if the reference names no file. Source: moby,
    /// `container/container_unix.go`.
    pub fn path(&self) -> Option<String> {
        let name = &self.file?.name;
        Some(match self.kind {
            Kind::Secret if !name.starts_with('/') => clean_path(&format!("/run/secrets/{name}")),
            Kind::Secret | Kind::Config | Kind::Network => clean_path(name),
        })
    }
}

impl FileTarget {
    /// Returns the user ID, group ID and permission bits of the file.
    pub fn owner_and_mode(&self) -> Result<(u32, u32, u32), SpecError> {
        let uid = self.parse_id("UID", &self.uid)?;
        let gid = self.parse_id("GID", &self.gid)?;
        let mode = self.mode.unwrap_or(MODE_DEFAULT) & 0o777;
        Ok((uid, gid, mode))
    }

    /// Parses a user or group ID, where empty means 0. `field` is its name in the error.
    fn parse_id(&self, field: &str, text: &str) -> Result<u32, SpecError> {
        if text.is_empty() {
            return Ok(0);
        }
        text.parse().map_err(|_| {
            SpecError::Invalid(format!(
                "invalid {field} '{text}' of the file {}: expected a number",
                self.name
            ))
        })
    }
}

/// Checks the secrets and configs of a container. Error texts follow SwarmKit's `validateSecretRefsSpec` where it has
/// them.
pub(super) fn validate(container: &ContainerSpec) -> Result<(), SpecError> {
    let mut paths: BTreeSet<String> = container
        .mounts
        .iter()
        .map(|mount| clean_path(&mount.target))
        .collect();
    let mut targets: BTreeMap<(Kind, &str), &str> = BTreeMap::new();

    for reference in container.files() {
        let (file, path) = validate_reference(reference)?;
        let FileReference { kind, name, .. } = reference;
        if let Some(other) = targets.insert((kind, &file.name), name) {
            let kind_name = kind.name();
            return invalid(format!(
                "{kind_name} references '{other}' and '{name}' have a conflicting target: '{}'",
                file.name
            ));
        }
        if !paths.insert(path) {
            return invalid(format!(
                "ContainerSpec: duplicate mount point: {}",
                file.name
            ));
        }
        file.owner_and_mode()?;
    }

    super::secret_variables::validate(container)?;
    if container.configs.iter().any(|config| config.runtime.is_set) {
        return unsupported("configs that are not mounted as files are");
    }
    for (what, count) in [
        ("secrets", container.secrets.len()),
        ("configs", container.configs.len()),
    ] {
        if count > FILES_MAX {
            return invalid(format!(
                "ContainerSpec: {count} {what} exceed the limit of {FILES_MAX}"
            ));
        }
    }
    Ok(())
}

/// Checks one reference on its own. Returns its file and the absolute path of that file.
fn validate_reference(reference: FileReference<'_>) -> Result<(&FileTarget, String), SpecError> {
    let kind_name = reference.kind.name();
    if reference.id.is_empty() || reference.name.is_empty() {
        return invalid(format!("malformed {kind_name} reference"));
    }
    let (Some(file), Some(path)) = (reference.file, reference.path()) else {
        return invalid(format!(
            "malformed {kind_name} reference, no target provided"
        ));
    };

    let is_path =
        !file.name.is_empty() && file.name.len() <= PATH_BYTES_MAX && !file.name.contains('\0');
    if !is_path || path == "/" || file.name.ends_with('/') {
        return invalid(format!(
            "malformed file {kind_name} reference, invalid target file name provided"
        ));
    }
    Ok((file, path))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::ServiceSpec;

    fn parse(container: &str) -> Result<ServiceSpec, String> {
        let json = format!(
            r#"{{"Name":"web","TaskTemplate":{{"ContainerSpec":{{"Image":"x",{container}}}}}}}"#
        );
        ServiceSpec::parse(&json).map_err(|error| error.to_string())
    }

    #[test]
    fn references_of_dockers_client_are_read() {
        let spec = parse(
            r#""Secrets":[{"File":{"Name":"sec1","UID":"0","GID":"0","Mode":292},"SecretID":"a","SecretName":"sec1"},
            {"File":{"Name":"/etc/key","UID":"33","GID":"","Mode":256},"SecretID":"b","SecretName":"sec2"}],
            "Configs":[{"File":{"Name":"/con1","UID":"0","GID":"0","Mode":292},"ConfigID":"c","ConfigName":"con1"},
            {"File":{"Name":"etc/../x"},"ConfigID":"c","ConfigName":"con1"}]"#,
        )
        .unwrap();
        let files: Vec<_> = spec.task_template.container_spec.files().collect();
        let paths: Vec<_> = files.iter().map(|file| file.path().unwrap()).collect();
        assert_eq!(paths, ["/run/secrets/sec1", "/etc/key", "/con1", "/x"]);
        let modes: Vec<_> = files
            .iter()
            .map(|file| file.file.unwrap().owner_and_mode().unwrap())
            .collect();
        assert_eq!(
            modes,
            [(0, 0, 0o444), (33, 0, 0o400), (0, 0, 0o444), (0, 0, 0o444)]
        );
    }

    #[test]
    fn references_that_cannot_work_are_refused() {
        let file = |name: &str| format!(r#""File":{{"Name":"{name}"}},"SecretID":"a""#);
        let secrets = |list: &str| format!(r#""Secrets":[{list}]"#);
        let secret =
            |name: &str, target: &str| format!(r#"{{{},"SecretName":"{name}"}}"#, file(target));
        for (container, want) in [
            (secrets(r#"{"SecretName":"s"}"#), "malformed secret reference"),
            (secrets(r#"{"SecretID":"a"}"#), "malformed secret reference"),
            (secrets(r#"{"SecretID":"a","SecretName":"s"}"#), "malformed secret reference, no target provided"),
            (secrets(&secret("s", "")), "malformed file secret reference, invalid target file name provided"),
            (secrets(&secret("s", "/../")), "malformed file secret reference, invalid target file name provided"),
            (
                secrets(&[secret("s", "a"), secret("t", "a")].join(",")),
                "secret references 's' and 't' have a conflicting target: 'a'",
            ),
            (
                secrets(&[secret("s", "a"), secret("t", "/run/secrets/a")].join(",")),
                "ContainerSpec: duplicate mount point: /run/secrets/a",
            ),
            (
                r#""Secrets":[{"File":{"Name":"s","UID":"web"},"SecretID":"a","SecretName":"s"}]"#.to_owned(),
                "invalid UID 'web' of the file s: expected a number",
            ),
            (
                r#""Configs":[{"Runtime":{"x":1},"File":{"Name":"c"},"ConfigID":"a","ConfigName":"c"}]"#.to_owned(),
                "configs that are not mounted as files are not supported yet",
            ),
            (
                format!(r#""Mounts":[{{"Type":"tmpfs","Target":"/run/secrets/s"}}],{}"#, secrets(&secret("s", "s"))),
                "ContainerSpec: duplicate mount point: s",
            ),
        ] {
            assert_eq!(parse(&container).unwrap_err(), want, "{container}");
        }
        let many: Vec<String> = (0..=FILES_MAX)
            .map(|number| secret("s", &number.to_string()))
            .collect();
        assert!(
            parse(&secrets(&many.join(",")))
                .unwrap_err()
                .contains("exceed the limit of 128")
        );
    }
}
