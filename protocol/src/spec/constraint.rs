//! Placement constraints such as `node.labels.zone==a`.
//!
//! This module has the syntax and the comparison of values. The scheduler looks up the values of a node. Source:
//! SwarmKit, `manager/constraint`.

use std::net::IpAddr;
use std::str::FromStr;

/// A single condition on a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Constraint {
    /// Attribute of the node that is compared.
    pub key: ConstraintKey,
    /// True if the values must be equal (`==`), false if they must differ (`!=`).
    pub equal: bool,
    /// Expected value. Compared without regard to the case of ASCII letters.
    pub value: String,
}

/// The attribute of a node that a constraint compares. Keys are read without regard to case, except for the names of
/// labels.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConstraintKey {
    /// The identifier, `node.id`.
    NodeId,
    /// The host name, `node.hostname`.
    Hostname,
    /// The IP address, `node.ip`. The value may also be a block of addresses.
    Ip,
    /// The role, `node.role`.
    Role,
    /// The operating system, `node.platform.os`.
    Os,
    /// The architecture, `node.platform.arch`.
    Architecture,
    /// A node label, `node.labels.NAME`.
    NodeLabel(String),
    /// An engine label, `engine.labels.NAME`.
    EngineLabel(String),
}

/// Why a string is not a valid constraint.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidConstraint {
    /// The text contains neither `==` nor `!=`.
    #[error("constraint expected one operator from ==, !=")]
    Operator,
    /// The part before the operator has characters that are not allowed in a key.
    #[error("key '{0}' is invalid")]
    Key(String),
    /// The part after the operator has characters that are not allowed in a value.
    #[error("value '{0}' is invalid")]
    Value(String),
    /// The key is well-formed, but nodes have no such attribute.
    #[error("constraints on '{0}' are not supported yet")]
    UnknownKey(String),
}

impl FromStr for Constraint {
    type Err = InvalidConstraint;

    fn from_str(text: &str) -> Result<Self, InvalidConstraint> {
        let (key, equal, value) = match (text.split_once("=="), text.split_once("!=")) {
            // SwarmKit looks for `==` first, wherever it occurs in the text.
            (Some((key, value)), _) => (key, true, value),
            (None, Some((key, value))) => (key, false, value),
            (None, None) => return Err(InvalidConstraint::Operator),
        };

        let key = key.trim();
        let value = value.trim();
        if !is_key(key) {
            return Err(InvalidConstraint::Key(key.to_owned()));
        }
        if value.is_empty() || !value.chars().all(is_value_char) {
            return Err(InvalidConstraint::Value(value.to_owned()));
        }

        Ok(Self {
            key: parse_key(key)?,
            equal,
            value: value.to_owned(),
        })
    }
}

/// Parses the key of a constraint.
pub(super) fn parse_key(key: &str) -> Result<ConstraintKey, InvalidConstraint> {
    if let Some(name) = label_name(key, "node.labels.") {
        return Ok(ConstraintKey::NodeLabel(name));
    }
    if let Some(name) = label_name(key, "engine.labels.") {
        return Ok(ConstraintKey::EngineLabel(name));
    }

    Ok(match key.to_ascii_lowercase().as_str() {
        "node.id" => ConstraintKey::NodeId,
        "node.hostname" => ConstraintKey::Hostname,
        "node.ip" => ConstraintKey::Ip,
        "node.role" => ConstraintKey::Role,
        "node.platform.os" => ConstraintKey::Os,
        "node.platform.arch" => ConstraintKey::Architecture,
        _ => return Err(InvalidConstraint::UnknownKey(key.to_owned())),
    })
}

/// Returns the non-empty rest of `key` after `prefix`, which is compared without regard to case.
fn label_name(key: &str, prefix: &str) -> Option<String> {
    let (head, name) = key.split_at_checked(prefix.len())?;
    (head.eq_ignore_ascii_case(prefix) && !name.is_empty()).then(|| name.to_owned())
}

fn is_key(key: &str) -> bool {
    let mut chars = key.chars();
    let has_valid_start = chars
        .next()
        .is_some_and(|char| char.is_ascii_alphabetic() || char == '_');
    let rest = chars.as_str();
    has_valid_start
        && !rest.is_empty()
        && rest
            .chars()
            .all(|char| char.is_ascii_alphanumeric() || "-_.".contains(char))
}

fn is_value_char(char: char) -> bool {
    char.is_ascii_alphanumeric() || char.is_ascii_whitespace() || ":-_.*()?+[]\\^$|/".contains(char)
}

/// Returns true if the address lies in the block; `None` if the prefix is too long for the block's address family.
fn is_within(address: IpAddr, block: IpAddr, prefix: u32) -> Option<bool> {
    let (address, block, bits) = match (address, block) {
        (IpAddr::V4(address), IpAddr::V4(block)) => (
            u128::from(address.to_bits()),
            u128::from(block.to_bits()),
            32_u32,
        ),
        (IpAddr::V6(address), IpAddr::V6(block)) => (address.to_bits(), block.to_bits(), 128),
        (IpAddr::V4(_), IpAddr::V6(_)) | (IpAddr::V6(_), IpAddr::V4(_)) => return Some(false),
    };

    let host_bits = bits.checked_sub(prefix)?;
    Some((address ^ block).checked_shr(host_bits).unwrap_or(0) == 0)
}

impl Constraint {
    /// Returns true if the constraint holds for a node with this address. If the constraint's value is neither an
    /// address nor a block, it never holds, whichever the operator. Source: SwarmKit, `constraint.NodeMatches`.
    pub fn matches_ip(&self, actual: Option<IpAddr>) -> bool {
        let Some(actual) = actual else { return false };
        self.includes_ip(actual) == Some(self.equal)
    }

    /// Returns whether the value is this address or a block that contains it; `None` if the value is malformed.
    fn includes_ip(&self, actual: IpAddr) -> Option<bool> {
        match self.value.split_once('/') {
            Some((block, prefix)) => is_within(actual, block.parse().ok()?, prefix.parse().ok()?),
            None => Some(self.value.parse::<IpAddr>().ok()? == actual),
        }
    }

    /// Returns true if the constraint holds for a node whose attribute has the value `actual`. A missing attribute
    /// counts as empty.
    pub fn matches(&self, actual: &str) -> bool {
        self.value.eq_ignore_ascii_case(actual) == self.equal
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn constraints_are_read_as_docker_reads_them() {
        let parsed = |key, equal, value: &str| {
            Ok(Constraint {
                key,
                equal,
                value: value.to_owned(),
            })
        };
        for (text, want) in [
            (
                "node.hostname==n1",
                parsed(ConstraintKey::Hostname, true, "n1"),
            ),
            (
                "node.platform.os == linux",
                parsed(ConstraintKey::Os, true, "linux"),
            ),
            (
                "NODE.ROLE!=Manager",
                parsed(ConstraintKey::Role, false, "Manager"),
            ),
            (
                "Node.Labels.Zone==a b",
                parsed(ConstraintKey::NodeLabel("Zone".into()), true, "a b"),
            ),
            (
                "engine.labels.com.x/y==1",
                Err(InvalidConstraint::Key("engine.labels.com.x/y".into())),
            ),
            (
                "engine.labels.disk==ssd",
                parsed(ConstraintKey::EngineLabel("disk".into()), true, "ssd"),
            ),
            ("node.id==abc", parsed(ConstraintKey::NodeId, true, "abc")),
            (
                "node.platform.arch==x86_64",
                parsed(ConstraintKey::Architecture, true, "x86_64"),
            ),
            ("node.role", Err(InvalidConstraint::Operator)),
            ("node.role=manager", Err(InvalidConstraint::Operator)),
            ("==a", Err(InvalidConstraint::Key(String::new()))),
            ("node.role==", Err(InvalidConstraint::Value(String::new()))),
            (
                "node.role==a;b",
                Err(InvalidConstraint::Value("a;b".into())),
            ),
            ("node.role===a", Err(InvalidConstraint::Value("=a".into()))),
            (
                "node.ip==10.0.0.1",
                parsed(ConstraintKey::Ip, true, "10.0.0.1"),
            ),
            (
                "node.engine==a",
                Err(InvalidConstraint::UnknownKey("node.engine".into())),
            ),
            (
                "node.labels.==a",
                Err(InvalidConstraint::UnknownKey("node.labels.".into())),
            ),
        ] {
            assert_eq!(text.parse::<Constraint>(), want, "{text}");
        }
    }

    proptest! {
        #[test]
        fn no_text_makes_the_parser_panic(text: String) {
            let _ = text.parse::<Constraint>();
        }
    }
}
