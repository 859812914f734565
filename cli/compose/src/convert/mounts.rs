//! The mounts of a service: `volumes`, `tmpfs` and `shm_size`. Source: docker/cli, `convert/volume.go`.

use std::collections::BTreeSet;

use serde_json::{Value as Json, json};
use shoal_protocol::spec::mount::clean_path;
use shoal_protocol::units::Bytes;

use super::Context;
use crate::error::Fault;
use crate::legacy::{Effect, Legacy};
use crate::stack::Bind;
use crate::tree::{INHERITS_NAME, SHORT_SYNTAX, WRITTEN_SOURCE, items, strings, text, texts};

/// The keys with the options of one type of mount each.
const OPTIONS: [&str; 5] = ["bind", "cluster", "image", "tmpfs", "volume"];

pub(super) fn convert(
    context: &Context<'_>,
    service: &Json,
    legacy: &mut Legacy,
) -> Result<Vec<Json>, Fault> {
    let mut mounts = Vec::new();
    for (index, entry) in items(&service["volumes"]).enumerate() {
        mounts.push(mount(context, entry).map_err(|fault| fault.at(index).within("volumes"))?);
        let key = text(&entry["source"]);
        let scoped = format!("{}_{key}", context.project.name);
        if context.tree["volumes"][key][INHERITS_NAME] == true
            && context.name("volumes", key) != scoped
        {
            legacy
                .volumes
                .insert(text(&entry["target"]).to_owned(), scoped);
        }
    }
    let mut targets: BTreeSet<String> = mounts
        .iter()
        .map(|mount| clean_path(text(&mount["Target"])))
        .collect();
    let shm = service["shm_size"]
        .as_str()
        .filter(|size| *size != "0")
        .map(|size| format!("/dev/shm:size={size},mode=1777"));
    let entries = texts(&service["tmpfs"]).map(|entry| ("tmpfs", entry));
    for (key, entry) in entries.chain(shm.as_deref().map(|entry| ("shm_size", entry))) {
        let (target, options) = entry.split_once(':').unwrap_or((entry, ""));
        // Files for Swarm repeat such a mount under `volumes`, because `docker stack` ignores these keys.
        if targets.insert(clean_path(target)) {
            mounts.push(tmpfs(target, options).map_err(|fault| fault.within(key))?);
            legacy.ignored.push((key, Effect::Mount(target.to_owned())));
        }
    }
    Ok(mounts)
}

/// Returns the bind mounts of a service.
pub(super) fn binds(service: &Json) -> Vec<Bind> {
    let bind = |mount: &Json| Bind {
        source: text(&mount["source"]).to_owned(),
        written: text(&mount[WRITTEN_SOURCE]).to_owned(),
        target: text(&mount["target"]).to_owned(),
        is_relative: mount[WRITTEN_SOURCE] != mount["source"],
        create_host_path: mount[SHORT_SYNTAX] == true
            || mount
                .get("bind")
                .is_some_and(|bind| bind["create_host_path"] != false),
        read_only: mount["read_only"] == true,
    };
    items(&service["volumes"])
        .filter(|mount| mount["type"] == "bind")
        .map(bind)
        .collect()
}

fn mount(context: &Context<'_>, mount: &Json) -> Result<Json, Fault> {
    let kind = mount["type"].as_str().unwrap_or("volume");
    let source = text(&mount["source"]);
    if !["bind", "volume", "tmpfs"].contains(&kind) {
        return Err(Fault::new(format!(
            "mounts of type {kind} are not supported: use volume, bind or tmpfs"
        )));
    }
    if let Some(other) = OPTIONS
        .iter()
        .find(|other| **other != kind && !mount[**other].is_null())
    {
        return Err(Fault::new(format!(
            "{other} options are incompatible with type {kind}; remove them"
        )));
    }
    let mut converted = json!({"Type": kind, "Source": source, "Target": mount["target"],
        "ReadOnly": mount["read_only"], "Consistency": mount["consistency"]});
    let options = &mount[kind];
    match kind {
        "volume" if !source.is_empty() => {
            let volume = context.definition("volumes", source)?;
            converted["Source"] = context.name("volumes", source).into();
            converted["VolumeOptions"] = volume_options(context, volume, options);
        }
        "tmpfs" if !options.is_null() => {
            converted["TmpfsOptions"] =
                json!({"SizeBytes": options["size"], "Mode": options["mode"]});
        }
        "bind" if !options.is_null() => {
            converted["BindOptions"] = json!({"Propagation": options["propagation"],
                "NonRecursive": options["recursive"] == "disabled"});
            if options["recursive"] == "writable" {
                return Err(Fault::new(
                    "'recursive: writable' is not supported; mount the writable directories separately",
                ));
            }
        }
        _ => {}
    }
    Ok(converted)
}

fn volume_options(context: &Context<'_>, volume: &Json, options: &Json) -> Json {
    let mut converted = json!({"NoCopy": options["nocopy"], "Subpath": options["subpath"]});
    if volume["external"] != true {
        converted["Labels"] = json!(context.labels(&volume["labels"]));
        if !volume["driver"].is_null() || !volume["driver_opts"].is_null() {
            converted["DriverConfig"] =
                json!({"Name": volume["driver"], "Options": strings(&volume["driver_opts"])});
        }
    }
    converted
}

/// Converts a tmpfs with the options of `docker run --tmpfs`.
fn tmpfs(target: &str, options: &str) -> Result<Json, Fault> {
    let mut mount = json!({"Type": "tmpfs", "Target": target});
    let mut others = Vec::new();
    for option in options.split(',') {
        let invalid = |example: &str| {
            Fault::new(format!(
                "'{option}' is not supported; write it like {example}"
            ))
        };
        match option.splitn(2, '=').collect::<Vec<_>>()[..] {
            ["" | "defaults" | "rw" | "noexec" | "nosuid" | "nodev"] => {}
            ["ro"] => mount["ReadOnly"] = true.into(),
            ["size", size] if !size.ends_with('%') => {
                mount["TmpfsOptions"]["SizeBytes"] = size
                    .parse::<Bytes>()
                    .map_err(|_| invalid("size=64m"))?
                    .0
                    .into();
            }
            ["mode", mode] => {
                mount["TmpfsOptions"]["Mode"] = u32::from_str_radix(mode, 8)
                    .map_err(|_| invalid("mode=1777"))?
                    .into();
            }
            ref other => others.push(json!(other)),
        }
    }
    if !others.is_empty() {
        mount["TmpfsOptions"]["Options"] = others.into();
    }
    Ok(mount)
}
