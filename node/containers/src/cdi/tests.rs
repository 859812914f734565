use std::assert_matches;

use super::*;

const GPUS: &str = "---
cdiVersion: 0.5.0
kind: nvidia.com/gpu
devices:
  - name: \"0\"
    containerEdits:
      deviceNodes: [{path: /dev/nvidia0}]
  - name: 1
    containerEdits:
      deviceNodes: [{path: /dev/nvidia1, major: 195, minor: 1, fileMode: 438}]
containerEdits:
  env: [NVIDIA_VISIBLE_DEVICES=void]
  hooks:
    - {hookName: createContainer, path: /usr/bin/nvidia-cdi-hook, args: [nvidia-cdi-hook, update-ldcache]}
";

/// Reads the directories `a` and `b` with these files.
fn registry(files: &[(&str, &str)]) -> Registry {
    let root = tempfile::tempdir().unwrap();
    for (name, text) in files {
        let path = root.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
    Registry::read(&["a", "b"].map(|name| root.path().join(name)))
}

#[test]
fn the_common_edits_of_a_file_apply_once() {
    let registry = registry(&[("a/nvidia.yaml", GPUS)]);
    assert_eq!(registry.problems, [""; 0]);

    let edits = registry.edits(&Vec::from_iter(registry.names())).unwrap();
    assert_eq!(edits.env, ["NVIDIA_VISIBLE_DEVICES=void"]);
    assert_eq!((edits.hooks.len(), edits.device_nodes.len()), (1, 2));
    assert!(registry.edits(&["nvidia.com/gpu=2".to_owned()]).is_err());
}

#[test]
fn a_later_directory_replaces_a_device() {
    let later = r#"{"kind": "nvidia.com/gpu", "devices": [{"name": "0", "containerEdits": {"env": ["NEW=1"]}}]}"#;
    let registry = registry(&[("a/nvidia.yaml", GPUS), ("b/nvidia.json", later)]);

    assert_eq!(registry.names().len(), 2);
    assert_eq!(
        registry
            .edits(&["nvidia.com/gpu=0".to_owned()])
            .unwrap()
            .env,
        ["NEW=1"]
    );
}

#[test]
fn a_bad_file_is_named_and_hides_no_other() {
    for (text, want) in [
        ("kind: [", "z.yaml"),
        (
            "kind: gpu\ndevices: [{name: a, containerEdits: {}}]",
            "'gpu=a' is not of the form",
        ),
        (
            "kind: a.b/c\ndevices: [{name: a, containerEdits: {netDevices: []}}]",
            "netDevices",
        ),
        (GPUS, "has the device nvidia.com/gpu=0 too"),
    ] {
        let registry = registry(&[
            ("a/nvidia.yaml", GPUS),
            ("a/z.yaml", text),
            ("a/notes.txt", "["),
        ]);
        assert_eq!(registry.names().len(), 2);
        assert_matches!(&registry.problems[..], [only] if only.contains(want),
            "{:?}",
            registry.problems
        );
    }
}
