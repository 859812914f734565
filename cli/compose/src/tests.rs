use std::collections::BTreeMap;
use std::io::ErrorKind;

use serde_json::{Value as Json, json};
use sha2::{Digest, Sha256};

use super::*;
use crate::schema::Kind;

mod compose_keys;
mod differences;
mod mutated_files;
mod pre_start;
mod reading;

/// A project in `/srv/app`.
struct Case {
    files: Vec<String>,
    contents: BTreeMap<String, Result<String, ErrorKind>>,
}

impl Case {
    fn of(texts: &[&str]) -> Self {
        let files: Vec<String> = ('a'..='z')
            .take(texts.len())
            .map(|letter| format!("{letter}.yml"))
            .collect();
        let contents = files
            .iter()
            .zip(texts)
            .map(|(name, text)| (format!("/srv/app/{name}"), Ok((*text).to_owned())));
        Self {
            contents: contents.collect(),
            files,
        }
    }

    fn with(mut self, path: &str, text: &str) -> Self {
        self.contents.insert(path.to_owned(), Ok(text.to_owned()));
        self
    }

    fn load<T>(&self, load: impl Fn(&Request<'_>) -> Result<T, ComposeError>) -> Result<T, String> {
        let environment = [("HOME", "/root"), ("SET", "1"), ("PASSWORD", "p")];
        let request = Request {
            files: &self.files,
            env_files: &[],
            profiles: &[],
            name: Some("st"),
            project_directory: None,
            working_directory: "/srv/app",
            environment: &environment
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .into(),
            interpolates: true,
            read_file: &|path| {
                Ok(self
                    .contents
                    .get(path)
                    .ok_or(ErrorKind::NotFound)?
                    .clone()?
                    .into_bytes())
            },
        };
        load(&request).map_err(|error| error.to_string())
    }

    fn config(&self) -> String {
        self.load(config).unwrap().0
    }

    fn stack(&self) -> Result<(Stack, Vec<String>), String> {
        self.load(stack)
    }

    fn warnings(&self) -> String {
        self.stack().unwrap().1.join("\n")
    }

    /// Asserts that a warning has this text; for an empty text, that there is none.
    fn assert_warning(&self, want: &str) {
        let warnings = self.warnings();
        assert!(
            warnings.contains(want) && warnings.is_empty() == want.is_empty(),
            "{:?}: {warnings}",
            self.contents
        );
    }

    fn container(&self) -> Json {
        self.spec()["TaskTemplate"]["ContainerSpec"].take()
    }

    /// Returns the spec of the only service.
    fn spec(&self) -> Json {
        let (stack, _) = self.stack().unwrap_or_else(|error| panic!("{error}"));
        assert_eq!(stack.services.len(), 1);
        json!(stack.services[0].spec)
    }

    fn refusal(&self) -> String {
        self.stack()
            .err()
            .unwrap_or_else(|| panic!("accepted: {:?}", self.contents))
    }
}

/// Returns a file with one service that has these further keys.
fn web(keys: &str) -> String {
    format!(
        "services:\n  web:\n    image: a\n{}",
        keys.lines()
            .map(|line| format!("    {line}\n"))
            .collect::<String>()
    )
}

/// The expected documents have the layout of `docker stack config` of client 28.5.2, and the values of Compose.
#[test]
fn files_are_printed_in_the_layout_of_dockers_client() {
    let files = [
        include_str!("../tests/files/whole.yml"),
        include_str!("../tests/files/over.yml"),
    ];
    let variables = "Q=1\nQUOTED=\"x y\"\n# none\nEMPTY=\n";
    let whole = Case::of(&files[..1])
        .with("/srv/app/web.env", variables)
        .config();
    assert_eq!(whole, include_str!("../tests/files/whole.out"));
    let merged = Case::of(&files)
        .with("/srv/app/web.env", variables)
        .config();
    assert_eq!(merged, include_str!("../tests/files/merged.out"));
    // What is printed says the same again.
    let again = Case::of(&[&whole.replace("    env_file:\n      - web.env\n", "")]).config();
    assert_eq!(again, whole.replace("    env_file:\n      - web.env\n", ""));
}

/// `tests/stacks/printed.txt` has the SHA-256 of what Docker's client 28.5.2 prints for each file, with the directory
/// `/srv`: `env -i HOME=/root docker stack config -c FILE | sed "s|$PWD|/srv|" | sha256sum`.
#[test]
fn fifty_stacks_are_read_as_by_dockers_client() {
    let folder = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/stacks");
    let read = |path: &str| std::fs::read(folder.join(path.trim_start_matches("/srv/")));
    let mut others = Vec::new();
    let printed = String::from_utf8(read("printed.txt").unwrap()).unwrap();
    for (name, want) in printed.lines().filter_map(|line| line.split_once(' ')) {
        let files = &[format!("/srv/{name}")];
        let environment = &BTreeMap::from([("HOME".to_owned(), "/root".to_owned())]);
        let loaded = Case::of(&[]).load(|request| {
            config(&Request {
                files,
                environment,
                read_file: &read,
                ..*request
            })
        });
        // Docker's client keeps `$$` in a default, which breaks the hash of a password.
        let escape = |line: &str| {
            if line.contains(":$apr1$") {
                line.replace('$', "$$")
            } else {
                line.to_owned()
            }
        };
        let text: String = loaded
            .unwrap()
            .0
            .split_inclusive('\n')
            .map(escape)
            .collect();
        // Docker's client drops the address of a port.
        let text: String = text
            .split_inclusive('\n')
            .filter(|line| !line.contains(" host_ip: "))
            .collect();
        if hex::encode(Sha256::digest(&text)) != want {
            others.push(format!("{name}:\n{text}"));
        }
    }
    assert!(printed.lines().count() > 40);
    assert!(others.is_empty(), "{}", others.join("\n"));
}

#[test]
fn a_small_service_is_what_dockers_client_sends() {
    let labels = json!({"com.docker.stack.image": "a", "com.docker.stack.namespace": "st"});
    let own = json!({"com.docker.stack.namespace": "st"});
    let want = json!({"Name": "st_web", "Labels": labels, "Mode": {"Replicated": {}}, "EndpointSpec": {"Mode": "vip"},
        "TaskTemplate": {"ContainerSpec": {"Image": "a", "Labels": own, "Privileges": {}, "Isolation": "default"}, "Resources": {},
            "Placement": {}, "Networks": [{"Target": "st_default", "Aliases": ["web"]}], "ForceUpdate": 0}});
    assert_eq!(Case::of(&[&web("")]).spec(), want);
}

#[test]
fn settings_reach_the_spec() {
    for (keys, pointer, want) in [
        (
            "ports: ['443:4443', '80:8080/udp']",
            "/EndpointSpec/Ports/0/PublishedPort",
            json!(80),
        ),
        (
            "deploy: {endpoint_mode: dnsrr}",
            "/EndpointSpec/Mode",
            json!("dnsrr"),
        ),
        ("deploy: {mode: global}", "/Mode", json!({"Global": {}})),
        (
            "deploy: {mode: replicated-job, replicas: 3}",
            "/Mode/ReplicatedJob/TotalCompletions",
            json!(3),
        ),
        ("scale: 4", "/Mode/Replicated/Replicas", json!(4)),
        (
            "deploy: {update_config: {order: start-first}}",
            "/UpdateConfig/Parallelism",
            json!(1),
        ),
        (
            "deploy: {resources: {limits: {cpus: '0.5'}}}",
            "/TaskTemplate/Resources/Limits",
            json!({"NanoCPUs": 500_000_000}),
        ),
        (
            "mem_limit: 64m\ncpus: 2",
            "/TaskTemplate/Resources/Limits/MemoryBytes",
            json!(64 << 20),
        ),
        (
            "restart: on-failure:3",
            "/TaskTemplate/RestartPolicy/MaxAttempts",
            json!(3),
        ),
        (
            "restart: always",
            "/TaskTemplate/RestartPolicy/Condition",
            json!("any"),
        ),
        (
            "logging: {driver: none}",
            "/TaskTemplate/LogDriver",
            json!({"Name": "none"}),
        ),
        (
            "deploy: {placement: {preferences: [{spread: node.labels.a}]}}",
            "/TaskTemplate/Placement/Preferences/0/Spread/SpreadDescriptor",
            json!("node.labels.a"),
        ),
        (
            "entrypoint: x y\ncommand: [z]",
            "/TaskTemplate/ContainerSpec/Command",
            json!(["x", "y"]),
        ),
        (
            "cap_add: [net_admin, CAP_CHOWN]\ncap_drop: [ALL, CHOWN]",
            "/TaskTemplate/ContainerSpec/CapabilityDrop",
            json!(["ALL"]),
        ),
        (
            "environment: [B=2, A, SET]",
            "/TaskTemplate/ContainerSpec/Env",
            json!(["A", "B=2", "SET=1"]),
        ),
        (
            "extra_hosts: ['a:1.2.3.4', 'b=[::1]']",
            "/TaskTemplate/ContainerSpec/Hosts",
            json!(["1.2.3.4 a", "::1 b"]),
        ),
        (
            "healthcheck: {disable: true}",
            "/TaskTemplate/ContainerSpec/Healthcheck/Test",
            json!(["NONE"]),
        ),
        (
            "healthcheck: {test: curl x, interval: 3s}",
            "/TaskTemplate/ContainerSpec/Healthcheck/Interval",
            json!(3_000_000_000u64),
        ),
        (
            "stop_grace_period: 1m",
            "/TaskTemplate/ContainerSpec/StopGracePeriod",
            json!(60_000_000_000u64),
        ),
        (
            "init: false",
            "/TaskTemplate/ContainerSpec/Init",
            json!(false),
        ),
        (
            "ulimits: {nofile: 5}",
            "/TaskTemplate/ContainerSpec/Ulimits",
            json!([{"Name": "nofile", "Soft": 5, "Hard": 5}]),
        ),
        (
            "secrets: [{source: s, mode: '0440'}]",
            "/TaskTemplate/ContainerSpec/Secrets/0/File/Mode",
            json!(0o440),
        ),
        (
            "group_add: [12]",
            "/TaskTemplate/ContainerSpec/Groups",
            json!(["12"]),
        ),
        (
            "volumes: ['./a:/b:ro']",
            "/TaskTemplate/ContainerSpec/Mounts/0/Source",
            json!("/srv/app/a"),
        ),
        (
            "networks: {default: {aliases: [x]}}",
            "/TaskTemplate/Networks/0/Aliases",
            json!(["x", "web"]),
        ),
    ] {
        let spec = Case::of(&[&(web(keys) + "secrets: {s: {external: true}}\n")]).spec();
        assert_eq!(
            spec.pointer(pointer).unwrap_or(&Json::Null),
            &want,
            "{keys}: {spec}"
        );
    }
}

#[test]
fn objects_have_the_names_and_labels_of_dockers_client() {
    let text = web(
        "networks: [default, in, out, host]\nsecrets: [s, {source: own, mode: 0400}]\nconfigs: [{source: c, target: /c}]\nvolumes: ['v:/v', 'w:/w', 'ext:/n']",
    ) + "networks: {in: {driver_opts: {encrypted: ''}}, out: {external: true}, host: {external: true}, unused: {}}\n\
           secrets: {s: {file: s}, own: {external: true}}\nconfigs: {c: {content: hello, name: c-2, labels: {a: b}}}\n\
           volumes: {v: , w: {name: shared, driver_opts: {type: nfs}}, ext: {external: true}}\n";
    let case = Case::of(&[&text]).with("/srv/app/s", "secret");
    let (stack, _) = case.stack().unwrap();
    assert_eq!(
        stack
            .networks
            .iter()
            .map(|network| &*network.name)
            .collect::<Vec<_>>(),
        ["st_default", "st_in"]
    );
    assert_eq!(stack.networks[1].driver, "overlay");
    assert_eq!(stack.external_networks, ["host", "out"]);
    let [secret, config] = [&stack.secrets, &stack.configs].map(|files| json!(files));
    let stack_label = "com.docker.stack.namespace";
    assert_eq!(
        secret,
        json!([{"Name": "st_s", "Labels": {stack_label: "st"}, "Data": "c2VjcmV0"}])
    );
    assert_eq!(
        config,
        json!([{"Name": "c-2", "Labels": {"a": "b", stack_label: "st"}, "Data": "aGVsbG8="}])
    );
    let container = &json!(stack.services[0].spec)["TaskTemplate"]["ContainerSpec"];
    assert_eq!(
        container["Secrets"][0]["File"],
        json!({"Name": "own", "UID": "", "GID": "0", "Mode": 0o400})
    );
    assert_eq!(container["Secrets"][1]["SecretName"], "st_s");
    let mounts = json!([
        {"Type": "volume", "Source": "st_v", "Target": "/v", "VolumeOptions": {"Labels": {stack_label: "st"}}},
        {"Type": "volume", "Source": "shared", "Target": "/w", "VolumeOptions": {"Labels": {stack_label: "st"},
            "DriverConfig": {"Options": {"type": "nfs"}}}},
        {"Type": "volume", "Source": "ext", "Target": "/n", "VolumeOptions": {}},
    ]);
    assert_eq!(container["Mounts"], mounts);
    // Predefined networks have no names for services.
    let networks = &json!(stack.services[0].spec)["TaskTemplate"]["Networks"];
    assert_eq!(networks[0], json!({"Target": "host"}));
}

#[test]
fn errors_say_where_and_what_to_do() {
    for (text, want) in [
        ("services: [", "a.yml:1: the YAML is malformed"),
        ("", "a.yml: top-level object must be a mapping"),
        (
            &web("imagee: x"),
            "a.yml:4: services.web: unknown key 'imagee'; did you mean 'image'?",
        ),
        (
            &web("ports:\n  - 80\n  - web"),
            "a.yml:6: services.web.ports[1]: 'web' is not a port, expected",
        ),
        (
            &web("ports: ['1-3:1-2']"),
            "services.web.ports[0]: the ranges of '1-3:1-2' differ in length",
        ),
        (
            &web("command: [sleep, 5]"),
            "a.yml:4: services.web.command[1]: expected a string, not the number 5; put it in quotes",
        ),
        (
            &web("deploy:\n  replicas: many"),
            "a.yml:5: services.web.deploy.replicas: expected a whole number, not 'many'",
        ),
        (
            &web("healthcheck: {interval: 5}"),
            "services.web.healthcheck.interval: expected a duration such as 10s",
        ),
        (
            "web: {image: a}",
            "a.yml:1: unknown key 'web'; if it is a service, it belongs below services",
        ),
        (
            &web("healthcheck:\n  test: [curl, x]"),
            "a.yml:5: services.web.healthcheck.test: a list must begin with CMD or",
        ),
        (
            &web("deploy: {update_config: {order: start_first}}"),
            "deploy.update_config.order: expected one of start-first, stop-first, not 'start_first'",
        ),
        (
            &web("deploy: {replicas: -1}"),
            "services.web: deploy.replicas: invalid value: integer `-1`",
        ),
        (
            &web("ulimits: {nofile: {soft: 1}}"),
            "services.web: ulimits: expected a number, or both soft and hard",
        ),
        (&web("image: b"), "a.yml:4: the key image appears twice"),
        (
            &web("environment:\n  A: ${NO:?set it}"),
            "a.yml:5: services.web.environment.A: required variable NO is missing a value: set it",
        ),
        (
            &web("volumes: ['data:/x']"),
            "services.web.volumes[0]: undefined volume 'data': define it under the top-level volumes",
        ),
        (
            &web("networks: [back]"),
            "services.web.networks: undefined network 'back'",
        ),
        (
            &web("secrets: [s]"),
            "services.web.secrets[0]: undefined secret 's'",
        ),
        (
            &web("cpuset: 5"),
            "services.web.cpuset: this key is not supported: set limits with deploy.resources",
        ),
        (
            &web("credential_spec: {file: x}"),
            "services.web: credential specs are not supported yet",
        ),
        (
            &web("volumes: [{type: image, source: a, target: /b}]"),
            "services.web.volumes[0]: mounts of type image are not supported",
        ),
        (
            &web("volumes: [{type: tmpfs, target: /b, bind: {propagation: shared}}]"),
            "bind options are incompatible with type tmpfs",
        ),
        (
            &web("deploy: {mode: global, replicas: 2}"),
            "services.web.deploy: replicas can only be used with replicated",
        ),
        (
            &web("env_file: x"),
            "a.yml:4: services.web.env_file: failed to read /srv/app/x",
        ),
        ("services: {web: {}}", "services.web: no image specified"),
        (
            "services: {'a b': {image: x}}",
            "services: the name 'a b' may only have",
        ),
        (
            "services: {a: {image: x, depends_on: [b]}, b: {image: x, depends_on: [a]}}",
            "services: dependency cycle among these services: a, b",
        ),
        (
            &(web("secrets: [s]") + "secrets: {s: {driver: x}}"),
            "secrets.s: drivers of secrets are not supported yet",
        ),
        (
            &(web("secrets: [s]") + "secrets: {s: {environment: NO}}"),
            "secrets.s: the variable NO is not set",
        ),
        (
            &(web("configs: [c]") + "configs: {c: {}}"),
            "configs.c: expected one of file, content, environment or external",
        ),
    ] {
        let refusal = Case::of(&[text]).refusal();
        assert!(refusal.contains(want), "{text}\n{refusal}");
    }
}

#[test]
fn errors_in_merged_files_name_the_file_that_counts() {
    let base = web("volumes: ['data:/x']\nuser: x");
    for (over, want) in [
        (
            "services: {}",
            "a.yml:4: services.web.volumes[0]: undefined volume 'data'",
        ),
        (
            &*web("\n\nvolumes: ['more:/a']"),
            "b.yml:6: services.web.volumes[0]: undefined volume 'more'",
        ),
        (
            "volumes: {data: }\nsecrets:\n  s:\n    driver: x\nservices: {web: {secrets: [s]}}",
            "b.yml:3: secrets.s: drivers of secrets are not supported",
        ),
    ] {
        let refusal = Case::of(&[&base, over]).refusal();
        assert!(refusal.starts_with(want), "{refusal}");
    }
}

#[test]
fn a_warning_is_given_only_where_the_user_has_something_to_do() {
    for (keys, want) in [
        (
            "build: .\nprivileged: false\npull_policy: always\nipc: private\nports: [{target: 80, name: x}]",
            "",
        ),
        (
            "ipc: shareable\nruntime: runc\nuserns_mode: host\ncgroup: private",
            "",
        ),
        ("mem_limit: 64m\nmemswap_limit: 128m", ""),
        ("memswap_limit: -1", ""),
        ("network_mode: host\nports: ['80:80', 81]", ""),
        (
            "cpu_shares: 512",
            "web: ignoring cpu_shares: only CPUs, memory",
        ),
        ("networks: {default: {priority: 1}}", "ignoring priority"),
        ("user: $NO", "the variable NO is not set"),
    ] {
        Case::of(&[&web(keys)]).assert_warning(want);
    }
}

#[test]
fn a_port_keeps_its_address() {
    for (keys, want) in [
        (
            "ports: ['127.0.0.1:80:80', '81:81']",
            Ok(json!({"80": "127.0.0.1"})),
        ),
        (
            "ports: ['[::1]:53-54:53-54/udp', '0.0.0.0:81:81']",
            Ok(json!({"53/udp": "::1", "54/udp": "::1"})),
        ),
        (
            "ports: [{target: 80, published: 80, host_ip: 10.0.0.1}]",
            Ok(json!({"80": "10.0.0.1"})),
        ),
        (
            "ports: ['127.0.0.1:80:80']\ndeploy: {labels: {shoal.publish.80/tcp: 10.0.0.1}}",
            Ok(json!({"80/tcp": "10.0.0.1"})),
        ),
        (
            "ports: ['127.0.0.1::80']",
            Err("would be open on all addresses"),
        ),
        (
            "ports: [{target: 80, published: 80, host_ip: 127.0.0.1, mode: host}]",
            Err("would be open on all addresses"),
        ),
        (
            "ports: [{target: 80, published: 80, host_ip: localhost}]",
            Err("is not an IP address"),
        ),
    ] {
        match (Case::of(&[&web(keys)]).stack(), want) {
            (Ok((stack, _)), Ok(want)) => {
                let labels = stack.services[0].spec.labels.iter();
                let got: BTreeMap<_, _> = labels
                    .filter_map(|(name, value)| Some((name.strip_prefix("shoal.publish.")?, value)))
                    .collect();
                assert_eq!(json!(got), want, "{keys}");
            }
            (Err(error), Err(want)) => assert!(error.contains(want), "{keys}: {error}"),
            (got, want) => panic!("{keys}: {:?} instead of {want:?}", got.map(drop)),
        }
    }
}

#[test]
fn an_optional_file_that_cannot_be_read_is_an_error() {
    for (path, keys) in [
        ("/srv/app/.env", "user: a"),
        ("/srv/app/more", "env_file: [{path: more, required: false}]"),
    ] {
        let mut case = Case::of(&[&web(keys)]);
        case.contents
            .insert(path.to_owned(), Err(ErrorKind::NotFound));
        assert!(case.stack().is_ok(), "{path}");
        case.contents
            .insert(path.to_owned(), Err(ErrorKind::PermissionDenied));
        assert!(
            case.stack()
                .is_err_and(|error| error.contains("permission denied")),
            "{path}"
        );
    }
}

#[test]
fn services_come_after_what_they_depend_on() {
    let text = "services:\n  api: {image: x, depends_on: {db: {condition: service_healthy}, job: {condition: service_completed_successfully}}}\n  \
        db: {image: x}\n  job: {image: x, depends_on: [db]}\n  all: {image: x, depends_on: [api]}\n";
    let (stack, _) = Case::of(&[text]).stack().unwrap();
    let names: Vec<&str> = stack
        .services
        .iter()
        .map(|service| &*service.spec.name)
        .collect();
    assert_eq!(names, ["st_db", "st_job", "st_api", "st_all"]);
    let after = |name: &str, condition| Dependency {
        service: name.to_owned(),
        condition,
        is_required: true,
    };
    assert_eq!(
        stack.services[2].after,
        [
            after("st_db", Condition::Healthy),
            after("st_job", Condition::Completed)
        ]
    );
    assert!(
        stack.services[1].after.is_empty(),
        "the short form only orders"
    );
    let policy = &json!(stack.services[1].spec)["TaskTemplate"]["RestartPolicy"];
    assert_eq!(
        policy["Condition"], "none",
        "it would never complete otherwise"
    );
    let actions = stack
        .services
        .iter()
        .map(|service| json!(service.spec)["UpdateConfig"]["FailureAction"].clone());
    assert!(
        actions.take(2).eq([Json::Null, json!("continue")]),
        "its end would pause its update otherwise"
    );
}

#[test]
fn later_files_can_forget_what_earlier_ones_say() {
    let base = web("ports: ['80:80']\nenvironment: {A: 1, B: 2}\ncommand: x\nuser: me")
        + "  gone: {image: x}\n";
    let over = "services:\n  web: {ports: !override ['81:81'], environment: {A: !reset null}, command: !reset [], user: !reset }\n  \
        gone: !reset null\n  late: {extends: web, ports: !reset []}\n";
    let spec = Case::of(&[
        &base,
        &over.replace("  late: {extends: web, ports: !reset []}\n", ""),
    ])
    .spec();
    let container = &spec["TaskTemplate"]["ContainerSpec"];
    assert_eq!(spec["EndpointSpec"]["Ports"].as_array().unwrap().len(), 1);
    assert_eq!(
        (&container["Env"], &container["Args"], &container["User"]),
        (&json!(["B=2"]), &Json::Null, &Json::Null)
    );
    let text = web("ports: ['80:80']") + "  late: {extends: web, ports: !reset []}\n";
    let (stack, _) = Case::of(&[&text]).stack().unwrap();
    assert!(stack.services[0].spec.endpoint_spec.ports.is_empty());
}

/// Goes through all keys that a service may have, so that none is taken and forgotten.
#[test]
fn every_key_has_an_effect_or_a_warning() {
    let values = [
        ("command", "x"),
        ("configs", "[c]"),
        ("credential_spec", "{file: x}"),
        ("depends_on", "[x]"),
        ("deploy", "{replicas: 2}"),
        ("entrypoint", "x"),
        ("extra_hosts", "['a:1.2.3.4']"),
        ("healthcheck", "{disable: true}"),
        ("init", "false"),
        ("isolation", "process"),
        ("logging", "{driver: none}"),
        ("mem_limit", "64m"),
        ("mem_reservation", "64m"),
        ("networks", "{default: {aliases: [x]}}"),
        ("ports", "[80]"),
        ("pre_start", "[{command: x}]"),
        ("restart", "on-failure"),
        ("tmpfs", "/x"),
        ("cpu_quota", "5000"),
        ("secrets", "[c]"),
        ("stop_grace_period", "1s"),
        ("sysctls", "[net.x=1]"),
        ("ulimits", "{nofile: 5}"),
        ("volumes", "[/x]"),
        ("dns", "1.1.1.1"),
    ];
    let (base, none) = Case::of(&[&web("")]).stack().unwrap();
    assert!(none.is_empty(), "{none:?}");
    // These only matter together with another key, or to commands of Compose other than `up --detach`.
    let silent = [
        "attach",
        "cpu_period",
        "develop",
        "expose",
        "image",
        "platform",
        "pull_policy",
        "pull_refresh_after",
    ];
    for field in crate::schema::SERVICE
        .iter()
        .filter(|field| !silent.contains(&field.name))
    {
        let usual = match field.kind {
            Kind::Bool => "true",
            Kind::Integer | Kind::TextOrNumber => "5",
            Kind::Texts | Kind::TextsOrNumbers => "[CHOWN]",
            _ => "x",
        };
        let value = values
            .iter()
            .find(|(name, _)| *name == field.name)
            .map_or(usual, |(_, value)| value);
        match Case::of(&[&web(&format!("{}: {value}", field.name))]).stack() {
            Ok((stack, warnings)) => {
                let is_same = |service: &StackService| {
                    service.spec == base.services[0].spec && service.build.is_none()
                };
                let has_effect = stack.services.len() != 1
                    || !stack.services.iter().any(is_same)
                    || !warnings.is_empty();
                assert!(has_effect, "{}: {value} is forgotten", field.name);
            }
            Err(reason) => {
                let is_named = reason.contains(&format!("services.web.{}", field.name));
                assert!(
                    is_named || field.name == "credential_spec",
                    "{}: {reason}",
                    field.name
                );
            }
        }
    }
}

#[test]
fn files_for_docker_compose_are_read() {
    let base = "services: {base: {image: base, environment: {A: 1, B: 2}, volumes: ['./d:/d']}}";
    let text = "name: app\ninclude: [sub/more.yml]\nservices:\n  web:\n    extends: {file: lib/base.yml, service: base}\n    \
        environment: {B: 3, TAG: '${TAG}'}\n  late: {extends: web, image: late}\n  debug: {image: x, profiles: [debug]}\n";
    let case = Case::of(&[text])
        .with("/srv/app/.env", "TAG=7\nPASSWORD=other")
        .with("/srv/app/lib/base.yml", base)
        .with(
            "/srv/app/sub/more.yml",
            "services: {more: {image: 'more:$TAG', volumes: ['./d:/d'], command: $PASSWORD}}",
        )
        .with("/srv/app/sub/.env", "TAG=8");
    let (stack, _) = case.stack().unwrap();
    let specs: BTreeMap<&str, Json> = stack
        .services
        .iter()
        .map(|service| (&*service.spec.name, json!(service.spec)))
        .collect();
    assert_eq!(
        specs.keys().copied().collect::<Vec<_>>(),
        ["st_late", "st_more", "st_web"]
    );
    let container = |name: &str| &specs[name]["TaskTemplate"]["ContainerSpec"];
    assert_eq!(container("st_web")["Env"], json!(["A=1", "B=3", "TAG=7"]));
    assert_eq!(container("st_web")["Mounts"][0]["Source"], "/srv/app/lib/d");
    assert_eq!(container("st_late")["Image"], "late");
    assert_eq!(
        container("st_more")["Image"],
        "more:7",
        "the variables of the whole come first"
    );
    assert_eq!(
        container("st_more")["Args"],
        json!(["p"]),
        "the user's own count most"
    );
    assert_eq!(
        container("st_more")["Mounts"][0]["Source"],
        "/srv/app/sub/d"
    );
    let circle =
        Case::of(&["services: {a: {image: x, extends: b}, b: {image: x, extends: a}}"]).refusal();
    assert!(circle.contains("check for a cycle"), "{circle}");
}
