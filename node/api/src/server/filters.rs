//! The `filters` parameter of a query: `{"key": {"value": true}}`, or the older form `{"key": ["value"]}`.

use std::collections::{BTreeMap, BTreeSet};

use regex::{Regex, RegexBuilder};
use serde_json::Value;

use crate::ApiError;

/// Upper bound on the bytes of `filters`.
const FILTERS_BYTES_MAX: usize = 64 * 1024;

/// The keys whose values Docker treats as regular expressions in some listings; see [`Filters::matches`].
const PATTERN_KEYS: [&str; 2] = ["id", "name"];

/// Upper bound on the bytes of all compiled regular expressions of one key.
const PATTERNS_BYTES_MAX: usize = 4 << 20;

/// The conditions of a listing: one value of each key has to match.
#[derive(Debug, Clone, Default)]
pub struct Filters {
    values: BTreeMap<String, BTreeSet<String>>,
    /// The compiled values of [`PATTERN_KEYS`]. Malformed ones are left out, so they match only as plain text.
    patterns: BTreeMap<String, Vec<Regex>>,
}

impl Filters {
    /// Parses filters. Fails for keys that are not in `allowed_keys`.
    pub fn parse(text: Option<&str>, allowed_keys: &[&str]) -> Result<Self, ApiError> {
        let text = text.unwrap_or_default();
        if text.is_empty() {
            return Ok(Self::default());
        }
        if text.len() > FILTERS_BYTES_MAX {
            return Err(ApiError::invalid(format!(
                "filters are larger than the limit of {FILTERS_BYTES_MAX} bytes"
            )));
        }

        let object: Option<BTreeMap<String, Value>> =
            serde_json::from_str(text).map_err(|_| malformed())?;
        let mut filters = Self::default();
        for (key, values) in object.unwrap_or_default() {
            if !allowed_keys.contains(&key.as_str()) {
                return Err(ApiError::invalid(format!("invalid filter '{key}'")));
            }

            let values = parse_values(values).ok_or_else(malformed)?;
            if PATTERN_KEYS.contains(&key.as_str()) {
                let patterns = compile_patterns(&key, &values)?;
                filters.patterns.insert(key.clone(), patterns);
            }
            if !values.is_empty() {
                filters.values.insert(key, values);
            }
        }
        Ok(filters)
    }

    /// Returns the values of a key; empty if the key is not used.
    pub fn values(&self, key: &str) -> Vec<String> {
        self.values
            .get(key)
            .into_iter()
            .flatten()
            .cloned()
            .collect()
    }

    /// Returns true if `predicate` accepts one of the key's values, or the key is not used.
    pub fn any(&self, key: &str, predicate: impl Fn(&str) -> bool) -> bool {
        self.values
            .get(key)
            .is_none_or(|values| values.iter().any(|value| predicate(value)))
    }

    /// Returns true if one of the key's values equals `text` or is a regular expression that matches it, or if the key
    /// is not used. A malformed regular expression matches only as plain text. Source: moby, `filters.Args.Match`.
    pub fn matches(&self, key: &str, text: &str) -> bool {
        let mut patterns = self.patterns.get(key).into_iter().flatten();
        self.any(key, |value| value == text) || patterns.any(|pattern| pattern.is_match(text))
    }

    /// Returns true if the labels contain every `name` or `name=value` of the key.
    pub fn labels(&self, key: &str, labels: &BTreeMap<String, String>) -> bool {
        self.values.get(key).is_none_or(|wanted| {
            wanted.iter().all(|wanted| match wanted.split_once('=') {
                Some((name, value)) => labels.get(name).is_some_and(|actual| actual == value),
                None => labels.contains_key(wanted),
            })
        })
    }
}

fn malformed() -> ApiError {
    ApiError::invalid("invalid filter")
}

/// Parses the values of one key, in either form; `None` if they are malformed.
fn parse_values(values: Value) -> Option<BTreeSet<String>> {
    match values {
        Value::Object(values) => {
            let enabled = values
                .into_iter()
                .filter(|(_, is_enabled)| *is_enabled == Value::Bool(true));
            Some(enabled.map(|(value, _)| value).collect())
        }
        Value::Array(values) => values
            .iter()
            .map(|value| value.as_str().map(str::to_owned))
            .collect(),
        Value::Null => Some(BTreeSet::new()),
        Value::Bool(_) | Value::Number(_) | Value::String(_) => None,
    }
}

/// Compiles regular expressions and skips malformed ones. Fails for one that is too large.
fn compile_patterns(key: &str, values: &BTreeSet<String>) -> Result<Vec<Regex>, ApiError> {
    let limit = PATTERNS_BYTES_MAX / values.len().max(1);

    let mut patterns = Vec::new();
    for value in values {
        match RegexBuilder::new(value).size_limit(limit).build() {
            Ok(pattern) => patterns.push(pattern),
            Err(regex::Error::CompiledTooBig(_)) => {
                return Err(ApiError::invalid(format!(
                    "invalid filter '{key}': a regular expression is too large"
                )));
            }
            Err(_) => {}
        }
    }
    Ok(patterns)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn map_and_list_forms_are_parsed() {
        for text in [r#"{"name":{"a":true,"b":false}}"#, r#"{"name":["a"]}"#] {
            let filters = Filters::parse(Some(text), &["name"]).unwrap();
            assert_eq!(filters.values("name"), ["a"]);
            assert!(filters.any("name", |value| value == "a"));
            assert!(!filters.any("name", |value| value == "b"));
            assert!(filters.any("id", |_| false));
        }
        for text in ["null", "{}", r#"{"name":null}"#] {
            assert!(
                Filters::parse(Some(text), &["name"])
                    .unwrap()
                    .matches("name", "a"),
                "{text}"
            );
        }
    }

    #[test]
    fn malformed_filters_are_refused() {
        let large = r#"{"name":["(a{1000}){1000}"]}"#;
        for text in [
            "x",
            "[]",
            r#"{"name":"a"}"#,
            r#"{"name":[1]}"#,
            r#"{"colour":{"red":true}}"#,
            large,
        ] {
            assert_eq!(
                Filters::parse(Some(text), &["name"])
                    .unwrap_err()
                    .status
                    .as_u16(),
                400,
                "{text}"
            );
        }
    }

    #[test]
    fn names_match_regular_expressions() {
        for (pattern, want) in [
            ("web", true),
            ("^web", true),
            ("web\\\\.[0-9]+$", true),
            ("^eb", false),
            ("web.1(", false),
            (r"^\\w+\\.\\d+$", true),
        ] {
            let filters =
                Filters::parse(Some(&format!(r#"{{"name":["{pattern}"]}}"#)), &["name"]).unwrap();
            assert_eq!(filters.matches("name", "web.12"), want, "{pattern}");
        }
    }

    #[test]
    fn all_labels_must_match() {
        let labels = BTreeMap::from([
            ("a".to_owned(), "1".to_owned()),
            ("b".to_owned(), String::new()),
        ]);
        let predicate = |text| {
            Filters::parse(Some(text), &["label"])
                .unwrap()
                .labels("label", &labels)
        };
        assert!(predicate(r#"{"label":{"a=1":true,"b":true}}"#));
        assert!(!predicate(r#"{"label":{"a=2":true}}"#));
        assert!(!predicate(r#"{"label":{"c":true}}"#));
    }
}
