//! The output of the `inspect` commands: JSON, or a template executed for each object.
//!
//! The API omits empty fields. Docker's client knows their types and uses zero values; templates do the same here.
//! A field that does not exist is an error.

use serde::de::DeserializeOwned;
use serde_json::Value;
use shoal_protocol::json::ZeroValues;
use shoal_template::Template;

use crate::error::CliError;
use crate::output::{json_lines, json_pretty};

/// The format that means the same as `--pretty`.
pub(crate) const PRETTY: &str = "pretty";

/// Formats objects of the type `T`: as one JSON array without a format, otherwise one object after the other.
pub(crate) fn render<T: DeserializeOwned>(
    found: &[Value],
    format: Option<&str>,
) -> Result<String, CliError> {
    match format {
        None | Some("") => json_pretty(found),
        Some("json" | "{{json .}}") => json_lines(found),
        Some(template) => render_template::<T>(found, template),
    }
}

fn render_template<T: DeserializeOwned>(
    objects: &[Value],
    template: &str,
) -> Result<String, CliError> {
    let template = Template::parse(template)?;
    let zeros = ZeroValues::of_type::<T>();

    let mut text = String::new();
    for object in objects {
        text.push_str(&template.execute(object, &|parent, name| zeros.get(parent, name))?);
        text.push('\n');
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use shoal_protocol::docker_api::Service;

    fn run(format: &str) -> Result<String, String> {
        let service = |name: &str| {
            json!({"ID": name, "Spec": {"Name": name, "Labels": {"a": "1"}, "Mode": {"Replicated": {"Replicas": 2}},
                "TaskTemplate": {"ContainerSpec": {"Image": "lab/web:1"}}}})
        };
        render::<Service>(&[service("web"), service("db")], Some(format))
            .map_err(|error| error.to_string())
    }

    #[test]
    fn templates_reach_into_objects() {
        for (format, want) in [
            ("{{.Spec.Name}}", "web\ndb\n"),
            (
                r#"{{index .Spec.Labels "a"}}{{index .Spec.Labels "b"}}"#,
                "1\n1\n",
            ),
            ("{{.Spec.Labels.b}}", "<no value>\n<no value>\n"),
            ("{{json .Spec.Labels}}", "{\"a\":\"1\"}\n{\"a\":\"1\"}\n"),
            (
                "{{with .Spec.TaskTemplate.ContainerSpec}}{{.Image}}{{.Hostname}}{{range .Env}}x{{end}}{{end}}",
                "lab/web:1\nlab/web:1\n",
            ),
            (
                "{{if .UpdateStatus}}{{.UpdateStatus.State}}{{else}}-{{end}}",
                "-\n-\n",
            ),
            (
                "{{.Spec.Mode.Replicated.Replicas}} {{.Spec.TaskTemplate.ForceUpdate}}",
                "2 0\n2 0\n",
            ),
            (
                "{{with .Spec.TaskTemplate.ContainerSpec}}{{.Env}}{{.Labels}}{{.TTY}}{{len .Args}}{{end}}",
                "[]map[]false0\n[]map[]false0\n",
            ),
            (r"{{.ID}}\n", "web\\n\ndb\\n\n"),
            ("{{range .Endpoint.VirtualIPs}}{{.Addr}}{{end}}", "\n\n"),
        ] {
            assert_eq!(run(format).as_deref(), Ok(want), "{format}");
        }
        assert!(
            run("{{json .}}")
                .unwrap()
                .starts_with(r#"{"ID":"web","Spec":"#)
        );
        assert_eq!(render::<Service>(&[], None).unwrap(), "[]\n");
    }

    #[test]
    fn an_unknown_field_in_a_template_is_an_error() {
        for (format, reason) in [
            (
                "{{.Spec.Nmae}}",
                ":1:7: executing \"\" at <.Spec.Nmae>: can't evaluate field Nmae: there is no such field",
            ),
            (
                "{{.UpdateStatus.State}}",
                ":1:15: executing \"\" at <.UpdateStatus.State>: nil pointer evaluating UpdateStatus.State",
            ),
            (
                "{{",
                "template parsing error: template: :1: unclosed action",
            ),
        ] {
            let error = run(format).unwrap_err();
            assert!(error.contains(reason), "{format}: {error}");
        }
    }
}
