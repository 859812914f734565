//! Templates in specs, which a task's node expands when it prepares the container.
//!
//! Allowed in the host name, in values of environment variables, in paths and volume labels of mounts, and in the data
//! of secrets and configs that have a template driver. Source: SwarmKit, `template`.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::error::{SpecError, invalid};
use super::{ContainerSpec, Mount, ServiceSpec, file, mount};
use shoal_template::{Dialect, Template, TemplateError};

/// Upper bound on the templates in one container's spec.
pub const TEMPLATES_MAX: usize = 256;

/// Upper bound on the expanded size of all templates of one container in bytes, so that the result stays as small as
/// the spec.
pub const EXPANDED_BYTES_MAX: usize = super::SPEC_BYTES_MAX;

/// The values that the templates of a task can use.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TaskContext {
    /// Value of `.Service.ID`.
    pub service_id: String,
    /// Value of `.Service.Name`.
    pub service_name: String,
    /// Value of `.Service.Labels`.
    pub service_labels: BTreeMap<String, String>,
    /// Value of `.Node.ID`.
    pub node_id: String,
    /// Value of `.Node.Hostname`.
    pub hostname: String,
    /// Value of `.Node.Platform.Architecture`.
    pub architecture: String,
    /// Value of `.Node.Platform.OS`.
    pub os: String,
    /// Value of `.Task.ID`.
    pub task_id: String,
    /// Value of `.Task.Name`.
    pub task_name: String,
    /// Value of `.Task.Slot`: the number of a replica, or the identifier of the node.
    pub slot: String,
}

impl TaskContext {
    /// Returns a context with placeholders, to check the templates of a service before it has tasks.
    fn placeholder(spec: &ServiceSpec) -> Self {
        Self {
            service_id: "serviceid".to_owned(),
            service_name: spec.name.clone(),
            service_labels: spec.labels.clone(),
            node_id: "nodeid".to_owned(),
            hostname: "nodeHostname".to_owned(),
            architecture: "architecture".to_owned(),
            os: "os".to_owned(),
            task_id: "taskid".to_owned(),
            task_name: "taskname".to_owned(),
            slot: "1".to_owned(),
        }
    }

    fn data(&self) -> Value {
        json!({
            "Service": {"ID": self.service_id, "Name": self.service_name, "Labels": self.service_labels},
            "Node": {
                "ID": self.node_id,
                "Hostname": self.hostname,
                "Platform": {"Architecture": self.architecture, "OS": self.os},
            },
            "Task": {"ID": self.task_id, "Name": self.task_name, "Slot": self.slot},
        })
    }
}

/// Expands the templates of a container and checks the result.
pub fn expand(
    container: &ContainerSpec,
    context: &TaskContext,
) -> Result<ContainerSpec, SpecError> {
    let mut expanded = container.clone();
    let mut expander = Expander::new(context);

    for variable in &mut expanded.env {
        expander.expand_variable(variable)?;
    }
    for mount in &mut expanded.mounts {
        expander.expand_mount(mount)?;
    }
    let hostname = expander.expand(&container.hostname, || {
        "expanding hostname failed".to_owned()
    })?;
    if let Some(hostname) = hostname {
        expanded.hostname = hostname;
    }

    mount::validate(&expanded.mounts)?;
    file::validate(&expanded)?;
    Ok(expanded)
}

/// Returns the names of the volumes that a container mounts and that stay on its node. Names that cannot be expanded
/// are left out.
pub fn volume_names(mounts: &[Mount], context: &TaskContext) -> BTreeSet<String> {
    let volumes = mounts.iter().filter(|mount| mount.is_local_volume());
    volumes
        .filter_map(|mount| Some(expand_source(mount, context)?.source))
        .collect()
}

/// Returns a mount with the templates in its source expanded; `None` if that fails.
pub fn expand_source(mount: &Mount, context: &TaskContext) -> Option<Mount> {
    let mut expander = Expander::new(context);
    let expanded = expander.expand(&mount.source, String::new).ok()?;
    Some(Mount {
        source: expanded.unwrap_or_else(|| mount.source.clone()),
        ..mount.clone()
    })
}

/// Checks the templates of a service by expanding them with placeholders.
pub(super) fn validate(spec: &ServiceSpec) -> Result<(), SpecError> {
    let context = TaskContext::placeholder(spec);
    expand(&spec.task_template.container_spec, &context)?;
    Ok(())
}

/// The expansion of one container's templates.
struct Expander<'a> {
    /// The context as JSON; built when the first template is found.
    data: Option<Value>,
    context: &'a TaskContext,
    templates: usize,
    bytes: usize,
}

impl<'a> Expander<'a> {
    fn new(context: &'a TaskContext) -> Self {
        Self {
            data: None,
            context,
            templates: 0,
            bytes: 0,
        }
    }

    /// Returns the expanded text; `None` if it is not a template.
    fn expand(
        &mut self,
        text: &str,
        error_prefix: impl Fn() -> String,
    ) -> Result<Option<String>, SpecError> {
        if !text.contains("{{") {
            return Ok(None);
        }

        self.templates += 1;
        if self.templates > TEMPLATES_MAX {
            return invalid(format!(
                "more than {TEMPLATES_MAX} templates in one container are not supported"
            ));
        }

        let data = self.data.get_or_insert_with(|| self.context.data());
        let expanded = Template::parse_as(Dialect::Spec, text)
            .and_then(|template| template.expand(data, &undefined_function))
            .map_err(|error| SpecError::Invalid(format!("{}: {error}", error_prefix())))?;

        self.bytes += expanded.len();
        if self.bytes > EXPANDED_BYTES_MAX {
            return invalid(format!(
                "expanded templates are larger than the limit of {EXPANDED_BYTES_MAX} bytes"
            ));
        }
        Ok(Some(expanded))
    }

    /// Expands the value of `NAME=VALUE`.
    fn expand_variable(&mut self, variable: &mut String) -> Result<(), SpecError> {
        let Some((name, value)) = variable.split_once('=') else {
            return Ok(());
        };

        let expanded = self.expand(value, || {
            format!("expanding env failed: expanding env {variable:?}")
        })?;
        if let Some(value) = expanded {
            *variable = format!("{name}={value}");
        }
        Ok(())
    }

    fn expand_mount(&mut self, mount: &mut Mount) -> Result<(), SpecError> {
        for (name, path) in [("source", &mut mount.source), ("target", &mut mount.target)] {
            let expanded = self.expand(path, || {
                format!("expanding mounts failed: expanding mount {name} {path:?}")
            })?;
            if let Some(expanded) = expanded {
                *path = expanded;
            }
        }

        let Some(options) = &mut mount.volume_options else {
            return Ok(());
        };
        for (name, value) in &mut options.labels {
            let expanded = self.expand(value, || {
                format!(
                    "expanding mounts failed: expanding volume labels: expanding map entry {name:?}={value:?}"
                )
            })?;
            if let Some(expanded) = expanded {
                *value = expanded;
            }
        }
        Ok(())
    }
}

/// Refuses every call. Only the data of secrets and configs can use `env`, `secret` and `config`.
fn undefined_function(name: &str, _argument: &str) -> Result<String, String> {
    Err(format!("function {name:?} not defined"))
}

/// The values that the data of a secret or config can use.
#[derive(Debug, Clone, Copy)]
pub struct PayloadContext<'a> {
    /// Values of the task.
    pub task: &'a TaskContext,
    /// Environment variables of the container, each as `NAME=VALUE`.
    pub env: &'a [String],
    /// Secrets of the container: name of the file and data, before templates are expanded.
    pub secrets: &'a [(&'a str, &'a [u8])],
    /// Configs of the container in the same form.
    pub configs: &'a [(&'a str, &'a [u8])],
}

impl PayloadContext<'_> {
    /// Evaluates the template function `env`, `secret` or `config`.
    fn call(&self, function: &str, argument: &str) -> Result<String, String> {
        let files = match function {
            "env" => return Ok(self.variable(argument).unwrap_or_default().to_owned()),
            "secret" => self.secrets,
            _ => self.configs,
        };

        let Some((_, content)) = files.iter().find(|(target, _)| *target == argument) else {
            return Err(format!("{function} target {argument} not found"));
        };
        std::str::from_utf8(content)
            .map(str::to_owned)
            .map_err(|_| format!("{function} target {argument} is not valid UTF-8"))
    }

    fn variable(&self, wanted: &str) -> Option<&str> {
        self.env
            .iter()
            .filter_map(|variable| variable.split_once('='))
            .find(|(name, _)| *name == wanted)
            .map(|(_, value)| value)
    }
}

/// Expands the data of a secret or config that is a template.
pub fn expand_payload(content: &[u8], context: PayloadContext<'_>) -> Result<String, SpecError> {
    let template = parse_payload(content)?;
    template
        .expand(&context.task.data(), &|function, argument| {
            context.call(function, argument)
        })
        .map_err(expansion_error)
}

/// Checks that the data of a secret or config is a valid template.
pub fn check_payload(content: &[u8]) -> Result<(), SpecError> {
    parse_payload(content).map(drop)
}

fn parse_payload(content: &[u8]) -> Result<Template, SpecError> {
    let Ok(text) = std::str::from_utf8(content) else {
        return invalid("a template must be valid UTF-8");
    };
    Template::parse_as(Dialect::Payload, text).map_err(expansion_error)
}

fn expansion_error(error: TemplateError) -> SpecError {
    SpecError::Invalid(format!("failed to expand templated data: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::mount::{MountKind, VolumeOptions};

    fn context() -> TaskContext {
        TaskContext {
            service_id: "s1".to_owned(),
            service_name: "web".to_owned(),
            service_labels: BTreeMap::from([("zone".to_owned(), "a".to_owned())]),
            node_id: "n1".to_owned(),
            hostname: "host".to_owned(),
            architecture: "x86_64".to_owned(),
            os: "linux".to_owned(),
            task_id: "t1".to_owned(),
            task_name: "web.1.t1".to_owned(),
            slot: "1".to_owned(),
        }
    }

    fn hostname(text: &str) -> Result<String, String> {
        let container = ContainerSpec {
            hostname: text.to_owned(),
            ..ContainerSpec::default()
        };
        expand(&container, &context())
            .map(|expanded| expanded.hostname)
            .map_err(|error| error.to_string())
    }

    #[test]
    fn fields_are_those_of_swarm() {
        for (text, want) in [
            ("plain }} {", "plain }} {"),
            (
                "{{.Node.Hostname}}-{{.Node.ID}}-{{.Service.Name}}",
                "host-n1-web",
            ),
            (
                "{{.Service.ID}}/{{.Task.ID}}/{{.Task.Name}}/{{.Task.Slot}}",
                "s1/t1/web.1.t1/1",
            ),
            (
                "{{.Node.Platform.OS}}/{{.Node.Platform.Architecture}}",
                "linux/x86_64",
            ),
            (
                r#"{{.Service.Labels.zone}}{{index .Service.Labels "zone"}}{{index .Service.Labels "none"}}"#,
                "aa",
            ),
            (r#"{{join "," .Task.ID .Node.ID}}"#, "t1,n1"),
            (
                r#"{{if eq .Task.Slot "1"}}first{{else}}other{{end}}"#,
                "first",
            ),
        ] {
            assert_eq!(hostname(text).as_deref(), Ok(want), "{text}");
        }
    }

    #[test]
    fn mistakes_are_named() {
        for (text, want) in [
            (
                "{{",
                "expanding hostname failed: template: expansion:1: unclosed action",
            ),
            (
                "{{.Nope}}",
                "expanding hostname failed: template: expansion:1:2: executing \"expansion\" at <.Nope>: can't evaluate \
                 field Nope: there is no such field",
            ),
            (
                "{{.Service.Labels.none}}",
                "expanding hostname failed: template: expansion:1:17: executing \"expansion\" at <.Service.Labels.none>: \
                 can't evaluate field none: there is no such field",
            ),
            (
                "{{upper .Task.ID}}",
                "expanding hostname failed: template: expansion:1: function \"upper\" not defined",
            ),
            (
                "{{env \"A\"}}",
                "expanding hostname failed: template: expansion:1: function \"env\" not defined",
            ),
        ] {
            assert_eq!(hostname(text), Err(want.to_owned()), "{text}");
        }
        let container = ContainerSpec {
            env: vec!["A={{".to_owned()],
            ..ContainerSpec::default()
        };
        let want =
            r#"expanding env failed: expanding env "A={{": template: expansion:1: unclosed action"#;
        assert_eq!(
            expand(&container, &context()).unwrap_err().to_string(),
            want
        );
    }

    #[test]
    fn environment_and_mounts_are_filled_in_and_checked_again() {
        let volume = |source: &str, target: &str| Mount {
            kind: MountKind::Volume,
            source: source.to_owned(),
            target: target.to_owned(),
            volume_options: Some(VolumeOptions {
                labels: BTreeMap::from([("for".to_owned(), "{{.Service.Name}}".to_owned())]),
                ..VolumeOptions::default()
            }),
            ..Mount::default()
        };
        let container = |mounts: &[Mount]| ContainerSpec {
            env: ["{{.Node.ID}}=a", "B={{.Node.ID}}=x", "{{C"]
                .map(str::to_owned)
                .to_vec(),
            mounts: mounts.to_vec(),
            ..ContainerSpec::default()
        };
        let good = expand(
            &container(&[volume("data-{{.Task.Slot}}", "/{{.Node.ID}}")]),
            &context(),
        )
        .unwrap();
        assert_eq!(
            good.env,
            ["{{.Node.ID}}=a", "B=n1=x", "{{C"],
            "values alone are templates"
        );
        assert_eq!(
            (
                good.mounts[0].source.as_str(),
                good.mounts[0].target.as_str()
            ),
            ("data-1", "/n1")
        );
        assert_eq!(
            good.mounts[0].volume_options.as_ref().unwrap().labels["for"],
            "web"
        );
        // A node's host name may contain anything.
        let hostile = TaskContext {
            hostname: "../up".to_owned(),
            ..context()
        };
        for mount in [
            volume("{{.Node.Hostname}}", "/a"),
            volume("{{.Task.ID}}", "{{.Node.Hostname}}"),
        ] {
            assert!(expand(&container(&[mount]), &hostile).is_err());
        }
        let twice = [volume("ab", "/{{.Node.ID}}"), volume("cd", "/n1")];
        assert!(
            expand(&container(&twice), &context())
                .unwrap_err()
                .to_string()
                .contains("duplicate mount point: /n1")
        );
    }

    #[test]
    fn templates_are_bounded_in_number_and_size() {
        let env = |count: usize, value: &str| ContainerSpec {
            env: vec![format!("A={value}"); count],
            ..ContainerSpec::default()
        };
        let failed =
            |container: &ContainerSpec| expand(container, &context()).unwrap_err().to_string();
        assert!(expand(&env(TEMPLATES_MAX, "{{.Task.ID}}"), &context()).is_ok());
        assert!(
            failed(&env(TEMPLATES_MAX + 1, "{{.Task.ID}}")).contains("more than 256 templates")
        );
        assert!(
            failed(&env(200, "{{range 400}}xxxxx{{end}}"))
                .contains("larger than the limit of 262144 bytes")
        );
        assert!(
            failed(&env(1, "{{range 400}}{{range 400}}{{end}}{{end}}"))
                .contains("steps are not supported")
        );
    }

    #[test]
    fn payload_templates_read_the_secrets_configs_and_env_of_the_task() {
        let task = context();
        let env = ["A=1=2".to_owned()];
        let context = PayloadContext {
            task: &task,
            env: &env,
            secrets: &[("key", b"hidden"), ("/bin", &[0xff])],
            configs: &[("/etc/a", b"shown {{")],
        };
        let expand = |text: &str| {
            expand_payload(text.as_bytes(), context).map_err(|error| error.to_string())
        };
        for (text, want) in [
            (
                "{{.Node.Hostname}} {{env \"A\"}}{{env \"none\"}}",
                "host 1=2",
            ),
            (
                r#"p={{secret "key"}} {{config "/etc/a"}}"#,
                "p=hidden shown {{",
            ),
        ] {
            assert_eq!(expand(text).as_deref(), Ok(want));
        }
        for (text, want) in [
            (
                r#"{{secret "no"}}"#,
                "error calling secret: secret target no not found",
            ),
            (
                r#"{{config "no"}}"#,
                "error calling config: config target no not found",
            ),
            (
                r#"{{secret "/bin"}}"#,
                "secret target /bin is not valid UTF-8",
            ),
            ("{{secret}}", "wrong number of args: want 1 got 0"),
            ("{{json .}}", "function \"json\" not defined"),
        ] {
            let got = expand(text).unwrap_err();
            assert!(
                got.contains(want)
                    && got.starts_with("failed to expand templated data: template: expansion:"),
                "{got}"
            );
        }
        assert!(expand_payload(&[0xff], context).is_err());
        assert_eq!(
            check_payload(b"{{secret \"later\"}}"),
            Ok(()),
            "who may have it is seen when it is read"
        );
    }
}
