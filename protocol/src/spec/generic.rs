//! Generic resources: user-defined resources of nodes other than CPU and memory, such as GPUs.
//!
//! For each kind a node offers either a number (`gpu=2`) or names (`gpu=UUID1`, `gpu=UUID2`). Tasks request numbers,
//! and get that many names if the node has names. Source: Docker Engine API v1.50, `GenericResources`; SwarmKit,
//! `api/genericresource`.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::SpecError;
use super::error::invalid;

/// Upper bound on the kinds of generic resources of one node or service.
pub const KINDS_MAX: usize = 64;

/// Upper bound on the named generic resources of one node.
pub const NAMES_MAX: usize = 1024;

/// Upper bound on the length of a kind or name in bytes.
pub const WORD_BYTES_MAX: usize = 128;

/// A generic resource in the form of Docker's API: exactly one of the fields is set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct GenericResource {
    /// A single resource with a name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub named_resource_spec: Option<NamedResource>,
    /// A number of resources of one kind.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub discrete_resource_spec: Option<DiscreteResource>,
}

/// A single resource with a name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct NamedResource {
    /// Kind of the resource, such as `gpu`.
    pub kind: String,
    /// Name of the resource.
    pub value: String,
}

/// A number of resources of one kind.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct DiscreteResource {
    /// Kind of the resources, such as `gpu`.
    pub kind: String,
    /// Number of resources; 0 requests none.
    pub value: i64,
}

/// The amount of one kind of resource. Part of stored records: the variant's position is part of the wire format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Amount {
    /// A number of interchangeable resources.
    Count(u64),
    /// The names of single resources.
    Names(BTreeSet<String>),
}

impl Amount {
    /// Returns the number of resources.
    pub fn count(&self) -> u64 {
        match self {
            Self::Count(count) => *count,
            Self::Names(names) => names.len() as u64,
        }
    }

    /// Parses the values that were given for one kind: either a single number, or names.
    fn parse(kind: &str, values: &[&str]) -> Result<Self, SpecError> {
        let numbers: Vec<i64> = values
            .iter()
            .filter_map(|value| value.parse().ok())
            .collect();

        match (numbers.as_slice(), values.len()) {
            ([number], 1) => match u64::try_from(*number) {
                Ok(number) => Ok(Self::Count(number)),
                Err(_) => parse_error(&format!("cannot ask for negative resource {kind}")),
            },
            ([], _) => {
                let names = values.iter().map(|name| (*name).to_owned());
                Ok(Self::Names(names.collect()))
            }
            _ => {
                let all = values.join(" ");
                parse_error(&format!(
                    "mixed discrete and named resources in expression '{kind}=[{all}]'"
                ))
            }
        }
    }

    /// Formats the amount as the value of an environment variable.
    fn to_variable_value(&self) -> String {
        match self {
            Self::Count(count) => count.to_string(),
            Self::Names(names) => {
                let names: Vec<&str> = names.iter().map(String::as_str).collect();
                names.join(",")
            }
        }
    }
}

/// The generic resources that a node offers or that a task was assigned, by kind. Part of stored records.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GenericResources(pub BTreeMap<String, Amount>);

impl GenericResources {
    /// Parses the resources of a node, each as `KIND=NUMBER` or as `KIND=NAME`, once for each name. Source: SwarmKit,
    /// `genericresource.Parse`.
    pub fn parse<'a>(terms: impl IntoIterator<Item = &'a str>) -> Result<Self, SpecError> {
        let mut values: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for term in terms {
            let Some((kind, value)) = split_term(term) else {
                return parse_error(&format!(
                    "incorrect term {term}, missing '=' or malformed expression"
                ));
            };
            values.entry(kind).or_default().push(value);
        }

        let mut resources = BTreeMap::new();
        for (kind, values) in values {
            resources.insert(kind.to_owned(), Amount::parse(kind, &values)?);
        }

        let resources = Self(resources);
        resources.check()?;
        Ok(resources)
    }

    /// Returns true if there are no resources.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the resources in the form of Docker's API, with one entry for each name.
    pub fn list(&self) -> Vec<GenericResource> {
        let mut list = Vec::new();
        for (kind, amount) in &self.0 {
            match amount {
                Amount::Count(count) => {
                    let count = i64::try_from(*count).unwrap_or(i64::MAX);
                    list.push(GenericResource::discrete(kind, count));
                }
                Amount::Names(names) => {
                    list.extend(names.iter().map(|name| GenericResource::named(kind, name)));
                }
            }
        }
        list
    }

    /// Returns the environment variables that tell a container its task's resources. Source: Docker,
    /// `DOCKER_RESOURCE_…`.
    pub fn variables(&self) -> Vec<String> {
        self.0
            .iter()
            .map(|(kind, amount)| {
                let value = amount.to_variable_value();
                format!("DOCKER_RESOURCE_{}={value}", kind.to_uppercase())
            })
            .collect()
    }

    fn check(&self) -> Result<(), SpecError> {
        if self.0.len() > KINDS_MAX {
            return invalid(format!(
                "{} kinds of generic resources exceed the limit of {KINDS_MAX}",
                self.0.len()
            ));
        }

        let count = self.names().count();
        if count > NAMES_MAX {
            return invalid(format!(
                "{count} named generic resources exceed the limit of {NAMES_MAX}"
            ));
        }

        for word in self.0.keys().chain(self.names()) {
            check_word(word)?;
        }
        Ok(())
    }

    /// Returns the names of the named resources of all kinds.
    fn names(&self) -> impl Iterator<Item = &String> {
        let sets = self.0.values().filter_map(|amount| match amount {
            Amount::Count(_) => None,
            Amount::Names(names) => Some(names),
        });
        sets.flatten()
    }
}

/// Splits `KIND=VALUE` and trims both parts; `None` if the term is malformed.
fn split_term(term: &str) -> Option<(&str, &str)> {
    let (kind, value) = term.split_once('=')?;
    let (kind, value) = (kind.trim(), value.trim());
    let is_valid = !kind.is_empty() && !value.is_empty() && !value.contains('=');
    is_valid.then_some((kind, value))
}

fn parse_error<T>(reason: &str) -> Result<T, SpecError> {
    invalid(format!("could not parse GenericResource: {reason}"))
}

impl GenericResource {
    /// Returns a number of resources of one kind.
    pub fn discrete(kind: &str, value: i64) -> Self {
        let discrete_resource_spec = Some(DiscreteResource {
            kind: kind.to_owned(),
            value,
        });
        Self {
            named_resource_spec: None,
            discrete_resource_spec,
        }
    }

    fn named(kind: &str, name: &str) -> Self {
        let named_resource_spec = Some(NamedResource {
            kind: kind.to_owned(),
            value: name.to_owned(),
        });
        Self {
            named_resource_spec,
            discrete_resource_spec: None,
        }
    }
}

/// Returns the requested number of each kind. A request for a named resource counts as more than any node has, because
/// only numbers can be requested, as in Docker's scheduler.
pub fn requested_counts(resources: &[GenericResource]) -> BTreeMap<String, u64> {
    let mut wanted: BTreeMap<String, u64> = BTreeMap::new();
    for resource in resources {
        if let Some(named) = &resource.named_resource_spec {
            wanted.insert(named.kind.clone(), u64::MAX);
        }
        if let Some(discrete) = &resource.discrete_resource_spec {
            let count = wanted.entry(discrete.kind.clone()).or_default();
            *count = count.saturating_add(u64::try_from(discrete.value).unwrap_or(0));
        }
    }

    wanted.retain(|_, count| *count > 0);
    wanted
}

/// Checks the resources that a service requests. Source: SwarmKit, `genericresource.ValidateTask`.
pub(super) fn validate(resources: &[GenericResource]) -> Result<(), SpecError> {
    if resources.len() > KINDS_MAX {
        return invalid(format!(
            "{} generic resources exceed the limit of {KINDS_MAX}",
            resources.len()
        ));
    }

    for resource in resources {
        let GenericResource {
            named_resource_spec,
            discrete_resource_spec,
        } = resource;
        if let Some(NamedResource { kind, value }) = named_resource_spec {
            check_word(kind)?;
            check_word(value)?;
        }

        // An entry without kind and number requests nothing.
        let discrete = discrete_resource_spec
            .as_ref()
            .filter(|discrete| **discrete != DiscreteResource::default());
        if let Some(DiscreteResource { kind, value }) = discrete {
            check_word(kind)?;
            if *value < 0 {
                return invalid(format!("cannot ask for negative resource {kind}"));
            }
        }
    }
    Ok(())
}

/// Checks a kind or name. A kind becomes part of the name of an environment variable, a name part of its value.
fn check_word(word: &str) -> Result<(), SpecError> {
    let has_invalid_char = word
        .chars()
        .any(|char| char.is_whitespace() || char.is_control() || char == ',' || char == '=');
    if word.is_empty() || word.len() > WORD_BYTES_MAX || has_invalid_char {
        return invalid(format!(
            "'{word}' is not a kind or name of a generic resource: expected 1 to {WORD_BYTES_MAX} bytes without \
             spaces, commas and '='"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;

    fn parse(terms: &[&str]) -> Result<GenericResources, String> {
        GenericResources::parse(terms.iter().copied()).map_err(|error| error.to_string())
    }

    #[test]
    fn offered_resources_are_a_number_or_names() {
        let offered = parse(&["gpu=UUID2", "ssd=3", " gpu = UUID1 "]).unwrap();
        let names = BTreeSet::from(["UUID1".to_owned(), "UUID2".to_owned()]);
        let want = BTreeMap::from([
            ("gpu".to_owned(), Amount::Names(names)),
            ("ssd".to_owned(), Amount::Count(3)),
        ]);
        assert_eq!(offered.0, want);
        assert_eq!(
            offered.variables(),
            ["DOCKER_RESOURCE_GPU=UUID1,UUID2", "DOCKER_RESOURCE_SSD=3"]
        );
        assert_eq!(
            serde_json::to_string(&offered.list()).unwrap(),
            r#"[{"NamedResourceSpec":{"Kind":"gpu","Value":"UUID1"}},{"NamedResourceSpec":{"Kind":"gpu","Value":"UUID2"}},{"DiscreteResourceSpec":{"Kind":"ssd","Value":3}}]"#
        );
        for (terms, reason) in [
            (&["gpu"][..], "incorrect term gpu, missing '='"),
            (&["gpu=1=2"], "malformed expression"),
            (&["=1"], "malformed expression"),
            (&["gpu="], "malformed expression"),
            (&["gpu=-1"], "cannot ask for negative resource gpu"),
            (
                &["gpu=1", "gpu=2"],
                "mixed discrete and named resources in expression 'gpu=[1 2]'",
            ),
            (&["gpu=1", "gpu=UUID"], "mixed discrete and named resources"),
            (&["g pu=1"], "is not a kind or name"),
        ] {
            let error = parse(terms).unwrap_err();
            assert!(error.contains(reason), "{terms:?}: {error}");
        }
        let many: Vec<String> = (0..=NAMES_MAX).map(|n| format!("gpu=n{n}")).collect();
        assert!(GenericResources::parse(many.iter().map(String::as_str)).is_err());
    }

    #[test]
    fn services_ask_for_numbers() {
        let read = |json: &str| serde_json::from_str::<Vec<GenericResource>>(json).unwrap();
        let asked = read(
            r#"[{"DiscreteResourceSpec":{"Kind":"gpu","Value":2}},{"DiscreteResourceSpec":{"Kind":"ssd","Value":0}}]"#,
        );
        assert_eq!(validate(&asked), Ok(()));
        assert_eq!(
            requested_counts(&asked),
            BTreeMap::from([("gpu".to_owned(), 2)])
        );
        let by_name = read(r#"[{"NamedResourceSpec":{"Kind":"gpu","Value":"a"}},{}]"#);
        assert_eq!(validate(&by_name), Ok(()));
        assert_eq!(
            requested_counts(&by_name),
            BTreeMap::from([("gpu".to_owned(), u64::MAX)]),
            "no node has that many"
        );
        for (json, reason) in [
            (
                r#"[{"NamedResourceSpec":{"Kind":"gpu","Value":"a b"}}]"#,
                "is not a kind or name",
            ),
            (
                r#"[{"DiscreteResourceSpec":{"Kind":"gpu","Value":-2}}]"#,
                "cannot ask for negative resource gpu",
            ),
            (
                r#"[{"DiscreteResourceSpec":{"Kind":"","Value":2}}]"#,
                "is not a kind or name",
            ),
        ] {
            let error = validate(&read(json)).unwrap_err().to_string();
            assert!(error.contains(reason), "{json}: {error}");
        }
    }

    #[test]
    fn golden_bytes() {
        let resources = parse(&["gpu=u1", "ssd=300"]).unwrap();
        let mut want = vec![codec::VERSION, 2, 3];
        want.extend(b"gpu");
        want.extend([1, 1, 2]);
        want.extend(b"u1");
        want.push(3);
        want.extend(b"ssd");
        want.extend([0, 251, 44, 1]);
        assert_eq!(codec::encode(&resources).unwrap(), want);
        assert_eq!(codec::decode::<GenericResources>(&want), Ok(resources));
    }
}
