use serde_json::Value;

use super::*;

/// Returns the request that `docker service create --name plain lab/web:1` of Docker 28.2 sends, with `patch` merged
/// into it.
fn spec(patch: &str) -> String {
    let mut base = serde_json::json!({
        "Name": "plain", "Labels": {}, "TaskTemplate": {
            "ContainerSpec": {"Image": "lab/web:1", "Init": false, "DNSConfig": {}, "Isolation": "default"},
            "Resources": {"Limits": {}, "Reservations": {}}, "Placement": {}, "ForceUpdate": 0, "Runtime": "container"},
        "Mode": {"Replicated": {}}, "EndpointSpec": {"Mode": "vip"}
    });
    overlay(&mut base, serde_json::from_str(patch).unwrap());
    base.to_string()
}

fn overlay(base: &mut Value, patch: Value) {
    match (base, patch) {
        (Value::Object(base), Value::Object(patch)) => {
            for (name, member) in patch {
                overlay(base.entry(name).or_insert(Value::Null), member);
            }
        }
        (base, patch) => *base = patch,
    }
}

#[test]
fn supported_fields_pass() {
    for patch in [
        "{}",
        r#"{"Labels":{"a":"b"},"TaskTemplate":{"ContainerSpec":{"Labels":{"c":"d"},"Env":["A=1"],"Args":["x"],"ReadOnly":true}}}"#,
        r#"{"TaskTemplate":{"ContainerSpec":{"Privileges":{"CredentialSpec":null,"SELinuxContext":null,"NoNewPrivileges":false}}}}"#,
        r#"{"TaskTemplate":{"ContainerSpec":{"Privileges":{"Seccomp":{"Mode":"unconfined"},"AppArmor":{"Mode":"disabled"}}}}}"#,
        r#"{"TaskTemplate":{"Networks":[],"LogDriver":null,"ContainerSpec":{"Mounts":null,"Healthcheck":{},"OomScoreAdj":0}}}"#,
        r#"{"TaskTemplate":{"Resources":{"Limits":{"MemoryBytes":4194304,"NanoCPUs":1000000,"Pids":5}}}}"#,
        r#"{"TaskTemplate":{"Placement":{"Constraints":["node.role == worker"],"MaxReplicas":2}}}"#,
        r#"{"TaskTemplate":{"Placement":{"Preferences":[{"Spread":{"SpreadDescriptor":"node.labels.zone"}}]}}}"#,
        r#"{"TaskTemplate":{"Resources":{"Reservations":{"GenericResources":[{"DiscreteResourceSpec":{"Kind":"gpu","Value":2}}]}}}}"#,
        r#"{"TaskTemplate":{"RestartPolicy":{"Condition":"on-failure","Delay":1,"MaxAttempts":3}}}"#,
        r#"{"Mode":{"Replicated":null,"Global":{}}}"#,
        r#"{"Mode":{"Replicated":null,"GlobalJob":{}}}"#,
        r#"{"Mode":{"Replicated":null,"ReplicatedJob":{"MaxConcurrent":2,"TotalCompletions":5}}}"#,
        r#"{"UpdateConfig":{"Parallelism":0,"FailureAction":"continue","Order":"start-first","MaxFailureRatio":0.5}}"#,
        r#"{"UpdateConfig":{"FailureAction":"rollback"}}"#,
        r#"{"RollbackConfig":{"Parallelism":2,"FailureAction":"continue","MaxFailureRatio":0.1,"Order":"start-first"}}"#,
        r#"{"EndpointSpec":{"Mode":"dnsrr","Ports":[{"TargetPort":80,"PublishedPort":8080,"PublishMode":"host"}]}}"#,
        r#"{"Name":"st_web"}"#,
        // These settings are accepted by Docker's engine and have no effect here: they are either kept and shown, or
        // dropped.
        r#"{"Novelty":{"A":1},"TaskTemplate":{"Placement":{"Novelty":true,"Preferences":[{"Spread":{"SpreadDescriptor":"node.id"}}]}}}"#,
        r#"{"TaskTemplate":{"ContainerSpec":{"Isolation":"hyperv","OpenStdin":true,"Privileges":{"SELinuxContext":{"Disable":true}}}}}"#,
        r#"{"TaskTemplate":{"Networks":[{"Target":"ov","DriverOpts":{"a":"b"}}]},"EndpointSpec":{"Mode":"magic"}}"#,
        r#"{"TaskTemplate":{"Resources":{"Reservations":{"GenericResources":[{"NamedResourceSpec":{"Kind":"gpu","Value":"a"}}]}}}}"#,
        r#"{"TaskTemplate":{"ContainerSpec":{"Mounts":[{"Type":"bind","Source":"/a","Target":"/b","ReadOnly":true,
            "Consistency":"default","BindOptions":{"Propagation":"rshared","NonRecursive":true,"CreateMountpoint":false}},
            {"Type":"volume","Source":"vv","Target":"/v","VolumeOptions":{"NoCopy":true,"Labels":{"a":"b"},"DriverConfig":
            {"Name":"local","Options":{}}}},{"Type":"volume","Target":"/anonymous"},{"Type":"tmpfs","Target":"/t",
            "TmpfsOptions":{"SizeBytes":1048576,"Mode":511}}]}}}"#,
    ] {
        let read = ServiceSpec::parse(&spec(patch));
        assert!(read.is_ok(), "{patch}: {read:?}");
    }
}

#[test]
fn jobs_that_make_no_sense_are_refused() {
    for (patch, want) in [
        (
            r#"{"Mode":{"GlobalJob":{}}}"#,
            "must specify only one service mode",
        ),
        (
            r#"{"Mode":{"Replicated":null,"ReplicatedJob":{"TotalCompletions":100001}}}"#,
            "100001 completions exceed the limit of 100000",
        ),
        (
            r#"{"Mode":{"Replicated":null,"ReplicatedJob":{"TotalCompletions":1,"MaxConcurrent":0}}}"#,
            "MaxConcurrent must be at least 1, or the job would never complete",
        ),
        (
            r#"{"Mode":{"Replicated":null,"GlobalJob":{}},"UpdateConfig":{}}"#,
            "Jobs may not have an update config",
        ),
        (
            r#"{"Mode":{"Replicated":null,"ReplicatedJob":{}},"RollbackConfig":{}}"#,
            "Jobs may not have a rollback config",
        ),
    ] {
        assert_eq!(
            ServiceSpec::parse(&spec(patch)),
            Err(SpecError::Invalid(want.to_owned())),
            "{patch}"
        );
    }
}

#[test]
fn placement_and_resources_that_make_no_sense_are_refused() {
    for (patch, want) in [
        (
            r#"{"TaskTemplate":{"Placement":{"Preferences":[{},{},{},{},{},{},{},{},{}]}}}"#,
            "9 placement preferences exceed the limit of 8",
        ),
        (
            r#"{"TaskTemplate":{"Resources":{"Reservations":{"GenericResources":[{"DiscreteResourceSpec":{"Kind":"gpu","Value":-1}}]}}}}"#,
            "cannot ask for negative resource gpu",
        ),
    ] {
        assert_eq!(
            ServiceSpec::parse(&spec(patch)),
            Err(SpecError::Invalid(want.to_owned())),
            "{patch}"
        );
    }
}

#[test]
fn invalid_specs_are_refused() {
    for (patch, want) in [
        (
            r#"{"Name":"badname!"}"#,
            "name must be valid as a DNS name component",
        ),
        (
            r#"{"Name":""}"#,
            "name must be valid as a DNS name component",
        ),
        (
            r#"{"Name":"-a"}"#,
            "name must be valid as a DNS name component",
        ),
        (
            r#"{"Name":"a.b"}"#,
            "name must be valid as a DNS name component",
        ),
        (
            r#"{"TaskTemplate":{"ContainerSpec":{"Image":""}}}"#,
            "ContainerSpec: image reference must be provided",
        ),
        (
            r#"{"RollbackConfig":{"FailureAction":"rollback"}}"#,
            "unrecognized rollback failure action rollback",
        ),
        (
            r#"{"TaskTemplate":{"ContainerSpec":null}}"#,
            "ContainerSpec: image reference must be provided",
        ),
        (
            r#"{"TaskTemplate":{"Resources":{"Limits":{"MemoryBytes":1024}}}}"#,
            "invalid memory value 1024: Must be at least 4MiB",
        ),
        (
            r#"{"TaskTemplate":{"Resources":{"Reservations":{"NanoCPUs":1000}}}}"#,
            "invalid cpu value 0.000001: Must be at least 0.001",
        ),
        (
            r#"{"TaskTemplate":{"Placement":{"Constraints":["node.role"]}}}"#,
            "constraint expected one operator from ==, !=",
        ),
        (
            r#"{"Mode":{"Replicated":{},"Global":{}}}"#,
            "must specify only one service mode",
        ),
        (
            r#"{"Mode":{"Replicated":{"Replicas":100001}}}"#,
            "100001 replicas exceed the limit of 100000",
        ),
        (
            r#"{"UpdateConfig":{"MaxFailureRatio":1.5}}"#,
            "TaskSpec: update-maxfailureratio cannot be less than 0 or bigger than 1",
        ),
        (
            r#"{"EndpointSpec":{"Mode":"dnsrr","Ports":[{"TargetPort":80,"PublishedPort":80}]}}"#,
            "EndpointSpec: port published with ingress mode can't be used with dnsrr mode",
        ),
        (
            r#"{"EndpointSpec":{"Ports":[{"TargetPort":80,"PublishedPort":80},{"TargetPort":81,"PublishedPort":80}]}}"#,
            "EndpointSpec: duplicate published ports provided",
        ),
        (
            r#"{"EndpointSpec":{"Ports":[{"PublishedPort":80}]}}"#,
            "EndpointSpec: target port must be provided",
        ),
        (
            r#"{"TaskTemplate":{"ContainerSpec":{"Mounts":[{"Type":"bind","Source":"a","Target":"/b"}]}}}"#,
            "invalid bind mount source, must be an absolute path: a",
        ),
    ] {
        assert_eq!(
            ServiceSpec::parse(&spec(patch)),
            Err(SpecError::Invalid(want.to_owned())),
            "{patch}"
        );
    }
    let long = format!(r#"{{"Name":"{}"}}"#, "a".repeat(64));
    assert_eq!(
        ServiceSpec::parse(&spec(&long)).unwrap_err().to_string(),
        "name must be 63 characters or fewer"
    );
    for (json, want) in [
        ("[]", "spec is not a JSON object"),
        ("{", "spec is not JSON"),
        (
            &spec(r#"{"TaskTemplate":{"RestartPolicy":{"Delay":-1}}}"#),
            "spec is malformed",
        ),
        (
            &spec(r#"{"TaskTemplate":{"RestartPolicy":{"Condition":"x"}}}"#),
            "spec is malformed",
        ),
        (
            &spec(r#"{"EndpointSpec":{"Ports":[{"TargetPort":70000}]}}"#),
            "spec is malformed",
        ),
        (&spec(r#"{"TaskTemplate":"x"}"#), "spec is malformed"),
        (
            &spec(r#"{"UpdateConfig":{"FailureAction":"cry"}}"#),
            "spec is malformed: UpdateConfig.FailureAction: unknown variant `cry`",
        ),
        (
            &spec(r#"{"UpdateConfig":{"Order":"none"}}"#),
            "spec is malformed: UpdateConfig.Order: unknown variant `none`",
        ),
        (
            &" ".repeat(SPEC_BYTES_MAX + 1),
            "spec of 262145 bytes is larger",
        ),
    ] {
        let error = ServiceSpec::parse(json).unwrap_err().to_string();
        assert!(error.starts_with(want), "{error}");
    }
}

#[test]
fn unsupported_fields_are_refused_by_name() {
    let container = |field: &str| format!(r#"{{"TaskTemplate":{{"ContainerSpec":{{{field}}}}}}}"#);
    let mount = |fields: &str| container(&format!(r#""Mounts":[{{{fields},"Target":"/d"}}]"#));
    for (patch, want) in [
        (
            r#"{"TaskTemplate":{"Runtime":"plugin"}}"#.to_owned(),
            "task runtimes other than 'container' are",
        ),
        (
            r#"{"EndpointSpec":{"Ports":[{"TargetPort":53,"Protocol":"sctp"}]}}"#.to_owned(),
            "sctp ports are",
        ),
        (
            container(r#""Privileges":{"Seccomp":{"Mode":"custom","Profile":"e30="}}"#),
            "custom seccomp profiles are",
        ),
        (
            container(r#""Privileges":{"SELinuxContext":{"Type":"x"}}"#),
            "SELinux labels are",
        ),
        (
            r#"{"TaskTemplate":{"Resources":{"SwapBytes":1}}}"#.to_owned(),
            "swap limits are",
        ),
        (
            mount(r#""Type":"npipe","Source":"a""#),
            "mounts of type 'npipe' are",
        ),
        (
            mount(r#""Type":"cluster","Source":"csi-v""#),
            "mounts of type 'cluster' are",
        ),
        (
            mount(r#""Type":"image","Source":"i""#),
            "mounts of type 'image' are",
        ),
    ] {
        assert_eq!(
            ServiceSpec::parse(&spec(&patch)),
            Err(SpecError::Unsupported(want.to_owned())),
            "{patch}"
        );
    }
}

#[test]
fn networks_of_the_service_count_where_the_template_names_none() {
    for (networks, want) in [("", "b"), (r#""Networks":[{"Target":"a"}]"#, "a")] {
        let spec = format!(r#"{{"TaskTemplate":{{{networks}}},"Networks":[{{"Target":"b"}}]}}"#);
        let spec = ServiceSpec::read(&spec).unwrap();
        assert_eq!(
            (&*spec.networks()[0].target, spec.template().networks.len()),
            (want, 1)
        );
        assert!(
            spec.to_json().ends_with(r#""Networks":[{"Target":"b"}]}"#),
            "they are shown where they were written"
        );
    }
}

#[test]
fn an_update_policy_with_gaps_is_filled_in() {
    let spec = ServiceSpec::parse(&spec(
        r#"{"UpdateConfig":{"Parallelism":2,"FailureAction":"","Monitor":0}}"#,
    ))
    .unwrap();
    assert_eq!(
        spec.update_policy(),
        UpdateConfig {
            parallelism: 2,
            ..UpdateConfig::swarm_default()
        }
    );
}

#[test]
fn a_spec_is_the_same_after_it_was_written_and_read() {
    let sent = r#"{"name":"web","labels":{"a":null},"version":7,"Networks":[{"target":"n1"}],"TaskTemplate":{"ContainerSpec":{"image":"x",
        "Env":["A=1",null],"TTY":null,"DNSConfig":{}},"Resources":{},"RestartPolicy":null},"Mode":{"replicated":{"replicas":2}},
        "UpdateConfig":{"Order":null,"parallelism":3}}"#;
    let read = ServiceSpec::parse(sent).unwrap();
    let want = serde_json::json!({"Name": "web", "Labels": {"a": ""}, "TaskTemplate": {"ContainerSpec": {"Image": "x", "Env": ["A=1", ""],
        "DNSConfig": {}, "Isolation": "default"}, "Resources": {}, "ForceUpdate": 0}, "Networks": [{"Target": "n1"}],
        "Mode": {"Replicated": {"Replicas": 2}}, "UpdateConfig": {"Parallelism": 3, "FailureAction": "pause", "MaxFailureRatio": 0,
        "Order": "stop-first"}});
    assert_eq!(
        serde_json::from_str::<Value>(&read.to_json()).unwrap(),
        want
    );
    assert_eq!(ServiceSpec::parse(&read.to_json()), Ok(read));
}
