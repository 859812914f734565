//! All endpoints of the API, each with a request as its clients send it.

use std::fmt;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use serde_json::{Value, json};
use shoal_tests::lab::IMAGE;

use super::archive;
use super::service::{leave_out, service, standalone};

mod names;

use names::{
    CONTAINERS, EXECS, IMAGES, NETWORKS, NO_NAMES, NODES, OBJECTS, SERVICES, SHOWN_IMAGES, SPARE,
    TAGGED, TASKS, TICKETS, VOLUMES,
};

/// The component that answers an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Handler {
    /// This node's daemon.
    Node,
    /// This node's daemon, but only for requests of other nodes or during a transfer from one.
    Peers,
    /// The Docker Engine behind the node, if there is one.
    Engine,
}

/// A method and a path. `{…}` stands for the name of an object.
#[derive(Debug, Clone, Copy)]
pub struct Endpoint {
    pub method: &'static str,
    /// The path, without the version of the API.
    pub path: &'static str,
    pub handler: Handler,
    /// Returns a random valid request for this endpoint.
    pub draw: fn(&mut StdRng) -> Content,
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.method, self.path)
    }
}

/// A request's content, before the fuzzer changes it.
#[derive(Debug, Clone, Default)]
pub struct Content {
    /// Names that may replace `{…}` in the path.
    pub names: &'static [&'static str],
    /// Parameters of the query.
    pub query: Vec<(&'static str, Value)>,
    /// Headers in addition to those of every request.
    pub headers: Vec<(&'static str, String)>,
    pub body: Body,
}

/// A request's body.
#[derive(Debug, Clone, Default)]
pub enum Body {
    /// Nothing is sent.
    #[default]
    Nothing,
    /// A JSON value.
    Json(Value),
    /// Any other content.
    Bytes(Vec<u8>),
}

const fn node(
    method: &'static str,
    path: &'static str,
    draw: fn(&mut StdRng) -> Content,
) -> Endpoint {
    Endpoint {
        method,
        path,
        handler: Handler::Node,
        draw,
    }
}

const fn peers(path: &'static str, draw: fn(&mut StdRng) -> Content) -> Endpoint {
    Endpoint {
        method: "POST",
        path,
        handler: Handler::Peers,
        draw,
    }
}

const fn engine(
    method: &'static str,
    path: &'static str,
    draw: fn(&mut StdRng) -> Content,
) -> Endpoint {
    Endpoint {
        method,
        path,
        handler: Handler::Engine,
        draw,
    }
}

/// All endpoints. A test compares them with the daemon's routes.
pub const ENDPOINTS: &[Endpoint] = &[
    node("GET", "/", |_| plain(NO_NAMES)),
    node("GET", "/shoal/page", |_| plain(NO_NAMES)),
    node("GET", "/_ping", |_| plain(NO_NAMES)),
    node("GET", "/version", |_| plain(NO_NAMES)),
    node("GET", "/info", |_| plain(NO_NAMES)),
    node("GET", "/events", events),
    node("GET", "/metrics", |_| plain(NO_NAMES)),
    node("GET", "/shoal/status", |_| plain(NO_NAMES)),
    node("GET", "/shoal/status/if-lost", |_| plain(NO_NAMES)),
    node("GET", "/shoal/inventory", |_| plain(NO_NAMES)),
    node("GET", "/shoal/cluster-secret", |_| plain(NO_NAMES)),
    node("POST", "/shoal/cluster-secret", |_| plain(NO_NAMES)),
    node("GET", "/shoal/disks", |_| plain(NO_NAMES)),
    node("GET", "/shoal/services/{name}/logs", |_| {
        query(SERVICES, vec![("stdout", json!(1)), ("until", json!(1))])
    }),
    node("GET", "/shoal/links", |_| plain(NO_NAMES)),
    node("GET", "/shoal/networks/check", |_| plain(NO_NAMES)),
    node("GET", "/shoal/images", |_| {
        query(NO_NAMES, vec![("node", json!("self"))])
    }),
    node("GET", "/shoal/stats", |_| plain(NO_NAMES)),
    node("GET", "/shoal/volumes", |_| {
        query(NO_NAMES, vec![("size", json!("1"))])
    }),
    node("POST", "/shoal/volumes/create", |_| {
        with(
            body(NO_NAMES, json!({"Name": "vol", "Labels": {"a": "b"}})),
            ("node", json!("self")),
        )
    }),
    node("DELETE", "/shoal/volumes/{name}", |_| {
        query(VOLUMES, vec![("node", json!("self"))])
    }),
    node("GET", "/shoal/volumes/{name}/archive", |_| {
        query(VOLUMES, vec![("node", json!("self"))])
    }),
    node("GET", "/shoal/volumes/{name}/pause", |_| {
        query(VOLUMES, vec![("node", json!("self"))])
    }),
    node("POST", "/shoal/volumes/{name}/copy", |_| {
        query(VOLUMES, vec![("node", json!("self"))])
    }),
    node("POST", "/shoal/volumes/{name}/archive", |random| Content {
        body: Body::Bytes(archive::any(random)),
        ..plain(VOLUMES)
    }),
    node("POST", "/shoal/volumes/{name}/conflicts", |random| {
        Content {
            body: Body::Bytes(archive::any(random)),
            ..plain(VOLUMES)
        }
    }),
    node("POST", "/shoal/volumes/{name}/move", |_| {
        body(VOLUMES, json!({"To": "self", "From": "a"}))
    }),
    node("POST", "/shoal/volumes/{name}/clone", |_| {
        body(VOLUMES, json!({"Volume": "a"}))
    }),
    node("POST", "/shoal/plan", |_| {
        let spec = json!({"Name": "a", "TaskTemplate": {"ContainerSpec": {"Image": "a"}}});
        body(
            NO_NAMES,
            json!({"Writes": [{"Name": "a", "Spec": spec}], "NewSecrets": ["a"]}),
        )
    }),
    node("POST", "/shoal/secrets/{id}/compare", |_| {
        body(VOLUMES, json!({"SHA256": "0".repeat(64)}))
    }),
    node("POST", "/shoal/plan/nodes", |_| {
        let spec = json!({"Name": "a", "TaskTemplate": {"ContainerSpec": {"Image": "a"}}});
        body(
            NO_NAMES,
            json!([{"Services": [spec], "Candidates": [["a"]]}]),
        )
    }),
    node("GET", "/shoal/paths", |_| {
        query(NO_NAMES, vec![("paths", json!(["/tmp"]))])
    }),
    node("POST", "/shoal/images/distribute", |_| {
        query(NO_NAMES, vec![("image", json!("a:shoal-0123456789ab"))])
    }),
    Endpoint {
        method: "GET",
        ..peers("/tasks/{id}/image", |_| plain(&["<task>", "a"]))
    },
    node("GET", "/shoal/tagged", |_| {
        query(
            NO_NAMES,
            vec![("tag", json!("a:1")), ("service", json!("<service>"))],
        )
    }),
    node("GET", "/shoal/problems", |_| plain(NO_NAMES)),
    node("GET", "/shoal/release/state", |_| {
        query(
            NO_NAMES,
            vec![("stack", json!("a")), ("service", json!("<service>"))],
        )
    }),
    node("GET", "/shoal/stacks/{name}", |_| plain(SERVICES)),
    node("POST", "/shoal/stacks/{name}/commands", |_| {
        body(
            SERVICES,
            json!({"ID": 1, "Command": "Deploy", "Services": ["a"], "Author": "a"}),
        )
    }),
    node("POST", "/shoal/stacks/{name}/abandon", |_| {
        body(SERVICES, json!("a"))
    }),
    node("GET", "/shoal/stacks/{name}/releases", |_| plain(SERVICES)),
    node("POST", "/shoal/stacks/{name}/releases", |_| {
        body(
            SERVICES,
            json!({"Version": 1, "Request": {"ID": 1}, "Logins": {"a": "e30="}}),
        )
    }),
    node("POST", "/shoal/stacks/{name}/copies", |_| {
        body(SERVICES, json!({"Done": 1, "Sequence": 1, "Error": "a"}))
    }),
    node("GET", "/shoal/services/{name}/distribution", |_| {
        plain(SERVICES)
    }),
    node("POST", "/shoal/services/{name}/pull", |_| plain(SERVICES)),
    node("POST", "/shoal/volumes/{name}/flush", |_| plain(VOLUMES)),
    node("POST", "/shoal/services/{name}/run", |_| plain(SERVICES)),
    node("GET", "/shoal/services/{name}/rebalance", |_| {
        plain(SERVICES)
    }),
    node("POST", "/shoal/services/{name}/rebalance", |_| {
        plain(SERVICES)
    }),
    node("GET", "/shoal/services/{name}/image", |_| {
        query(SERVICES, Vec::new())
    }),
    node("POST", "/shoal/services/{name}/move", |_| {
        body(SERVICES, json!({"To": "self"}))
    }),
    node("POST", "/shoal/volumes/{name}/offer", |_| {
        query(VOLUMES, vec![("to", json!("<node>"))])
    }),
    node("POST", "/shoal/volumes/{name}/take", |_| {
        query(
            VOLUMES,
            vec![
                ("from", json!("<node>")),
                ("ticket", json!("0123456789abcdef0123456789abcdef")),
            ],
        )
    }),
    peers("/shoal/moves/{ticket}/finish", |_| plain(TICKETS)),
    peers("/shoal/moves/{ticket}/files", |_| {
        query(TICKETS, vec![("have", json!(0)), ("last", json!(1))])
    }),
    node("POST", "/shoal/volumes/{name}/promote", |_| {
        body(VOLUMES, json!({"DryRun": true, "ToID": "<node>"}))
    }),
    node("GET", "/shoal/data", |_| plain(NO_NAMES)),
    peers("/shoal/standby/round", |_| plain(NO_NAMES)),
    peers("/shoal/standby/flush", |_| plain(NO_NAMES)),
    node("POST", "/shoal/alerts/test", |_| plain(NO_NAMES)),
    peers("/shoal/moves/{ticket}/base", |_| plain(TICKETS)),
    peers("/shoal/moves/{ticket}/identity", |_| plain(TICKETS)),
    peers("/shoal/moves/{ticket}/give", |_| plain(TICKETS)),
    peers("/shoal/moves/{ticket}/confirm", |_| plain(TICKETS)),
    peers("/shoal/moves/{ticket}/decline", |_| plain(TICKETS)),
    Endpoint {
        method: "POST",
        path: "/shoal/self/{what}",
        handler: Handler::Peers,
        draw: |_| plain(&["drain", "resume", "x"]),
    },
    node("GET", "/shoal/routes", |_| plain(NO_NAMES)),
    node("GET", "/shoal/routes/ca", |_| plain(NO_NAMES)),
    node("GET", "/shoal/routes/log", |_| {
        query(
            NO_NAMES,
            vec![("host", json!("example.com")), ("after", json!("a:1"))],
        )
    }),
    node("POST", "/shoal/routes/check", |_| {
        body(NO_NAMES, json!({"Host": "a.test", "Path": ""}))
    }),
    node("POST", "/shoal/routes/renew", |_| {
        body(NO_NAMES, json!({"Host": "a.test", "NewRoot": true}))
    }),
    node("GET", "/shoal/upgrade", |_| plain(NO_NAMES)),
    node("POST", "/shoal/upgrade", |_| plain(NO_NAMES)),
    node("POST", "/shoal/recover", |_| plain(NO_NAMES)),
    node("POST", "/shoal/backup", |_| {
        body(NO_NAMES, json!({"Passphrase": "a"}))
    }),
    node("POST", "/shoal/restore", |_| {
        with(
            body(NO_NAMES, json!("a\nshoal backup 1\n")),
            ("force", json!("0")),
        )
    }),
    node("GET", "/distribution/{*image}", |random| Content {
        names: SHOWN_IMAGES,
        headers: credentials(random),
        ..Content::default()
    }),
    node("GET", "/swarm", |_| plain(NO_NAMES)),
    node("POST", "/swarm/init", |_| membership()),
    node("POST", "/swarm/join", |_| membership()),
    node("POST", "/swarm/leave", leave),
    node("POST", "/swarm/update", swarm_update),
    node("POST", "/swarm/unlock", |_| {
        body(NO_NAMES, json!({"UnlockKey": "SWMKEY-1-abc"}))
    }),
    node("GET", "/swarm/unlockkey", |_| plain(NO_NAMES)),
    node("GET", "/nodes", |_| {
        list(
            json!({"id": ["x"], "label": ["a=b"], "membership": ["accepted"], "name": ["a"], "role": ["manager"], "node.label": ["a"]}),
        )
    }),
    node("GET", "/nodes/{id}", |_| plain(NODES)),
    node("DELETE", "/nodes/{id}", |random| {
        query(
            &["nosuch", "a", "self", "<node>"],
            vec![("force", json!(random.random::<bool>()))],
        )
    }),
    node("POST", "/nodes/{id}/update", |random| Content {
        query: vec![("version", version(random))],
        ..body(
            NODES,
            json!({"Role": "manager", "Availability": "active", "Labels": {"zone": "a"}}),
        )
    }),
    node("GET", "/services", |_| {
        with(
            list(
                json!({"id": ["x"], "label": ["a=b"], "mode": ["replicated-job"], "name": {"web": true}, "runtime": ["container"]}),
            ),
            ("status", json!(true)),
        )
    }),
    node("POST", "/services/create", |random| {
        let name = pick(random, &["a", "b", "web"]);
        Content {
            headers: credentials(random),
            ..body(NO_NAMES, service(name, random))
        }
    }),
    node("GET", "/services/{id}", |_| {
        query(
            SERVICES,
            vec![("insertDefaults", json!(true)), ("status", json!(true))],
        )
    }),
    node("DELETE", "/services/{id}", |_| {
        plain(&["a", "b", "web", "nosuch", "<service>"])
    }),
    node("POST", "/services/{id}/update", |random| {
        let query = vec![
            ("version", version(random)),
            (
                "rollback",
                json!(pick(random, &["", "", "", "previous", "x"])),
            ),
            (
                "registryAuthFrom",
                json!(pick(random, &["spec", "previous-spec", "x"])),
            ),
        ];
        let (names, name): (&[&str], _) = if random.random() {
            (&["moving"], "moving")
        } else {
            (
                &["a", "b", "web", "nosuch"],
                pick(random, &["a", "b", "web"]),
            )
        };
        Content {
            query,
            headers: credentials(random),
            ..body(names, service(name, random))
        }
    }),
    node("GET", "/services/{id}/logs", |random| {
        query(SERVICES, logs(random))
    }),
    node("GET", "/secrets", |_| {
        list(json!({"id": ["x"], "label": ["a"], "name": ["a"], "names": ["a"]}))
    }),
    node("POST", "/secrets/create", |random| file(random, "aGlkZGVu")),
    node("GET", "/secrets/{id}", |_| plain(OBJECTS)),
    node("DELETE", "/secrets/{id}", |_| plain(OBJECTS)),
    node("POST", "/secrets/{id}/update", |random| Content {
        names: OBJECTS,
        query: vec![("version", version(random))],
        ..file(random, "")
    }),
    node("GET", "/configs", |_| {
        list(json!({"id": ["x"], "label": ["a"], "name": ["a"], "names": ["a"]}))
    }),
    node("POST", "/configs/create", |random| file(random, "Y29uZg==")),
    node("GET", "/configs/{id}", |_| plain(OBJECTS)),
    node("DELETE", "/configs/{id}", |_| plain(OBJECTS)),
    node("POST", "/configs/{id}/update", |random| Content {
        names: OBJECTS,
        query: vec![("version", version(random))],
        ..file(random, "Y29uZg==")
    }),
    node("GET", "/networks", |_| {
        list(
            json!({"driver": ["overlay"], "id": ["x"], "label": ["a"], "name": ["a"], "scope": ["swarm"], "type": ["custom"]}),
        )
    }),
    node("POST", "/networks/create", |random| {
        body(NO_NAMES, network(random))
    }),
    node("POST", "/networks/prune", |_| {
        list(json!({"label": ["a=b"]}))
    }),
    node("POST", "/networks/{id}/connect", |_| {
        body(NETWORKS, json!({"Container": "own", "EndpointConfig": {}}))
    }),
    node("POST", "/networks/{id}/disconnect", |_| {
        body(NETWORKS, json!({"Container": "own", "Force": true}))
    }),
    node("GET", "/networks/{id}", |_| {
        query(
            NETWORKS,
            vec![("verbose", json!(true)), ("scope", json!("swarm"))],
        )
    }),
    node("DELETE", "/networks/{id}", |_| {
        plain(&["a", "b", "web", "nosuch", "ingress"])
    }),
    node("GET", "/tasks", |_| {
        list(
            json!({"_up-to-date": ["true"], "desired-state": ["running"], "id": ["x"], "label": ["a"], "name": ["a"], "node": ["self"], "runtime": ["container"], "service": ["steady"]}),
        )
    }),
    node("GET", "/tasks/{id}", |_| plain(TASKS)),
    node("GET", "/tasks/{id}/logs", |random| {
        query(TASKS, logs(random))
    }),
    node("GET", "/images/json", |_| {
        with(list(json!({"reference": [IMAGE]})), ("all", json!(1)))
    }),
    node("POST", "/images/load", |random| {
        let query = if random.random_ratio(1, 3) {
            vec![("all", json!(1)), ("quiet", json!(1))]
        } else {
            Vec::new()
        };
        Content {
            query,
            body: Body::Bytes(archive::any(random)),
            ..Content::default()
        }
    }),
    node("POST", "/images/prune", |_| {
        list(json!({"dangling": ["false"], "label": ["a=b"], "until": ["1h"]}))
    }),
    node("POST", "/containers/prune", |_| {
        list(json!({"label": ["a=b"], "until": ["1h"]}))
    }),
    node("POST", "/build/prune", |_| {
        query(NO_NAMES, vec![("all", json!(1))])
    }),
    node("GET", "/images/{*name}", |_| plain(SHOWN_IMAGES)),
    node("POST", "/images/{*name}", |_| {
        query(TAGGED, vec![("repo", json!("fuzz")), ("tag", json!("2"))])
    }),
    node("DELETE", "/images/{*name}", |_| {
        query(
            IMAGES,
            vec![("force", json!(true)), ("noprune", json!(false))],
        )
    }),
    node("GET", "/containers/json", |_| Content {
        query: vec![
            ("all", json!(true)),
            ("limit", json!(3)),
            ("size", json!(true)),
            (
                "filters",
                json!({"ancestor": [IMAGE], "exited": ["0"], "is-task": ["true"], "label": ["a"], "name": ["^steady"], "status": ["running"]}),
            ),
        ],
        ..Content::default()
    }),
    node("GET", "/containers/{id}/json", |_| {
        query(CONTAINERS, vec![("size", json!(true))])
    }),
    node("GET", "/containers/{id}/logs", |random| {
        query(CONTAINERS, logs(random))
    }),
    node("GET", "/volumes", |_| {
        list(json!({"driver": ["local"], "label": ["a"], "name": ["vol"]}))
    }),
    node("POST", "/volumes/create", |_| {
        body(
            NO_NAMES,
            json!({"Name": "vol", "Driver": "local", "Labels": {"a": "b"}}),
        )
    }),
    node("POST", "/volumes/prune", |_| {
        list(json!({"all": ["true"], "label": ["a=c"]}))
    }),
    node("GET", "/volumes/{name}", |_| plain(VOLUMES)),
    node("DELETE", "/volumes/{name}", |_| {
        query(VOLUMES, vec![("force", json!(true))])
    }),
    node("GET", "/containers/{id}/stats", |_| {
        query(
            CONTAINERS,
            vec![("stream", json!(false)), ("one-shot", json!(true))],
        )
    }),
    node("GET", "/containers/{id}/top", |_| {
        query(CONTAINERS, vec![("ps_args", json!("-o pid,comm"))])
    }),
    node("POST", "/containers/{id}/kill", |_| {
        query(CONTAINERS, vec![("signal", json!("CONT"))])
    }),
    node("POST", "/containers/{id}/stop", |_| {
        query(SPARE, vec![("t", json!(0)), ("signal", json!("TERM"))])
    }),
    node("POST", "/containers/{id}/wait", |_| {
        query(CONTAINERS, vec![("condition", json!("removed"))])
    }),
    node("DELETE", "/containers/{id}", |_| {
        query(SPARE, vec![("force", json!(true)), ("v", json!(true))])
    }),
    node("GET", "/containers/{id}/archive", |_| {
        query(CONTAINERS, vec![("path", json!("/etc/."))])
    }),
    node("PUT", "/containers/{id}/archive", |random| {
        copy_in(random, CONTAINERS)
    }),
    node("GET", "/tasks/{id}/archive", |_| {
        query(TASKS, vec![("path", json!("/etc/hosts"))])
    }),
    node("PUT", "/tasks/{id}/archive", |random| {
        copy_in(random, TASKS)
    }),
    node("POST", "/containers/{id}/attach", |_| {
        attachment(CONTAINERS)
    }),
    node("POST", "/containers/{id}/resize", |_| {
        query(CONTAINERS, vec![("h", json!(24)), ("w", json!(80))])
    }),
    node("POST", "/tasks/{id}/attach", |_| attachment(TASKS)),
    node("POST", "/tasks/{id}/port-forward", |_| {
        query(TASKS, vec![("port", json!(80))])
    }),
    node("POST", "/tasks/{id}/resize", |_| {
        query(TASKS, vec![("h", json!(24)), ("w", json!(80))])
    }),
    node("GET", "/shoal/page/log/{id}", |_| plain(TASKS)),
    node("POST", "/containers/{id}/exec", |_| {
        body(CONTAINERS, program())
    }),
    node("POST", "/tasks/{id}/exec", |_| body(TASKS, program())),
    node("POST", "/tasks/{id}/exec/{exec}/start", |_| Content {
        body: Body::Json(json!({"Detach": false, "Tty": false})),
        ..hijacked(TASKS, Vec::new())
    }),
    node("POST", "/tasks/{id}/exec/{exec}/resize", |_| {
        query(TASKS, vec![("h", json!(24)), ("w", json!(80))])
    }),
    node("GET", "/tasks/{id}/exec/{exec}/json", |_| plain(TASKS)),
    node("POST", "/exec/{id}/start", |_| Content {
        body: Body::Json(json!({"Detach": false, "Tty": false})),
        ..hijacked(EXECS, Vec::new())
    }),
    node("POST", "/exec/{id}/resize", |_| {
        query(EXECS, vec![("h", json!(24)), ("w", json!(80))])
    }),
    node("GET", "/exec/{id}/json", |_| plain(EXECS)),
    node("GET", "/system/df", |_| {
        query(NO_NAMES, vec![("type", json!("container"))])
    }),
    node("POST", "/auth", |_| {
        body(
            NO_NAMES,
            json!({"username": "u", "password": "p", "serveraddress": "http://127.0.0.1:1", "identitytoken": ""}),
        )
    }),
    node("POST", "/images/create", |random| Content {
        query: vec![
            ("fromImage", json!("127.0.0.1:1/nosuch")),
            ("tag", json!("1")),
        ],
        headers: credentials(random),
        ..Content::default()
    }),
    node("POST", "/containers/create", |random| {
        with(body(NO_NAMES, standalone(random)), ("name", json!("own")))
    }),
    node("POST", "/containers/{id}/start", |_| plain(SPARE)),
    node("POST", "/containers/{id}/restart", |_| {
        query(SPARE, vec![("t", json!(0))])
    }),
    node("POST", "/containers/{id}/rename", |_| {
        query(SPARE, vec![("name", json!("a"))])
    }),
    node("POST", "/containers/{id}/pause", |_| plain(SPARE)),
    node("POST", "/containers/{id}/unpause", |_| plain(SPARE)),
    node("POST", "/containers/{id}/update", |_| {
        body(
            SPARE,
            json!({"Memory": 1 << 26, "NanoCpus": 1 << 29, "PidsLimit": 9, "RestartPolicy": {"Name": "no"}}),
        )
    }),
    node("GET", "/containers/{id}/changes", |_| plain(CONTAINERS)),
    node("GET", "/containers/{id}/export", |_| plain(SPARE)),
    node("POST", "/commit", |_| Content {
        query: vec![
            ("container", json!("own")),
            ("repo", json!("fuzz")),
            ("changes", json!("ENV A=\"$PATH b\"")),
        ],
        ..body(NO_NAMES, json!({"Cmd": ["a"], "Labels": {"a": "b"}}))
    }),
    node("GET", "/images/get", |_| {
        query(NO_NAMES, vec![("names", json!(IMAGE))])
    }),
    Endpoint {
        method: "GET",
        ..peers("/shoal/layers/{digest}", |_| {
            plain(&["sha256:00", "..", "a"])
        })
    },
    Endpoint {
        method: "GET",
        ..peers("/shoal/manifests/{digest}", |_| {
            plain(&["sha256:00", "..", "a"])
        })
    },
    engine("POST", "/session", |_| hijacked(NO_NAMES, Vec::new())),
    engine("POST", "/build", |random| Content {
        query: vec![("t", json!("fuzz:1")), ("networkmode", json!("none"))],
        body: Body::Bytes(archive::any(random)),
        ..Content::default()
    }),
];

fn pick(random: &mut StdRng, names: &[&'static str]) -> &'static str {
    names.choose(random).copied().unwrap_or("a")
}

fn plain(names: &'static [&'static str]) -> Content {
    Content {
        names,
        ..Content::default()
    }
}

fn query(names: &'static [&'static str], query: Vec<(&'static str, Value)>) -> Content {
    Content {
        names,
        query,
        ..Content::default()
    }
}

fn body(names: &'static [&'static str], body: Value) -> Content {
    Content {
        names,
        body: Body::Json(body),
        ..Content::default()
    }
}

fn list(filters: Value) -> Content {
    query(NO_NAMES, vec![("filters", filters)])
}

fn with(mut content: Content, parameter: (&'static str, Value)) -> Content {
    content.query.push(parameter);
    content
}

fn copy_in(random: &mut StdRng, names: &'static [&'static str]) -> Content {
    let parameters = vec![
        ("path", json!("/etc")),
        ("copyUIDGID", json!(1)),
        ("noOverwriteDirNonDir", json!(1)),
    ];
    Content {
        body: Body::Bytes(archive::any(random)),
        ..query(names, parameters)
    }
}

/// Returns the body of the first request of `docker exec`.
fn program() -> Value {
    json!({"AttachStdout": true, "Tty": false, "Cmd": ["/whoami", "x"], "Env": ["A=1"]})
}

fn attachment(names: &'static [&'static str]) -> Content {
    hijacked(
        names,
        ["stream", "logs", "stdout", "stdin"]
            .map(|name| (name, json!(1)))
            .into(),
    )
}

/// Returns a request that upgrades its connection, as `docker exec` and `docker attach` do.
fn hijacked(names: &'static [&'static str], parameters: Vec<(&'static str, Value)>) -> Content {
    let headers = vec![
        ("Upgrade", "tcp".to_owned()),
        ("Connection", "Upgrade".to_owned()),
    ];
    Content {
        headers,
        ..query(names, parameters)
    }
}

/// Returns the object's current version, or a random small one.
fn version(random: &mut StdRng) -> Value {
    if random.random_ratio(1, 2) {
        json!("<version>")
    } else {
        json!(random.random_range(0..4))
    }
}

/// Returns a request to leave the cluster without force. A node that has left its cluster would answer nothing else any
/// more.
fn leave(random: &mut StdRng) -> Content {
    const UNFORCED: [&str; 5] = ["0", "false", "", "no", "none"];
    let query = if random.random() {
        Vec::new()
    } else {
        vec![("force", json!(pick(random, &UNFORCED)))]
    };
    Content {
        query,
        ..Content::default()
    }
}

fn membership() -> Content {
    body(
        NO_NAMES,
        json!({"ListenAddr": "0.0.0.0:2377", "AdvertiseAddr": "10.78.0.1", "RemoteAddrs": ["10.78.0.9:2377"],
            "JoinToken": "SWMTKN-1-a-b", "Availability": "active", "DataPathAddr": "", "DataPathPort": 4789,
            "ForceNewCluster": false, "DefaultAddrPool": ["10.0.0.0/8"], "SubnetSize": 24, "Spec": {}}),
    )
}

fn swarm_update(random: &mut StdRng) -> Content {
    let query = vec![
        ("version", version(random)),
        ("rotateWorkerToken", json!(random.random_ratio(1, 4))),
        ("rotateManagerToken", json!(random.random_ratio(1, 4))),
        ("rotateManagerUnlockKey", json!(random.random_ratio(1, 4))),
    ];
    let spec = json!({"Name": "default", "Labels": {}, "Orchestration": {"TaskHistoryRetentionLimit": 5}, "Raft": {},
        "Dispatcher": {"HeartbeatPeriod": 5_000_000_000u64},
        "CAConfig": {"NodeCertExpiry": 7_776_000_000_000_000u64, "ForceRotate": 0, "ExternalCAs": []},
        "TaskDefaults": {}, "EncryptionConfig": {"AutoLockManagers": random.random_ratio(1, 4)}});
    Content {
        query,
        ..body(NO_NAMES, spec)
    }
}

fn network(random: &mut StdRng) -> Value {
    let mut network = json!({"Name": pick(random, &["a", "b", "web"]), "Driver": "overlay", "Attachable": true, "Internal": false,
        "EnableIPv6": true, "Scope": "swarm", "Labels": {"a": "b"}, "Options": {"encrypted": ""}, "CheckDuplicate": true,
        "ConfigOnly": true, "IPAM": {"Driver": "default", "Options": {}, "Config": [{"Subnet": "10.50.0.0/24",
            "Gateway": "10.50.0.1", "IPRange": "10.50.0.128/25", "AuxiliaryAddresses": {"h": "10.50.0.2"}}]}});
    leave_out(
        &mut network,
        &[
            "Options",
            "EnableIPv6",
            "ConfigOnly",
            "Scope",
            "IPAM",
            "Attachable",
        ],
        random,
    );
    if network["IPAM"].is_object() {
        leave_out(
            &mut network["IPAM"]["Config"][0],
            &["Gateway", "IPRange", "AuxiliaryAddresses"],
            random,
        );
    }
    network
}

fn file(random: &mut StdRng, data: &str) -> Content {
    let name = pick(random, &["a", "b", "web"]);
    body(
        NO_NAMES,
        json!({"Name": name, "Labels": {"a": "b"}, "Data": data, "Templating": {"Name": "golang", "Options": {}}}),
    )
}

fn events(random: &mut StdRng) -> Content {
    let filters = json!({"type": ["service"], "event": ["create"], "scope": ["swarm"], "service": ["a"], "container": ["x"],
        "node": ["self"], "label": ["a=b"], "image": ["x"], "daemon": ["x"], "network": ["a"]});
    let mut query = vec![("filters", if random.random() { filters } else { json!({}) })];
    query.extend(moments(random));
    Content {
        query,
        ..Content::default()
    }
}

/// Returns random times for `since` and `until`. With a time in the future the answer is a stream without an end.
fn moments(random: &mut StdRng) -> Vec<(&'static str, Value)> {
    const MOMENTS: [&str; 6] = ["0", "1", "1.000000001", "99999999999", "18446744073", "-1"];
    let mut moments = Vec::new();
    for name in ["since", "until"] {
        if random.random() {
            moments.push((name, json!(pick(random, &MOMENTS))));
        }
    }
    moments
}

fn logs(random: &mut StdRng) -> Vec<(&'static str, Value)> {
    let mut query = vec![
        ("stdout", json!(1)),
        ("stderr", json!(u8::from(random.random::<bool>()))),
        ("follow", json!(u8::from(random.random::<bool>()))),
        ("timestamps", json!(u8::from(random.random::<bool>()))),
        ("details", json!(u8::from(random.random::<bool>()))),
        (
            "tail",
            json!(pick(
                random,
                &["all", "0", "1", "10", "18446744073709551615", "-1"]
            )),
        ),
    ];
    if random.random() {
        query.extend(moments(random));
    }
    query
}

/// Returns a registry certificate: none, a valid or an invalid one.
fn credentials(random: &mut StdRng) -> Vec<(&'static str, String)> {
    let text = match random.random_range(0..12) {
        0 => "e30=".to_owned(),
        // {"username":"u","password":"p","serveraddress":"127.0.0.1:1"}
        1 | 2 => {
            "eyJ1c2VybmFtZSI6InUiLCJwYXNzd29yZCI6InAiLCJzZXJ2ZXJhZGRyZXNzIjoiMTI3LjAuMC4xOjEifQ=="
                .to_owned()
        }
        3 => "####".to_owned(),
        4 => "bm8ganNvbg==".to_owned(),
        // {"username":1}
        5 => "eyJ1c2VybmFtZSI6MX0".to_owned(),
        6 => "A".repeat(random.random_range(1..60_000)),
        7 => "\u{fc}\u{ff}".to_owned(),
        _ => return Vec::new(),
    };
    vec![("X-Registry-Auth", text)]
}

#[cfg(test)]
mod tests;
