//! Objects that services refer to: secrets, configs and networks.
//!
//! All three are the same kind of record. They differ in the content of [`Object::data`] and in the specs that are
//! accepted.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::json::Unsupported;
use crate::spec::encoding;
use crate::spec::error::{SpecError, invalid, unsupported};
use crate::time::WallTime;

pub mod network;

/// Exclusive upper bound on the size of a secret's or config's data in bytes. Source: SwarmKit,
/// `validation.MaxSecretSize`.
pub const DATA_BYTES_LIMIT: usize = 500 * 1024;

/// Bytes that encryption adds to a secret: a nonce and a tag.
pub const SEAL_BYTES: usize = 24 + 16;

/// Upper bound on the JSON of an object's spec in bytes, without the data.
pub const SPEC_BYTES_MAX: usize = 8 * 1024;

/// Upper bound on the length of a secret's or config's name. Source: SwarmKit, `validateConfigOrSecretAnnotations`.
pub const NAME_CHARS_MAX: usize = 64;

// The largest object can be expanded as a template.
const _: () = assert!(DATA_BYTES_LIMIT <= shoal_template::PAYLOAD_BYTES_MAX);

/// The kinds of objects. Variants are appended and never reordered, because their position is part of the wire format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Kind {
    /// A file for tasks, readable only by them and by managers.
    Secret,
    /// A file for tasks that is not secret.
    Config,
    /// A network that tasks are attached to.
    Network,
}

impl Kind {
    /// All kinds of objects.
    pub const ALL: [Self; 3] = [Self::Secret, Self::Config, Self::Network];

    /// Returns the name for messages and API paths.
    pub fn name(self) -> &'static str {
        match self {
            Self::Secret => "secret",
            Self::Config => "config",
            Self::Network => "network",
        }
    }

    /// Returns the number for hashes and keys on disk.
    pub(crate) fn number(self) -> u8 {
        match self {
            Self::Secret => 0,
            Self::Config => 1,
            Self::Network => 2,
        }
    }
}

/// A secret, config or network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Object {
    /// The metadata of the object.
    pub head: ObjectHead,
    /// A secret's data, encrypted with the managers' key; a config's data in plaintext; a network's encoded
    /// [`network::NetworkState`].
    #[serde(with = "serde_bytes")]
    pub data: Vec<u8>,
}

/// Data that only managers can decrypt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sealed {
    /// Generation of the managers' key that encrypted the data.
    pub key_generation: u64,
    /// The encrypted data.
    #[serde(with = "serde_bytes")]
    pub data: Vec<u8>,
}

/// The metadata of an object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectHead {
    /// Index of the last write to the object, which an update must pass in `?version=`.
    pub index: u64,
    /// Time of creation.
    pub created: WallTime,
    /// Time of the last write.
    pub updated: WallTime,
    /// Generation of the managers' key that encrypted a secret's data; 0 for other kinds.
    pub key_generation: u64,
    /// Name of the object, unique within its kind.
    pub name: String,
    /// JSON of the spec that the user wrote, without the data.
    pub spec: String,
}

/// The spec of a secret or config, without its data. Source: Docker Engine API v1.50, `SecretSpec`, `ConfigSpec`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct FileSpec {
    /// Name, unique among secrets or among configs.
    pub name: String,
    /// Labels that users set.
    pub labels: BTreeMap<String, String>,
    /// An external store for the secret; not supported.
    #[serde(skip_serializing)]
    pub driver: Unsupported,
    /// Driver that expands the data as a template; `None` if the data is not a template.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub templating: Option<Templating>,
}

/// The driver that expands templates in the data of a secret or config.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Templating {
    /// [`TEMPLATE_DRIVER`]; empty if the data is not a template.
    pub name: String,
    /// Options of the driver; not supported.
    #[serde(skip_serializing)]
    pub options: Unsupported,
}

/// Name of the only template driver. Source: SwarmKit, `template.TemplatedSecretGetter`.
pub const TEMPLATE_DRIVER: &str = "golang";

impl FileSpec {
    /// Parses a spec from a user. Refuses malformed, invalid and unsupported ones; the error texts follow SwarmKit's.
    pub fn parse(kind: Kind, json: &str) -> Result<Self, SpecError> {
        let spec = Self::read(json)?;

        if spec.driver.is_set {
            return unsupported(&format!("drivers of {}s are", kind.name()));
        }
        if let Some(Templating { name, options }) = &spec.templating {
            if !["", TEMPLATE_DRIVER].contains(&name.as_str()) {
                return unsupported(&format!("the template driver '{name}' is"));
            }
            if options.is_set {
                return unsupported("options of the template driver are");
            }
        }

        if spec.name.is_empty() {
            return invalid("name must be provided");
        }
        if !is_valid_name(&spec.name) {
            return invalid(
                "invalid name, only 64 [a-zA-Z0-9-_.] characters allowed, and the start and end character must be \
                 [a-zA-Z0-9]",
            );
        }
        Ok(spec)
    }

    /// Parses a stored spec without checking it again.
    pub fn read(json: &str) -> Result<Self, SpecError> {
        encoding::read(json, SPEC_BYTES_MAX)
    }

    /// Returns the spec as the JSON that is stored.
    pub fn to_json(&self) -> String {
        encoding::to_json(self)
    }

    /// Returns true if the data is a template, which each task's node expands.
    pub fn is_template(&self) -> bool {
        self.templating
            .as_ref()
            .is_some_and(|driver| driver.name == TEMPLATE_DRIVER)
    }
}

fn is_valid_name(name: &str) -> bool {
    name.len() <= NAME_CHARS_MAX
        && name.starts_with(|char: char| char.is_ascii_alphanumeric())
        && name.ends_with(|char: char| char.is_ascii_alphanumeric())
        && name
            .chars()
            .all(|char| char.is_ascii_alphanumeric() || "-_.".contains(char))
}

/// Checks the size of a secret's or config's data in bytes.
pub fn check_data(kind: Kind, bytes: usize) -> Result<(), SpecError> {
    if bytes == 0 || bytes >= DATA_BYTES_LIMIT {
        let kind = kind.name();
        return invalid(format!(
            "{kind} data must be larger than 0 and less than {DATA_BYTES_LIMIT} bytes"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;

    #[test]
    fn golden_bytes() {
        let head = ObjectHead {
            index: 1,
            created: WallTime(2),
            updated: WallTime(3),
            key_generation: 4,
            name: "ab".to_owned(),
            spec: "{}".to_owned(),
        };
        let object = Object {
            head,
            data: vec![7, 8],
        };
        let want = [
            codec::VERSION,
            1,
            2,
            3,
            4,
            2,
            b'a',
            b'b',
            2,
            b'{',
            b'}',
            2,
            7,
            8,
        ];
        assert_eq!(codec::encode(&object).unwrap(), want);
        assert_eq!(codec::decode::<Object>(&want).unwrap(), object);
        for (number, kind) in Kind::ALL.into_iter().enumerate() {
            assert_eq!(
                codec::encode(&kind).unwrap(),
                [codec::VERSION, number as u8]
            );
            assert_eq!(usize::from(kind.number()), number);
        }
    }

    #[test]
    fn specs_are_read_as_swarm_reads_them() {
        let long = format!(r#"{{"Name":"{}"}}"#, "a".repeat(65));
        let large = format!(
            r#"{{"Name":"a","Labels":{{"a":"{}"}}}}"#,
            "b".repeat(SPEC_BYTES_MAX)
        );
        for (json, want) in [
            (r#"{"Name":"sec1","Labels":{"a":"b"}}"#, None),
            (
                r#"{"Name":"a.b-c_d","Labels":null,"Templating":null,"Driver":null}"#,
                None,
            ),
            ("{}", Some("name must be provided")),
            (r#"{"Name":"-a"}"#, Some("invalid name, only 64")),
            (r#"{"Name":"a."}"#, Some("invalid name, only 64")),
            (r#"{"Name":"a b"}"#, Some("invalid name, only 64")),
            (&long, Some("invalid name, only 64")),
            (&large, Some("is larger than the limit of 8192")),
            (r#"{"name":"a","LABELS":{"a":null}}"#, None),
            (r#"{"Name":1}"#, Some("spec is malformed: Name")),
            (
                r#"{"Name":"a","Labels":{"a":1}}"#,
                Some("spec is malformed: Labels"),
            ),
            (
                r#"{"Name":"a","Templating":{"Name":"golang","Options":{}}}"#,
                None,
            ),
            (
                r#"{"Name":"a","Templating":{"Name":"x"}}"#,
                Some("the template driver 'x' is not supported yet"),
            ),
            (
                r#"{"Name":"a","Templating":{"Name":"golang","Options":{"a":"b"}}}"#,
                Some("options of the template driver are not supported yet"),
            ),
            (
                r#"{"Name":"a","Templating":"golang"}"#,
                Some("spec is malformed: Templating"),
            ),
            (
                r#"{"Name":"a","Driver":{"Name":"x"}}"#,
                Some("drivers of secrets are not supported yet"),
            ),
            (r#"{"Name":"a","Novelty":{}}"#, None),
            ("[]", Some("not a JSON object")),
            ("{", Some("spec is not JSON")),
        ] {
            let got = FileSpec::parse(Kind::Secret, json)
                .err()
                .map(|error| error.to_string());
            match want {
                None => assert_eq!(got, None, "{json}"),
                Some(want) => assert!(
                    got.as_ref().is_some_and(|got| got.contains(want)),
                    "{json}: {got:?}"
                ),
            }
        }
    }

    #[test]
    fn data_is_limited() {
        for (bytes, fits) in [
            (0, false),
            (1, true),
            (DATA_BYTES_LIMIT - 1, true),
            (DATA_BYTES_LIMIT, false),
        ] {
            assert_eq!(check_data(Kind::Config, bytes).is_ok(), fits, "{bytes}");
        }
        let want = "secret data must be larger than 0 and less than 512000 bytes";
        assert_eq!(check_data(Kind::Secret, 0).unwrap_err().to_string(), want);
    }
}
