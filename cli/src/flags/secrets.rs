//! Secrets and configs of a service: `--secret` and `--config`. Source: docker/cli, `opts.SecretOpt`, `opts.ConfigOpt`
//! and `service.ParseSecrets`.

use std::collections::BTreeSet;

use shoal_protocol::Kind;
use shoal_protocol::docker_api::File;
use shoal_protocol::spec::file::MODE_DEFAULT;
use shoal_protocol::spec::{ConfigReference, ContainerSpec, FileTarget, SecretReference};

use super::mounts;
use crate::client::Client;
use crate::error::CliError;
use crate::filter::{Filter, query};

/// The label on a secret or config that a stack created after an edit. Its value is the name of the first version.
pub(crate) const VERSION_OF_LABEL: &str = shoal_protocol::labels::table::VERSION_OF.name;

/// A secret or config that a service gets as a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FileFlag {
    source: String,
    target: FileTarget,
}

/// Parses a `--secret` flag.
pub(crate) fn secret(text: &str) -> Result<FileFlag, String> {
    parse_flag(Kind::Secret, text)
}

/// Parses a `--config` flag.
pub(crate) fn config(text: &str) -> Result<FileFlag, String> {
    parse_flag(Kind::Config, text)
}

fn parse_flag(kind: Kind, text: &str) -> Result<FileFlag, String> {
    let mut flag = FileFlag {
        source: String::new(),
        target: FileTarget {
            name: String::new(),
            uid: "0".to_owned(),
            gid: "0".to_owned(),
            mode: Some(MODE_DEFAULT),
        },
    };

    let fields = mounts::fields(text)?;
    if let [name] = &fields[..]
        && !name.contains('=')
    {
        flag.source.clone_from(name);
    } else {
        for field in &fields {
            apply_field(kind, &mut flag, field)?;
        }
    }

    if flag.source.is_empty() {
        return Err("source is required".to_owned());
    }
    if flag.target.name.is_empty() {
        flag.target.name.clone_from(&flag.source);
    }
    Ok(flag)
}

fn apply_field(kind: Kind, flag: &mut FileFlag, field: &str) -> Result<(), String> {
    let (key, value) = field
        .split_once('=')
        .filter(|(key, _)| !key.is_empty())
        .ok_or_else(|| format!("invalid field '{field}' must be a key=value pair"))?;

    match key.to_lowercase().as_str() {
        "source" | "src" => value.clone_into(&mut flag.source),
        "target" => value.clone_into(&mut flag.target.name),
        "uid" => value.clone_into(&mut flag.target.uid),
        "gid" => value.clone_into(&mut flag.target.gid),
        "mode" => {
            let mode = number(value).ok_or_else(|| format!("invalid mode specified: {value}"))?;
            flag.target.mode = Some(mode);
        }
        _ => return Err(format!("invalid field in {} request: {key}", kind.name())),
    }
    Ok(())
}

/// Parses a number with an optional prefix for its base; a leading zero means octal. Source: Go, `strconv.ParseUint`
/// with base 0.
fn number(text: &str) -> Option<u32> {
    let lower = text.to_lowercase();
    let (digits, base) = match lower.as_bytes() {
        [b'0', b'x', ..] => (&lower[2..], 16),
        [b'0', b'o', ..] => (&lower[2..], 8),
        [b'0', b'b', ..] => (&lower[2..], 2),
        [b'0', _, ..] => (&lower[1..], 8),
        _ => (&lower[..], 10),
    };

    // Unlike `ParseUint`, `from_str_radix` accepts a plus sign.
    if digits.starts_with('+') {
        return None;
    }
    u32::from_str_radix(digits, base).ok()
}

/// An existing secret or config with the flag that names it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ResolvedFile {
    id: String,
    flag: FileFlag,
}

/// Looks up the secrets or configs that flags name. Fails if one does not exist.
pub(crate) async fn resolve(
    client: &Client,
    kind: Kind,
    flags: &[FileFlag],
) -> Result<Vec<ResolvedFile>, CliError> {
    if flags.is_empty() {
        return Ok(Vec::new());
    }

    let name = kind.name();
    let mut targets = BTreeSet::new();
    for flag in flags {
        if !targets.insert(&flag.target.name) {
            return Err(CliError::Misused(format!(
                "duplicate {name} target for {} not allowed",
                flag.source
            )));
        }
    }

    let filters: Vec<Filter> = flags
        .iter()
        .map(|flag| Filter::new("name", &flag.source))
        .collect();
    let known: Vec<File> = client.get(&format!("/{name}s?{}", query(&filters))).await?;

    for FileFlag { source, .. } in flags {
        let versions = known
            .iter()
            .filter(|file| file.spec.labels.get(VERSION_OF_LABEL) == Some(source));
        if let Some(newest) = versions.max_by_key(|file| file.version.index) {
            eprintln!(
                "{name} {source} was edited in its stack; specify {} to use the newest version",
                newest.spec.name
            );
        }
    }

    flags.iter().map(|flag| find(kind, flag, &known)).collect()
}

fn find(kind: Kind, flag: &FileFlag, known: &[File]) -> Result<ResolvedFile, CliError> {
    let file = known.iter().find(|file| file.spec.name == flag.source);
    let file = file
        .ok_or_else(|| CliError::Failed(format!("{} not found: {}", kind.name(), flag.source)))?;
    Ok(ResolvedFile {
        id: file.id.clone(),
        flag: flag.clone(),
    })
}

/// Removes secrets from a container by name, then adds others.
pub(crate) fn change_secrets(
    container: &mut ContainerSpec,
    remove: &[String],
    add: Vec<ResolvedFile>,
) {
    container
        .secrets
        .retain(|secret| !remove.contains(&secret.secret_name));
    container.secrets.extend(
        add.into_iter()
            .map(|ResolvedFile { id, flag }| SecretReference {
                file: Some(flag.target),
                secret_id: id,
                secret_name: flag.source,
            }),
    );
}

/// Removes configs from a container by name, then adds others.
pub(crate) fn change_configs(
    container: &mut ContainerSpec,
    remove: &[String],
    add: Vec<ResolvedFile>,
) {
    container
        .configs
        .retain(|config| !remove.contains(&config.config_name));
    container.configs.extend(
        add.into_iter()
            .map(|ResolvedFile { id, flag }| ConfigReference {
                file: Some(flag.target),
                config_id: id,
                config_name: flag.source,
                ..ConfigReference::default()
            }),
    );
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use shoal_protocol::json::read_value;

    use super::*;

    fn flag(source: &str, target: &str, uid: &str, gid: &str, mode: u32) -> FileFlag {
        let [source, name, uid, gid] = [source, target, uid, gid].map(str::to_owned);
        FileFlag {
            source,
            target: FileTarget {
                name,
                uid,
                gid,
                mode: Some(mode),
            },
        }
    }

    #[test]
    fn flags_are_read_as_docker_reads_them() {
        for (text, want) in [
            ("sec1", Ok(flag("sec1", "sec1", "0", "0", 0o444))),
            (
                "source=sec1,target=/run/s,uid=1,gid=2,mode=0400",
                Ok(flag("sec1", "/run/s", "1", "2", 0o400)),
            ),
            (
                "src=sec1,MODE=256",
                Ok(flag("sec1", "sec1", "0", "0", 0o400)),
            ),
            (
                "source=sec1,mode=0o640",
                Ok(flag("sec1", "sec1", "0", "0", 0o640)),
            ),
            ("source=\"a,b\"", Err("bare \" in non-quoted field")),
            ("target=x", Err("source is required")),
            ("source=sec1,mode=rw", Err("invalid mode specified: rw")),
            (
                "source=sec1,colour=red",
                Err("invalid field in secret request: colour"),
            ),
            (
                "sec1,target=x",
                Err("invalid field 'sec1' must be a key=value pair"),
            ),
        ] {
            assert_eq!(secret(text), want.map_err(str::to_owned), "{text}");
        }
        assert_eq!(
            config("source=c,x=y"),
            Err("invalid field in config request: x".to_owned())
        );
    }

    #[test]
    fn references_are_what_dockers_client_sends() {
        let known = json!([{"ID": "b2", "Spec": {"Name": "sec12"}}, {"ID": "a1", "Spec": {"Name": "sec1"}}]);
        let known: Vec<File> = read_value(known).unwrap();
        let found = find(Kind::Secret, &secret("sec1").unwrap(), &known).unwrap();
        let mut container = ContainerSpec::default();
        change_secrets(&mut container, &[], vec![found]);
        let file = json!({"Name": "sec1", "UID": "0", "GID": "0", "Mode": 292});
        assert_eq!(
            json!(container.secrets),
            json!([{"File": file, "SecretID": "a1", "SecretName": "sec1"}])
        );
        let missing = find(Kind::Config, &config("con1").unwrap(), &known).unwrap_err();
        assert_eq!(missing.to_string(), "config not found: con1");
    }

    #[test]
    fn references_change_by_name() {
        let configs = |names: &[&str]| -> ContainerSpec {
            let configs: Vec<_> = names
                .iter()
                .map(|name| json!({"ConfigID": *name, "ConfigName": *name}))
                .collect();
            read_value(json!({"Configs": configs})).unwrap()
        };
        let mut container = configs(&["one", "two"]);
        change_configs(&mut container, &["two".to_owned()], Vec::new());
        assert_eq!(container, configs(&["one"]));
    }
}
