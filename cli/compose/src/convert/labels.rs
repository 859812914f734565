//! The labels of a service itself, as opposed to those of its containers.

use shoal_protocol::Kind;
use shoal_protocol::http::labels::rename_files;
use shoal_protocol::labels::{self, Place, ValueType};

use super::{Context, Section};
use crate::error::Fault;
use crate::model::{Labels, Service};

/// Returns `deploy.labels`, plus any of shoal's service-only labels that are under `labels`. Compose has only one place
/// for labels, so its users write them there.
pub(super) fn convert(context: &Context<'_>, service: &Service) -> Result<Labels, Fault> {
    let mut all = context.labels(&service.deploy().labels);
    for (name, value) in &service.labels {
        if !is_service_label(name) {
            continue;
        }
        let effective = all.entry(name.clone()).or_insert_with(|| value.clone());
        if effective != value {
            let reason =
                format!("{name} has a different value in deploy.labels; remove one of them");
            return Err(Fault::new(reason).within("labels"));
        }
    }

    rename_files(&mut all, |kind, name| {
        let (section, defined) = if kind == Kind::Secret {
            (Section::Secrets, &context.project.secrets)
        } else {
            (Section::Configs, &context.project.configs)
        };
        defined
            .contains_key(name)
            .then(|| context.file_name(section, name))
    });
    Ok(all)
}

/// Reports whether `name` is one of shoal's labels that users set on a service.
fn is_service_label(name: &str) -> bool {
    labels::find(name)
        .is_some_and(|label| label.place == Place::Service && label.value != ValueType::Internal)
}
