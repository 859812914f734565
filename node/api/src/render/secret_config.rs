//! Secrets and configs in the format of Docker's API.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use shoal_protocol::docker_api::{File, FileBody, Version};
use shoal_protocol::object::{FileSpec, Kind};

use crate::snapshot::ObjectView;

/// Renders a secret, without its data, or a config.
pub(crate) fn secret_or_config(kind: Kind, view: &ObjectView) -> File {
    // The spec was valid when it was accepted. One that a newer version accepted may not be readable here.
    let spec = FileSpec {
        name: view.head.name.clone(),
        ..FileSpec::read(&view.head.spec).unwrap_or_default()
    };
    let data = (kind == Kind::Config).then(|| STANDARD.encode(&view.data));

    File {
        id: view.id.to_string(),
        version: Version {
            index: view.head.index,
        },
        created_at: view.head.created.to_string(),
        updated_at: view.head.updated.to_string(),
        spec: FileBody::new(spec, data),
    }
}
