//! A slot's reference to a task template. All tasks of one version of a service have the same template, so it is stored
//! once, under its hash.

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use sha2::{Digest, Sha256};

/// A task template as a slot stores it: inline, or by its hash.
///
/// Records store both forms as a string. A hash cannot be mistaken for JSON, because a template is an object.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum TemplateRef {
    /// JSON of [`crate::spec::TaskTemplate`], if it is too large for a record, or was stored by version 0.1.
    Inline(String),
    /// The hash of that JSON, which is part of the key of its record: [`crate::Key::template`].
    Hash(u128),
}

/// Number of hexadecimal digits in a hash.
const DIGITS: usize = 32;

impl TemplateRef {
    /// Returns the hash of a template: 128 bits of SHA-256 over its JSON.
    pub fn hash_of(json: &str) -> u128 {
        let hash = Sha256::digest(json);
        u128::from_le_bytes(hash[..16].try_into().expect("SHA-256 has 32 bytes"))
    }

    /// Returns the JSON of an inline template.
    pub fn json(&self) -> Option<&str> {
        if let Self::Inline(json) = self {
            Some(json)
        } else {
            None
        }
    }

    /// Returns true if this is the template with that JSON.
    pub fn matches(&self, json: &str) -> bool {
        match self {
            Self::Inline(own) => own == json,
            Self::Hash(hash) => *hash == Self::hash_of(json),
        }
    }
}

impl Default for TemplateRef {
    fn default() -> Self {
        Self::Inline(String::new())
    }
}

impl From<String> for TemplateRef {
    fn from(text: String) -> Self {
        let is_hash = text.len() == DIGITS && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        if is_hash && let Ok(hash) = u128::from_str_radix(&text, 16) {
            return Self::Hash(hash);
        }
        Self::Inline(text)
    }
}

impl Serialize for TemplateRef {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Inline(json) => serializer.serialize_str(json),
            Self::Hash(hash) => serializer.serialize_str(&format!("{hash:0DIGITS$x}")),
        }
    }
}

impl<'de> Deserialize<'de> for TemplateRef {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer).map(Self::from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;

    #[test]
    fn golden_bytes_of_both_forms() {
        let json = r#"{"Runtime":"container"}"#;
        // Computed with Python's hashlib.
        let hash = 337_576_032_501_709_381_559_717_602_770_858_978_612;
        assert_eq!(TemplateRef::hash_of(json), hash);
        let whole = TemplateRef::Inline(json.to_owned());
        let named = TemplateRef::Hash(hash);
        for (form, text) in [
            (&whole, json.to_owned()),
            (&named, format!("{hash:032x}")),
            (&TemplateRef::Hash(7), format!("{:032x}", 7)),
        ] {
            let bytes = codec::encode(form).unwrap();
            assert_eq!(
                bytes,
                codec::encode(&text).unwrap(),
                "version 0.1 has a text there"
            );
            assert_eq!(codec::decode::<TemplateRef>(&bytes).as_ref(), Ok(form));
        }
        assert!(
            whole.matches(json)
                && named.matches(json)
                && !named.matches("{}")
                && !whole.matches("{}")
        );
    }
}
