//! Mounts of a service. Source: docker/cli, `convert/volume.go`.

use serde_json::{Value as Json, json};

use super::{Namespace, strings};
use crate::error::Fault;

/// The objects with settings for one kind of mount each.
const OPTIONS: [&str; 5] = ["bind", "cluster", "image", "tmpfs", "volume"];

pub(super) fn convert(space: &Namespace<'_>, tree: &Json, service: &Json) -> Result<Vec<Json>, Fault> {
    let mounts = service["volumes"].as_array().into_iter().flatten().enumerate();
    mounts.map(|(place, mount)| one(space, tree, mount).map_err(|fault| fault.at(place).within("volumes"))).collect()
}

fn one(space: &Namespace<'_>, tree: &Json, mount: &Json) -> Result<Json, Fault> {
    let kind = mount["type"].as_str().filter(|kind| !kind.is_empty()).unwrap_or("volume");
    let source = mount["source"].as_str().unwrap_or_default();
    if !["bind", "volume", "tmpfs"].contains(&kind) {
        return Err(Fault::new(0, format!("mounts of type {kind} are not supported: use volume, bind or tmpfs")));
    }
    if let Some(other) = OPTIONS.iter().find(|other| **other != kind && !mount[**other].is_null()) {
        return Err(Fault::new(0, format!("{other} options are incompatible with type {kind}")));
    }
    let mut converted = json!({"Type": kind, "Source": source, "Target": mount["target"], "ReadOnly": mount["read_only"],
        "Consistency": mount["consistency"]});
    match kind {
        "tmpfs" if !source.is_empty() => return Err(Fault::new(0, "invalid tmpfs source, source must be empty")),
        "tmpfs" => {
            if let Some(options) = mount.get("tmpfs") {
                converted["TmpfsOptions"] = json!({"SizeBytes": options["size"]});
            }
        }
        "bind" => {
            if let Some(options) = mount.get("bind") {
                converted["BindOptions"] = json!({"Propagation": options["propagation"]});
            }
        }
        _ if source.is_empty() => {}
        _ => {
            let Some(volume) = tree["volumes"].get(source) else {
                return Err(Fault::new(
                    0,
                    format!("undefined volume '{source}': define it under the top-level volumes"),
                ));
            };
            converted["Source"] = space.name_of(source, volume).into();
            let mut options = json!({"NoCopy": mount["volume"]["nocopy"], "Subpath": mount["volume"]["subpath"]});
            if volume["external"] != true {
                options["Labels"] = json!(space.labels(&volume["labels"]));
                if !volume["driver"].is_null() || !volume["driver_opts"].is_null() {
                    options["DriverConfig"] =
                        json!({"Name": volume["driver"], "Options": strings(&volume["driver_opts"])});
                }
            }
            converted["VolumeOptions"] = options;
        }
    }
    Ok(converted)
}
