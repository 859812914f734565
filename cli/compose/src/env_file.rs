//! Files with variables: `env_file` of a service, which Docker reads line by line, and `.env` beside the Compose file,
//! whose values may have quotes.

use std::collections::BTreeMap;

use serde_json::Value as Json;

use crate::error::Fault;
use crate::reader;

/// An entry of `env_file`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct EnvFile {
    pub(crate) path: String,
    pub(crate) is_required: bool,
}

/// Returns the files that `env_file` names: one path, or a list of paths and objects.
pub(crate) fn listed(value: Option<&Json>) -> Result<Vec<EnvFile>, Fault> {
    let file = |value: &Json| {
        let path = value.as_str().or_else(|| value["path"].as_str());
        let path = path.ok_or_else(|| Fault::new(0, "expected a path or a list of paths"))?;
        Ok(EnvFile { path: path.to_owned(), is_required: value["required"] != Json::Bool(false) })
    };
    match value {
        None | Some(Json::Null) => Ok(Vec::new()),
        Some(Json::Array(items)) => items.iter().map(file).collect(),
        Some(value) => Ok(vec![file(value)?]),
    }
}

/// Reads `NAME=VALUE` line by line. Quotes belong to the value. A name alone takes its value from the user's
/// environment, or is left out. Source: docker/cli, `kvfile`.
pub(crate) fn read(content: &[u8], own: &BTreeMap<String, String>) -> Result<Vec<(String, String)>, Fault> {
    let text = reader::decode(content)?;
    let mut variables = Vec::new();
    for (place, line) in text.lines().enumerate() {
        let line = line.trim_start();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let (name, value) = line.split_once('=').map_or((line, None), |(name, value)| (name, Some(value.to_owned())));
        if name.is_empty() {
            return Err(Fault::new(place + 1, format!("no variable name on line '{line}'")));
        }
        if name.contains([' ', '\t']) {
            return Err(Fault::new(place + 1, format!("variable '{name}' contains whitespaces")));
        }
        if let Some(value) = value.or_else(|| own.get(name).cloned()) {
            variables.push((name.to_owned(), value));
        }
    }
    Ok(variables)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn variables_are_read_as_docker_reads_them() {
        let own = BTreeMap::from([("HOME".to_owned(), "/root".to_owned())]);
        let text = "\u{feff}# comment\r\nA=\"1 2\" \r\n\r\n  B=\nHOME\nNO\nC=a=b\n";
        let want = [("A", "\"1 2\" "), ("B", ""), ("HOME", "/root"), ("C", "a=b")];
        let read_all = read(text.as_bytes(), &own).unwrap();
        assert_eq!(read_all.iter().map(|(name, value)| (&**name, &**value)).collect::<Vec<_>>(), want);
        for (text, want) in [("A=1\n=2", "no variable name"), ("A=1\nexport B=2", "contains whitespaces")] {
            let fault = read(text.as_bytes(), &own).unwrap_err();
            assert!(fault.line == 2 && fault.reason.contains(want), "{fault:?}");
        }
    }

    #[test]
    fn files_are_listed_in_all_forms() {
        let file = |path: &str, is_required| EnvFile { path: path.to_owned(), is_required };
        let list = json!(["a", {"path": "b", "required": false}]);
        assert_eq!(listed(Some(&list)).unwrap(), [file("a", true), file("b", false)]);
        assert_eq!(listed(Some(&json!("a"))).unwrap(), [file("a", true)]);
        assert!(listed(Some(&json!([1]))).is_err());
    }
}
