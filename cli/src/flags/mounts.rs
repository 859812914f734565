//! Mounts in the notation of `--mount`, such as `type=volume,source=…,target=…`.
//!
//! Source: docker/cli, `opts.MountOpt`.

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;

use serde::de::DeserializeOwned;
use serde_json::Value;
use shoal_protocol::json::{self, Unsupported};
use shoal_protocol::spec::Mount;
use shoal_protocol::spec::mount::MountKind;

use crate::error::CliError;
use shoal_protocol::text::units::Bytes;

/// A parsed `--mount` flag.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct MountFlag(Mount);

impl FromStr for MountFlag {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut mount = Mount {
            kind: MountKind::Volume,
            ..Mount::default()
        };
        for field in fields(text)? {
            apply_field(&mut mount, &Field::parse(&field))?;
        }

        validate(&mount)?;
        Ok(Self(mount))
    }
}

fn validate(mount: &Mount) -> Result<(), String> {
    if mount.kind == MountKind::Unset {
        return Err("type is required".to_owned());
    }
    if mount.target.is_empty() {
        return Err("target is required".to_owned());
    }

    for (owner, has_options) in [
        (MountKind::Bind, mount.bind_options.is_some()),
        (MountKind::Volume, mount.volume_options.is_some()),
        (MountKind::Tmpfs, mount.tmpfs_options.is_some()),
    ] {
        if has_options && mount.kind != owner {
            let owner = owner.name();
            let kind = mount.kind.name();
            return Err(format!(
                "cannot mix '{owner}-*' options with mount type '{kind}'"
            ));
        }
    }

    mount
        .refuse_unsupported()
        .map_err(|error| error.to_string())
}

/// Marks an unsupported option as given.
const GIVEN: Unsupported = Unsupported { is_set: true };

fn apply_field(mount: &mut Mount, field: &Field<'_>) -> Result<(), String> {
    match field.key.as_str() {
        "readonly" | "ro" => mount.read_only = field.flag()?,
        "type" => mount.kind = field.variant()?,
        "source" | "src" => mount.source = source(field.value()?),
        "target" | "dst" | "destination" => field.value()?.clone_into(&mut mount.target),
        "consistency" => mount.consistency = field.value()?.to_lowercase(),
        "image-subpath" => mount.image_options = GIVEN,
        key if key.starts_with("bind-") => apply_bind_field(mount, field)?,
        key if key.starts_with("volume-") => apply_volume_field(mount, field)?,
        key if key.starts_with("tmpfs-") => apply_tmpfs_field(mount, field)?,
        _ => return Err(field.unknown()),
    }
    Ok(())
}

fn apply_bind_field(mount: &mut Mount, field: &Field<'_>) -> Result<(), String> {
    let options = mount.bind_options.get_or_insert_default();
    match (field.key.as_str(), field.value) {
        ("bind-nonrecursive", _) => options.non_recursive = field.flag()?,
        ("bind-create-src", _) => options.create_mountpoint = field.flag()?,
        ("bind-propagation", _) => options.propagation = field.variant()?,
        ("bind-recursive", Some("enabled")) => options.non_recursive = false,
        ("bind-recursive", Some("disabled")) => options.non_recursive = true,
        ("bind-recursive", Some("writable")) => options.read_only_non_recursive = GIVEN,
        ("bind-recursive", Some("readonly")) => options.read_only_force_recursive = GIVEN,
        ("bind-recursive", Some(_)) => {
            let words = "\"enabled\", \"disabled\", \"writable\", or \"readonly\"";
            return Err(format!("{} (must be {words})", field.invalid()));
        }
        _ => return Err(field.unknown()),
    }
    Ok(())
}

fn apply_volume_field(mount: &mut Mount, field: &Field<'_>) -> Result<(), String> {
    let options = mount.volume_options.get_or_insert_default();
    match field.key.as_str() {
        "volume-nocopy" => options.no_copy = field.flag()?,
        "volume-subpath" => field.value()?.clone_into(&mut options.subpath),
        "volume-label" => add_pair(&mut options.labels, field.value()?),
        "volume-driver" => {
            let driver = options.driver_config.get_or_insert_default();
            field.value()?.clone_into(&mut driver.name);
        }
        "volume-opt" => {
            let driver = options.driver_config.get_or_insert_default();
            add_pair(&mut driver.options, field.value()?);
        }
        _ => return Err(field.unknown()),
    }
    Ok(())
}

fn apply_tmpfs_field(mount: &mut Mount, field: &Field<'_>) -> Result<(), String> {
    let options = mount.tmpfs_options.get_or_insert_default();
    match field.key.as_str() {
        "tmpfs-size" => {
            let size: Bytes = field.value()?.parse().map_err(|_| field.invalid())?;
            options.size_bytes = size.0;
        }
        "tmpfs-mode" => {
            options.mode = u32::from_str_radix(field.value()?, 8).map_err(|_| field.invalid())?;
        }
        _ => return Err(field.unknown()),
    }
    Ok(())
}

/// One `KEY[=VALUE]` field of a `--mount` flag.
struct Field<'a> {
    /// The whole field, for error messages.
    text: &'a str,
    /// The key in lower case.
    key: String,
    value: Option<&'a str>,
}

impl<'a> Field<'a> {
    fn parse(text: &'a str) -> Self {
        let (key, value) = match text.split_once('=') {
            Some((key, value)) => (key, Some(value)),
            None => (text, None),
        };
        Self {
            text,
            key: key.to_lowercase(),
            value,
        }
    }

    /// Returns the value. Fails if there is none.
    fn value(&self) -> Result<&'a str, String> {
        self.value.ok_or_else(|| self.missing_value())
    }

    /// Parses the value as a boolean. A key without a value means true.
    fn flag(&self) -> Result<bool, String> {
        match self.value {
            Some(value) => bool_value(value).ok_or_else(|| self.invalid()),
            None => Ok(true),
        }
    }

    /// Parses the value as a variant of one of the API's enums, ignoring case.
    fn variant<T: DeserializeOwned>(&self) -> Result<T, String> {
        json::read_value(Value::from(self.value()?)).map_err(|_| self.invalid())
    }

    fn invalid(&self) -> String {
        let key = &self.key;
        format!(
            "invalid value for {key}: {}",
            self.value.unwrap_or_default()
        )
    }

    fn missing_value(&self) -> String {
        let field = self.text;
        format!("invalid field '{field}' must be a key=value pair")
    }

    fn unknown(&self) -> String {
        let (key, field) = (&self.key, self.text);
        match self.value {
            None => self.missing_value(),
            Some(_) => format!("unexpected key '{key}' in '{field}'"),
        }
    }
}

fn add_pair(pairs: &mut BTreeMap<String, String>, pair: &str) {
    let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
    if !key.is_empty() {
        pairs.insert(key.to_owned(), value.to_owned());
    }
}

/// Parses a boolean value. Source: Go, `strconv.ParseBool`.
fn bool_value(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "TRUE" | "true" | "True" => Some(true),
        "0" | "f" | "F" | "FALSE" | "false" | "False" => Some(false),
        _ => None,
    }
}

/// Returns an absolute path for a source that is relative to the working directory, and any other source unchanged.
fn source(text: &str) -> String {
    let is_relative = text == "." || text.starts_with("./");
    if is_relative && let Ok(path) = std::path::absolute(text) {
        return path.to_string_lossy().into_owned();
    }
    text.to_owned()
}

/// Splits one line of CSV. Source: RFC 4180; Go, `encoding/csv`.
pub(crate) fn fields(text: &str) -> Result<Vec<String>, String> {
    let mut fields = Vec::new();
    let mut rest = text;
    loop {
        let (field, tail) = if let Some(quoted) = rest.strip_prefix('"') {
            quoted_field(quoted)?
        } else {
            let end = rest.find(',').unwrap_or(rest.len());
            if rest[..end].contains('"') {
                return Err("bare \" in non-quoted field".to_owned());
            }
            (rest[..end].to_owned(), &rest[end..])
        };
        fields.push(field);

        match tail.strip_prefix(',') {
            Some(more) => rest = more,
            None => return Ok(fields),
        }
    }
}

/// Parses a quoted field up to its closing quote. Two quotes stand for one.
fn quoted_field(text: &str) -> Result<(String, &str), String> {
    const UNBALANCED: &str = "extraneous or missing \" in quoted-field";

    let mut field = String::new();
    let mut rest = text;
    loop {
        let (part, tail) = rest.split_once('"').ok_or(UNBALANCED)?;
        field.push_str(part);
        match tail.strip_prefix('"') {
            Some(more) => {
                field.push('"');
                rest = more;
            }
            None if tail.is_empty() || tail.starts_with(',') => return Ok((field, tail)),
            None => return Err(UNBALANCED.to_owned()),
        }
    }
}

/// Removes mounts by target, then adds others, which replace any mount with the same target. Source: docker/cli,
/// `updateMounts`.
pub(crate) fn change(
    mounts: &mut Vec<Mount>,
    remove: &[String],
    add: &[MountFlag],
) -> Result<(), CliError> {
    let added: BTreeSet<&String> = add.iter().map(|mount| &mount.0.target).collect();
    if added.len() < add.len() {
        return Err(CliError::Misused("duplicate mount target".to_owned()));
    }

    mounts.retain(|mount| !added.contains(&mount.target));
    mounts.extend(add.iter().map(|mount| mount.0.clone()));
    mounts.retain(|mount| !remove.contains(&mount.target));
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read(text: &str) -> Result<Value, String> {
        text.parse::<MountFlag>().map(|mount| json!(mount.0))
    }

    #[test]
    fn mounts_are_read_as_dockers_client_reads_them() {
        for (text, want) in [
            (
                "type=bind,src=/a,dst=/b,ro,bind-propagation=rslave",
                json!({"Type": "bind", "Source": "/a", "Target": "/b", "ReadOnly": true,
                    "BindOptions": {"Propagation": "rslave"}}),
            ),
            (
                "type=volume,source=vv,destination=/v,volume-label=a=b,volume-nocopy,volume-driver=local",
                json!({"Type": "volume", "Source": "vv", "Target": "/v", "VolumeOptions": {"NoCopy": true,
                    "Labels": {"a": "b"}, "DriverConfig": {"Name": "local"}}}),
            ),
            (
                "type=tmpfs,target=/t,tmpfs-size=1m,tmpfs-mode=1770,readonly=false",
                json!({"Type": "tmpfs", "Target": "/t", "TmpfsOptions": {"SizeBytes": 1_048_576, "Mode": 0o1770}}),
            ),
            (
                "type=bind,src=/a,dst=/b,bind-create-src",
                json!({"Type": "bind", "Source": "/a", "Target": "/b", "BindOptions": {"CreateMountpoint": true}}),
            ),
            (
                "src=vv,dst=/v,volume-subpath=a/b,volume-opt=type=tmpfs,volume-opt=device=tmpfs",
                json!({"Type": "volume", "Source": "vv", "Target": "/v", "VolumeOptions": {"Subpath": "a/b",
                    "DriverConfig": {"Options": {"type": "tmpfs", "device": "tmpfs"}}}}),
            ),
            (
                "dst=/anonymous",
                json!({"Type": "volume", "Target": "/anonymous"}),
            ),
            (
                "TYPE=Bind,\"src=/a,b\",dst=/b,bind-recursive=disabled",
                json!({"Type": "bind", "Source": "/a,b", "Target": "/b", "BindOptions": {"NonRecursive": true}}),
            ),
            (
                "dst=/b,\"volume-label=o=a,\"\"b\"\"\"",
                json!({"Type": "volume", "Target": "/b", "VolumeOptions": {"Labels": {"o": "a,\"b\""}}}),
            ),
        ] {
            assert_eq!(read(text), Ok(want), "{text}");
        }
        let here = std::env::current_dir()
            .unwrap()
            .to_string_lossy()
            .into_owned();
        assert_eq!(
            read("type=bind,src=.,dst=/b").unwrap()["Source"],
            json!(here)
        );
    }

    #[test]
    fn mounts_that_dockers_client_refuses_are_refused() {
        for (text, want) in [
            ("src=q", "target is required"),
            ("type=,dst=/a", "type is required"),
            ("type=wings,dst=/a", "invalid value for type: wings"),
            (
                "type=bind,src=/a,dst=/a,ro,bind-recursive=writable",
                "a bind mount that is read-only in part is not supported yet",
            ),
            ("dst=/a,foo", "invalid field 'foo' must be a key=value pair"),
            ("dst=/a,foo=b", "unexpected key 'foo' in 'foo=b'"),
            ("dst=/a,ro=maybe", "invalid value for ro: maybe"),
            (
                "type=tmpfs,dst=/a,tmpfs-mode=9",
                "invalid value for tmpfs-mode: 9",
            ),
            (
                "type=tmpfs,dst=/a,tmpfs-size=x",
                "invalid value for tmpfs-size: x",
            ),
            (
                "type=tmpfs,dst=/a,bind-propagation=shared",
                "cannot mix 'bind-*' options with mount type 'tmpfs'",
            ),
            (
                "type=bind,src=/a,dst=/a,volume-nocopy=false",
                "cannot mix 'volume-*' options with mount type 'bind'",
            ),
            (
                "dst=/a,tmpfs-size=1m",
                "cannot mix 'tmpfs-*' options with mount type 'volume'",
            ),
            (
                "type=bind,src=/a,dst=/a,bind-recursive=x",
                "invalid value for bind-recursive: x (must be \"enabled\", \"disabled\", \"writable\", or \"readonly\")",
            ),
            ("\"dst=/a", "extraneous or missing \" in quoted-field"),
            ("dst=\"/a\"", "bare \" in non-quoted field"),
        ] {
            assert_eq!(read(text), Err(want.to_owned()), "{text}");
        }
    }

    #[test]
    fn mounts_change_by_target() {
        let flag = |text: &str| text.parse::<MountFlag>().unwrap();
        let list = |texts: &[&str]| texts.iter().map(|text| flag(text).0).collect::<Vec<_>>();
        let mut mounts = list(&["src=aa,dst=/a", "src=bb,dst=/b"]);
        change(
            &mut mounts,
            &["/c".to_owned()],
            &[flag("src=b2,dst=/b"), flag("src=cc,dst=/c")],
        )
        .unwrap();
        assert_eq!(mounts, list(&["src=aa,dst=/a", "src=b2,dst=/b"]));
        let twice = change(&mut mounts, &[], &[flag("src=b2,dst=/b"), flag("dst=/b")]);
        assert!(
            twice
                .unwrap_err()
                .to_string()
                .contains("duplicate mount target")
        );
    }
}
