//! shoal's own labels, which carry the settings that Docker's API has no field for.
//!
//! [`table`] has a row for each. This module parses values by these rows, and refuses labels that are misspelt or in
//! the wrong place. The module of each feature decides what a setting means together with the rest of a spec.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

use crate::object::network::NetworkRequest;
use crate::spec::{LABEL_STACK, ServiceSpec, SpecError};
use crate::text::units::{Bytes, Nanos};

pub mod table;
#[cfg(test)]
mod tests;

/// Prefix of the name of each label. Labels with another prefix belong to the user.
const PREFIX: &str = "shoal.";
/// The part of a row's name that stands for a port.
const PORT: &str = "PORT";
/// Upper bound on the edit distance between a misspelt name and the suggested one.
const TYPOS_MAX: usize = 2;
/// Upper bound on the edit distance at which a name without [`PREFIX`] is refused. Two edits would reach names that
/// users have, such as `shop.node`.
const FOREIGN_TYPOS_MAX: usize = 1;

type Labels = BTreeMap<String, String>;

/// A row of the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Label {
    /// The name, in which `PORT` stands for a port.
    pub name: &'static str,
    /// The object on which it has an effect.
    pub place: Place,
    /// The values that it accepts.
    pub value: ValueType,
    /// The flag of `shoal service update` that sets it to the flag's value.
    pub flag: Option<&'static str>,
    /// Its effect, in Markdown for the reference page.
    pub meaning: &'static str,
}

/// The kinds of objects that have labels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Place {
    /// The labels of a service itself.
    Service,
    /// The labels of a container, or of the containers of a service.
    Container,
    /// The labels of a node.
    Node,
    /// The labels of a network, or its driver's options.
    Network,
    /// The labels of a volume.
    Volume,
    /// The labels of a secret or config.
    File,
}

/// The values that a label accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ValueType {
    /// Any duration in Go's notation.
    Duration,
    /// A duration between these inclusive bounds, both in the notation of users.
    DurationBetween(&'static str, &'static str),
    /// Bytes per second with this minimum, in the notation of users.
    RateFrom(&'static str),
    /// One of these words.
    Choice(&'static [&'static str]),
    /// A string with this description, which the module of the feature parses.
    Text(&'static str),
    /// shoal sets the label itself.
    Internal,
}

/// Returns the row of a label; `None` if it is not one of shoal's.
pub fn find(name: &str) -> Option<&'static Label> {
    let pattern = without_port(name).0;
    table::ALL.iter().find(|label| label.name == pattern)
}

/// Returns the label that an unknown name was probably meant to be.
pub fn suggest(name: &str) -> Option<String> {
    closest(name, TYPOS_MAX)
}

fn closest(name: &str, typos_max: usize) -> Option<String> {
    let (pattern, port) = without_port(&name.to_ascii_lowercase());

    let (_, closest) = table::ALL
        .iter()
        .filter(|label| label.value != ValueType::Internal)
        // The difference in length is a lower bound on the distance, and avoids comparing a long name.
        .filter(|label| label.name.len().abs_diff(pattern.len()) <= typos_max)
        .map(|label| (strsim::osa_distance(&pattern, label.name), label.name))
        .filter(|(typos, _)| *typos <= typos_max)
        .min()?;
    Some(closest.replace(PORT, port.as_deref().unwrap_or(PORT)))
}

/// Returns the name with its port replaced by `PORT`, and that port.
fn without_port(name: &str) -> (String, Option<String>) {
    let mut parts: Vec<&str> = name.splitn(4, '.').collect();
    let port = parts
        .get_mut(2)
        .filter(|part| part.starts_with(|char: char| char.is_ascii_digit()))
        .map(|part| std::mem::replace(part, PORT).to_owned());
    (parts.join("."), port)
}

/// Refuses a label of a service or its containers that is unknown or in the wrong place, unless the service had it
/// `before`: a stored service has to stay usable.
pub fn check_service(spec: &ServiceSpec, before: Option<&ServiceSpec>) -> Result<(), SpecError> {
    let before_of_service = before.map(|before| &before.labels);
    check(&spec.labels, before_of_service, Place::Service)?;

    // A Compose file's `labels` are set in both places, and count as the service's.
    let mut of_containers = spec.task_template.container_spec.labels.clone();
    of_containers.retain(|name, _| !spec.labels.contains_key(name));
    let before_of_containers = before.map(|before| &before.task_template.container_spec.labels);
    check(&of_containers, before_of_containers, Place::Container)
}

/// Refuses a driver option or a label of a new network that is unknown or in the wrong place.
pub fn check_network(network: &NetworkRequest) -> Result<(), SpecError> {
    check(&network.options, None, Place::Network)?;
    check(&network.labels, None, Place::Network)
}

/// Refuses a label of an object that is unknown or in the wrong place, unless the object had it `before`.
pub fn check(labels: &Labels, before: Option<&Labels>, place: Place) -> Result<(), SpecError> {
    labels
        .keys()
        .filter(|name| !before.is_some_and(|before| before.contains_key(*name)))
        .try_for_each(|name| check_name(name, place))
}

/// Refuses the name of a label, unless it has an effect at this place or is the user's own.
pub fn check_name(name: &str, place: Place) -> Result<(), SpecError> {
    let reason = match find(name) {
        Some(label) if label.place == place || label.value == ValueType::Internal => return Ok(()),
        Some(label) => format!("has no effect on a {place}; set it on the {}", label.place),
        None if is_foreign(name) => return Ok(()),
        None => match suggest(name) {
            Some(suggestion) => format!("is not known; did you mean {suggestion}?"),
            None => "is not known; remove it, or choose one from docs/labels.md".to_owned(),
        },
    };
    Err(SpecError::Invalid(format!("label {name} {reason}")))
}

/// Reports whether a name that has no row belongs to the user.
fn is_foreign(name: &str) -> bool {
    !name.to_ascii_lowercase().starts_with(PREFIX) && closest(name, FOREIGN_TYPOS_MAX).is_none()
}

impl Label {
    /// Reads a duration within the bounds of the row; `None` if the label is not set.
    pub fn duration(&self, labels: &Labels) -> Result<Option<Duration>, SpecError> {
        self.read(labels, |text| {
            let value = parse_nanos(text)?;
            if let ValueType::DurationBetween(min, max) = self.value
                && !(parse_nanos(min)?..=parse_nanos(max)?).contains(&value)
            {
                return None;
            }
            Some(Duration::from_nanos(value))
        })
    }

    /// Reads a rate in bytes per second within the bound of the row; `None` if the label is not set.
    pub fn rate(&self, labels: &Labels) -> Result<Option<u64>, SpecError> {
        self.read(labels, |text| {
            let value = parse_bytes(text)?;
            if let ValueType::RateFrom(min) = self.value
                && value < parse_bytes(min)?
            {
                return None;
            }
            Some(value)
        })
    }

    /// Reads one of the words of the row; `None` if the label is not set.
    pub fn choice(&self, labels: &Labels) -> Result<Option<&'static str>, SpecError> {
        let (Some(text), ValueType::Choice(words)) = (labels.get(self.name), self.value) else {
            return Ok(None);
        };
        match words.iter().find(|word| *word == text) {
            Some(word) => Ok(Some(word)),
            None => Err(self.invalid(format!("'{text}' is not known: expected {}", self.value))),
        }
    }

    fn read<T>(
        &self,
        labels: &Labels,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Result<Option<T>, SpecError> {
        let Some(text) = labels.get(self.name) else {
            return Ok(None);
        };
        match parse(text) {
            Some(value) => Ok(Some(value)),
            None => Err(self.invalid(format!("expected {}", self.value))),
        }
    }

    /// Returns the error for a spec that is refused because of this label.
    pub fn invalid(&self, reason: impl Display) -> SpecError {
        SpecError::Invalid(format!("label {}: {reason}", self.name))
    }

    /// Describes how to set this label on a service: by its flag, except in a stack, whose next deployment would undo
    /// that.
    pub fn setting(&self, value: &str, spec: &ServiceSpec) -> String {
        let name = self.name;
        if spec.labels.contains_key(LABEL_STACK) {
            return format!("the label {name}={value} in the stack's file");
        }

        match self.flag {
            Some(flag) => format!("{flag} {value}"),
            None => format!("--label-add {name}={value}"),
        }
    }

    /// Like [`Self::setting`], but with the whole command, for a message that is not the response to a command.
    pub fn advice(&self, value: &str, spec: &ServiceSpec) -> String {
        let setting = self.setting(value, spec);
        if spec.labels.contains_key(LABEL_STACK) {
            setting
        } else {
            format!("'shoal service update {setting}'")
        }
    }
}

fn parse_nanos(text: &str) -> Option<u64> {
    text.parse().ok().map(|Nanos(nanos)| nanos)
}

fn parse_bytes(text: &str) -> Option<u64> {
    text.parse().ok().map(|Bytes(bytes)| bytes)
}

impl Display for Place {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Service => "service",
            Self::Container => "container",
            Self::Node => "node",
            Self::Network => "network",
            Self::Volume => "volume",
            Self::File => "secret or config",
        })
    }
}

/// Describes the values, so that the text can follow "expected".
impl Display for ValueType {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Duration => f.write_str("a duration such as 10s, 1m30s or 500ms"),
            Self::DurationBetween(min, max) => write!(f, "a duration from {min} to {max}"),
            Self::RateFrom(min) => write!(f, "at least {min} bytes per second, such as 5m"),
            Self::Choice([others @ .., last]) if !others.is_empty() => {
                write!(f, "{} or {last}", others.join(", "))
            }
            Self::Choice(words) => f.write_str(&words.concat()),
            Self::Text(description) => f.write_str(description),
            Self::Internal => f.write_str("set by shoal"),
        }
    }
}
