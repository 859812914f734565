//! Filters: `--filter key=value` and the JSON form that the API expects.

use std::collections::BTreeMap;
use std::str::FromStr;

use serde_json::json;

use crate::client::escape;

/// A single `--filter`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Filter {
    pub(crate) key: String,
    value: String,
}

impl Filter {
    pub(crate) fn new(key: &str, value: &str) -> Self {
        Self {
            key: key.to_owned(),
            value: value.to_owned(),
        }
    }

    /// Returns the attribute that is compared.
    pub(crate) fn key(&self) -> &str {
        &self.key
    }

    /// Returns the expected value.
    pub(crate) fn value(&self) -> &str {
        &self.value
    }
}

impl FromStr for Filter {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.split_once('=') {
            Some((key, value)) if !key.is_empty() => Ok(Self::new(key.trim(), value.trim())),
            _ => Err("expected KEY=VALUE".to_owned()),
        }
    }
}

/// Returns the `filters=` part of a query; empty if there are no filters.
pub(crate) fn query(filters: &[Filter]) -> String {
    if filters.is_empty() {
        return String::new();
    }

    // The API expects `{"KEY": {"VALUE": true}}`.
    let mut grouped: BTreeMap<&str, BTreeMap<&str, bool>> = BTreeMap::new();
    for filter in filters {
        grouped
            .entry(&filter.key)
            .or_default()
            .insert(&filter.value, true);
    }
    format!("filters={}", escape(&json!(grouped).to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_of_one_key_are_alternatives() {
        let filters: Vec<Filter> = ["name=a", "name=b", "label=k=v"]
            .iter()
            .map(|text| text.parse().unwrap())
            .collect();
        assert_eq!(
            query(&filters),
            format!(
                "filters={}",
                escape(r#"{"label":{"k=v":true},"name":{"a":true,"b":true}}"#)
            )
        );
        assert_eq!(query(&[]), "");
        assert!("name".parse::<Filter>().is_err());
    }
}
