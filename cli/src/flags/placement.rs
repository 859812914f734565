//! Flags for the placement of tasks: the labels over which they are spread, and their generic resources.
//!
//! Source: docker/cli, `service/opts.go`, `service/generic_resource_opts.go` and `service/update.go`.

use std::str::FromStr;

use shoal_protocol::spec::{GenericResource, GenericResources, Preference, Spread, TaskTemplate};

use crate::error::CliError;

/// Placement flags of `service create`, which set whole lists.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct NewPlacementArgs {
    /// Add a placement preference (spread=node.labels.zone)
    #[arg(long, value_name = "PREFERENCE")]
    placement_pref: Vec<PreferenceFlag>,
    /// User defined resources (gpu=2)
    #[arg(long, value_name = "KIND=NUMBER")]
    generic_resource: Vec<String>,
}

/// Placement flags of `service update`, which add and remove single items.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct ChangedPlacementArgs {
    /// Add a placement preference
    #[arg(long, value_name = "PREFERENCE")]
    placement_pref_add: Vec<PreferenceFlag>,
    /// Remove a placement preference
    #[arg(long, value_name = "PREFERENCE")]
    placement_pref_rm: Vec<PreferenceFlag>,
    /// Add a Generic resource
    #[arg(long, value_name = "KIND=NUMBER")]
    generic_resource_add: Vec<String>,
    /// Remove a Generic resource
    #[arg(long, value_name = "KIND")]
    generic_resource_rm: Vec<String>,
}

/// A placement preference, `spread=LABEL`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct PreferenceFlag(Preference);

impl FromStr for PreferenceFlag {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.split_once('=') {
            Some(("spread", label)) => {
                let spread = Spread {
                    spread_descriptor: label.to_owned(),
                };
                Ok(Self(Preference {
                    spread: Some(spread),
                }))
            }
            None | Some(("", _)) => {
                Err(r#"placement preference must be of the format "<strategy>=<arg>""#.to_owned())
            }
            Some((strategy, _)) => Err(format!(
                "unsupported placement preference {strategy} (only spread is supported)"
            )),
        }
    }
}

impl NewPlacementArgs {
    /// Applies the flags to a task template.
    pub(crate) fn apply(&self, template: &mut TaskTemplate) -> Result<(), CliError> {
        change_preferences(
            &mut template.placement.preferences,
            &[],
            &self.placement_pref,
        );
        add_resources(
            &mut template.resources.reservations.generic_resources,
            &self.generic_resource,
        )
    }
}

impl ChangedPlacementArgs {
    /// Applies the flags to a task template.
    pub(crate) fn apply(&self, template: &mut TaskTemplate) -> Result<(), CliError> {
        change_preferences(
            &mut template.placement.preferences,
            &self.placement_pref_rm,
            &self.placement_pref_add,
        );
        let resources = &mut template.resources.reservations.generic_resources;
        add_resources(resources, &self.generic_resource_add)?;
        remove_resources(resources, &self.generic_resource_rm)
    }
}

/// Removes preferences, then adds others. Preferences are nested in their order, so the added ones are the innermost.
fn change_preferences(
    preferences: &mut Vec<Preference>,
    remove: &[PreferenceFlag],
    add: &[PreferenceFlag],
) {
    preferences.retain(|preference| !remove.iter().any(|flag| flag.0 == *preference));
    preferences.extend(add.iter().map(|flag| flag.0.clone()));
}

fn add_resources(resources: &mut Vec<GenericResource>, add: &[String]) -> Result<(), CliError> {
    let added = GenericResources::parse(add.iter().map(String::as_str))
        .map_err(|error| {
            CliError::Misused(format!("invalid generic resource specification: {error}"))
        })?
        .list();
    if let Some(named) = added
        .iter()
        .find_map(|resource| resource.named_resource_spec.as_ref())
    {
        return Err(CliError::Misused(format!(
            "invalid generic-resource request `{}={}`, Named Generic Resources is not supported for service create or \
             update",
            named.kind, named.value
        )));
    }

    for new in added {
        match resources.iter_mut().find(|old| kind(old) == kind(&new)) {
            Some(old) => *old = new,
            None => resources.push(new),
        }
    }
    Ok(())
}

fn remove_resources(
    resources: &mut Vec<GenericResource>,
    remove: &[String],
) -> Result<(), CliError> {
    for gone in remove {
        let count = resources.len();
        resources.retain(|resource| kind(resource) != gone);
        if resources.len() == count {
            return Err(CliError::Misused(format!(
                "could not find generic-resource `{gone}` to remove it"
            )));
        }
    }
    Ok(())
}

/// Formats generic resources for display.
pub(crate) fn generic(resources: &[GenericResource]) -> String {
    let formatted: Vec<String> = resources.iter().map(format_resource).collect();
    formatted.join(", ")
}

fn format_resource(resource: &GenericResource) -> String {
    match (
        &resource.named_resource_spec,
        &resource.discrete_resource_spec,
    ) {
        (Some(named), _) => format!("{}={}", named.kind, named.value),
        (None, Some(discrete)) => format!("{}={}", discrete.kind, discrete.value),
        (None, None) => String::new(),
    }
}

fn kind(resource: &GenericResource) -> &str {
    resource
        .discrete_resource_spec
        .as_ref()
        .map_or("", |discrete| &discrete.kind)
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use serde_json::{Value, json};
    use shoal_protocol::json::read_value;

    use super::*;

    #[derive(Parser)]
    struct Create {
        #[command(flatten)]
        args: NewPlacementArgs,
    }

    #[derive(Parser)]
    struct Update {
        #[command(flatten)]
        args: ChangedPlacementArgs,
    }

    fn words(line: &str) -> Vec<&str> {
        std::iter::once("x")
            .chain(line.split_whitespace())
            .collect()
    }

    fn create(line: &str) -> Result<TaskTemplate, String> {
        let args = Create::try_parse_from(words(line))
            .map_err(|error| error.to_string())?
            .args;
        let mut template = TaskTemplate::default();
        args.apply(&mut template)
            .map_err(|error| error.to_string())?;
        Ok(template)
    }

    fn update(template: &mut TaskTemplate, line: &str) -> Result<(), String> {
        let args = Update::try_parse_from(words(line))
            .map_err(|error| error.to_string())?
            .args;
        args.apply(template).map_err(|error| error.to_string())
    }

    fn spread(label: &str) -> Value {
        json!({"Spread": {"SpreadDescriptor": label}})
    }

    fn discrete(kind: &str, value: u64) -> Value {
        json!({"DiscreteResourceSpec": {"Kind": kind, "Value": value}})
    }

    #[test]
    fn a_new_service_is_as_dockers_client_sends_it() {
        assert_eq!(create(""), Ok(TaskTemplate::default()));
        let line = "--placement-pref spread=node.labels.zone --placement-pref spread=engine.labels.rack --generic-resource gpu=2";
        let want = json!({"Placement": {"Preferences": [spread("node.labels.zone"), spread("engine.labels.rack")]},
            "Resources": {"Reservations": {"GenericResources": [discrete("gpu", 2)]}}});
        assert_eq!(create(line), Ok(read_value(want).unwrap()));
    }

    #[test]
    fn an_update_changes_what_it_names() {
        let mut spec = TaskTemplate::default();
        update(
            &mut spec,
            "--placement-pref-add spread=node.labels.a --placement-pref-add spread=node.labels.b",
        )
        .unwrap();
        update(
            &mut spec,
            "--placement-pref-rm spread=node.labels.a --placement-pref-add spread=node.labels.c",
        )
        .unwrap();
        assert_eq!(
            json!(spec.placement.preferences),
            json!([spread("node.labels.b"), spread("node.labels.c")])
        );
        update(
            &mut spec,
            "--generic-resource-add gpu=2 --generic-resource-add ssd=1",
        )
        .unwrap();
        update(
            &mut spec,
            "--generic-resource-add gpu=3 --generic-resource-rm ssd",
        )
        .unwrap();
        assert_eq!(
            json!(spec.resources.reservations.generic_resources),
            json!([discrete("gpu", 3)])
        );
        let error = update(&mut spec, "--generic-resource-rm ssd").unwrap_err();
        assert!(
            error.contains("could not find generic-resource `ssd` to remove it"),
            "{error}"
        );
    }

    #[test]
    fn malformed_placement_flags_are_refused() {
        for (line, reason) in [
            (
                "--placement-pref zone",
                r#"placement preference must be of the format "<strategy>=<arg>""#,
            ),
            (
                "--placement-pref pack=node.labels.a",
                "unsupported placement preference pack (only spread is supported)",
            ),
            (
                "--generic-resource gpu",
                "incorrect term gpu, missing '=' or malformed expression",
            ),
            (
                "--generic-resource gpu=UUID",
                "Named Generic Resources is not supported for service create or update",
            ),
        ] {
            let error = create(line).unwrap_err();
            assert!(error.contains(reason), "{line}: {error}");
        }
    }
}
