//! Volumes in the format of Docker's API. Source: Docker Engine API v1.50.

use serde_json::{Value, json};
use shoal_containers::driver::volumes::VolumeInfo;

/// Renders a volume. `users` is the number of containers that mount it; `None` if they were not counted.
pub(crate) fn volume(volume: &VolumeInfo, users: Option<usize>) -> Value {
    let mut rendered = json!({
        "CreatedAt": volume.created.to_string(),
        "Driver": "local",
        "Labels": volume.settings.labels,
        "Mountpoint": volume.path.display().to_string(),
        "Name": volume.name,
        "Options": Some(&volume.settings.options).filter(|options| !options.is_empty()),
        "Scope": "local",
    });
    if let (Some(users), Some(bytes)) = (users, volume.bytes) {
        rendered["UsageData"] = json!({"RefCount": users, "Size": bytes});
    }
    rendered
}
