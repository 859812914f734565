//! Images with unusual defaults: command, user, environment, stop signal and health check.

use serde_json::{Value, json};

use super::{End, Row, row};
use crate::odd_images::image::{Image, dir, file, link};

/// Adds databases of users with lines as builders write them.
fn users(image: &mut Image) {
    let passwd = "root:x:0:0:root:/root:/bin/sh\n\n# people\n app:x:1000:1000 \nweb:x:33:34::/srv:\n1000:x:7:7::/named:\ntoor:x:0:5::/toor:";
    let group = "root:x:0:\n#old:x:9:web\nwww:x:34\nlogs:x:50:other,web\napp:x:1000:\n";
    image.layer(&[
        dir("etc/"),
        file("etc/passwd", passwd),
        file("etc/group", group),
    ]);
}

/// Has the program run this line of a shell.
fn shell(image: &mut Image, line: &str) {
    image.set("Entrypoint", json!(["/probe/busybox", "sh", "-c", line]));
}

pub const PROGRAMS: &[Row] = &[
    row(
        "docker import",
        "no command, which the service gives",
        |image| {
            image.configuration.insert("config".to_owned(), Value::Null);
            image.spec.command = vec!["/probe/look".to_owned()];
        },
        &["argument /probe/look"],
    ),
    row(
        "docker import",
        "no command at all",
        |image| image.defaults.clear(),
        &["refused"],
    ),
    row(
        "Buildpacks",
        "an entrypoint that is a link, and an empty list of arguments",
        |image| {
            image.layer(&[
                dir("/cnb"),
                dir("/cnb/process"),
                link("/cnb/process/web", "/probe/look"),
            ]);
            image.set("Entrypoint", json!(["/cnb/process/web"]));
            image.set("Cmd", json!([]));
            image.set("WorkingDir", "/workspace");
        },
        &["argument /cnb/process/web", "directory /workspace"],
    ),
    row(
        "jib",
        "an entrypoint below the working directory",
        |image| {
            image.set("Entrypoint", json!(["./look", "one"]));
            image.set("WorkingDir", "/probe");
        },
        &["argument ./look", "argument one"],
    ),
    row(
        "docker build",
        "an entrypoint that the service removes, and a command",
        |image| {
            image.set("Entrypoint", json!(["/missing"]));
            image.set("Cmd", json!(["/probe/look", "one"]));
            image.spec.command = vec![String::new()];
        },
        &["argument /probe/look", "argument one"],
    ),
    row(
        "docker build",
        "an entrypoint that the service removes for its own command",
        |image| {
            image.set("Entrypoint", json!(["/missing"]));
            image.spec.command = vec![String::new()];
            image.spec.args = vec!["/probe/look".to_owned()];
        },
        &["argument /probe/look"],
    ),
    row(
        "docker commit",
        "an empty entrypoint, which means none",
        |image| {
            image.set("Entrypoint", json!([""]));
            image.set("Cmd", json!(["/probe/look"]));
        },
        &["argument /probe/look"],
    ),
    row(
        "Docker before 1.6",
        "a command that is one text",
        |image| {
            image.set("Entrypoint", Value::Null);
            image.set("Cmd", "/probe/look");
        },
        &["argument /probe/look"],
    ),
    row(
        "apko",
        "a program that the search path finds, and arguments of the service",
        |image| {
            image.set("Env", json!(["PATH=/none:/probe"]));
            image.set("Entrypoint", json!(["look"]));
            image.set("Cmd", json!(["not", "these"]));
            image.spec.args = vec!["a b".to_owned(), String::new()];
        },
        &["argument a b"],
    ),
    row(
        "crane append",
        "neither architecture nor system",
        |image| image.configuration.clear(),
        &["directory /"],
    ),
    row(
        "by hand",
        "a program that is not there",
        |image| image.set("Entrypoint", json!(["/none"])),
        &["refused"],
    ),
    row(
        "by hand",
        "a program that is a directory",
        |image| image.set("Entrypoint", json!(["/probe"])),
        &["refused"],
    ),
];

fn as_user(image: &mut Image, user: &str) {
    users(image);
    image.set("User", user);
}

pub const USERS: &[Row] = &[
    row(
        "distroless",
        "a user without databases",
        |image| image.set("User", "65532:65532"),
        &["uid=65532"],
    ),
    row(
        "by hand",
        "a user with a short line",
        |image| as_user(image, "app"),
        &["uid=1000 gid=1000(app)"],
    ),
    row(
        "s2i",
        "a user by number, who has a name, too",
        |image| as_user(image, "33"),
        &["50(logs)", "HOME=/srv"],
    ),
    row(
        "s2i",
        "a user by number, with the group of root",
        |image| as_user(image, "1001:0"),
        &["uid=1001"],
    ),
    row(
        "by hand",
        "a number that is also a name",
        |image| as_user(image, "1000"),
        &["uid=1000"],
    ),
    row(
        "BuildKit",
        "a group by name",
        |image| as_user(image, "web:logs"),
        &["gid=50"],
    ),
    row(
        "by hand",
        "a second name for root",
        |image| as_user(image, "toor"),
        &["uid=0", "HOME=/root"],
    ),
    row(
        "BuildKit",
        "a user who is in no database",
        |image| as_user(image, "nonroot"),
        &["refused"],
    ),
    row(
        "BuildKit",
        "a group that is in no database",
        |image| as_user(image, "web:none"),
        &["refused"],
    ),
    row(
        "by hand",
        "a number that is too large",
        |image| as_user(image, "4294967294"),
        &["refused"],
    ),
    row(
        "nix dockerTools",
        "databases that are links",
        |image| {
            image.layer(&[
                dir("nix/"),
                file("nix/passwd", "app:x:5:6::/home:\n"),
                dir("etc/"),
                link("etc/passwd", "/nix/passwd"),
                link("etc/group", "/none"),
            ]);
            image.set("User", "app");
        },
        &["uid=5(app) gid=6", "HOME=/home"],
    ),
];

pub const ENVIRONMENTS: &[Row] = &[
    row(
        "Docker before 1.10",
        "variables that are null, and lists that are empty",
        |image| {
            for name in [
                "Env",
                "Volumes",
                "ExposedPorts",
                "Labels",
                "OnBuild",
                "Healthcheck",
            ] {
                image.set(name, Value::Null);
            }
            image.set("WorkingDir", "");
            image.set("Volumes", json!({}));
        },
        &["variable PATH=/usr/local/sbin"],
    ),
    row(
        "by hand",
        "variables that come twice, are empty or have odd names",
        |image| {
            image.set(
                "Env",
                json!(["A=1", "A=2", "B=", "C=a=b c", "my.app-name=x", "D=one\ntwo"]),
            )
        },
        &[
            "variable A=2",
            "variable B=",
            "variable C=a=b c",
            "variable my.app-name=x",
        ],
    ),
    row(
        "by hand",
        "a variable without a value",
        |image| image.set("Env", json!(["A=1", "B"])),
        &["A=1"],
    ),
    row(
        "by hand",
        "a variable without a name",
        |image| image.set("Env", json!(["A=1", "=x"])),
        &["refused"],
    )
    .differs(&[("", "shoal passes over such variables")]),
    row(
        "BuildKit",
        "an empty home directory",
        |image| image.set("Env", json!(["HOME="])),
        &["HOME=/"],
    ),
    row(
        "buildah",
        "a working directory that is missing, written in an odd way",
        |image| image.set("WorkingDir", "/srv//app/../web/"),
        &["directory /srv/web"],
    ),
    row(
        "bazel rules_docker",
        "a working directory that is not absolute",
        |image| image.set("WorkingDir", "app"),
        &["refused"],
    ),
    row(
        "by hand",
        "a working directory that is a file",
        |image| {
            image.layer(&[file("app", "x")]);
            image.set("WorkingDir", "/app");
        },
        &["refused"],
    ),
    row(
        "by hand",
        "a working directory that is a link to nothing",
        |image| {
            image.layer(&[link("app", "gone/app")]);
            image.set("WorkingDir", "/app");
        },
        &["directory /gone/app"],
    ),
    row(
        "MariaDB",
        "a volume with files, written to although the root is read-only",
        |image| {
            image.layer(&[
                dir("data/").owner(5, 6).mode(0o700),
                file("data/x", "x").owner(5, 6),
            ]);
            image.set("Volumes", json!({"/data": {}, "/new": {}}));
            image.spec.read_only = true;
            let script = "cd /data; echo y > y; cat x > /new/z; echo no > /no; $0 stat -c '%a %u:%g %n' /data /data/* /new/*";
            image.set(
                "Entrypoint",
                json!(["/probe/busybox", "sh", "-c", script, "/probe/busybox"]),
            );
        },
        &[
            "700 5:6 /data",
            "644 0:0 /data/y",
            "/new/z",
            "can't create /no",
        ],
    ),
    row(
        "by hand",
        "a volume where the image has a file",
        |image| {
            image.layer(&[file("data", "x")]);
            image.set("Volumes", json!({"/data": {}}));
        },
        &["refused"],
    ),
    row(
        "by hand",
        "a volume where the image has a link to nothing",
        |image| {
            image.layer(&[link("data", "var/data")]);
            image.set("Volumes", json!({"/data/": {}}));
        },
        &["/var/data"],
    ),
];

fn stopped_by(image: &mut Image, signal: &str, trap: &str) {
    image.set("StopSignal", signal);
    shell(
        image,
        &format!("trap 'echo asked; exit 5' {trap}; echo ready; /probe/busybox sleep 1000 & wait"),
    );
}
fn checked(image: &mut Image, check: Value) {
    image.set("Healthcheck", check);
    shell(image, "/probe/busybox sleep 1000");
}
const SECOND: u64 = 1_000_000_000;

pub const ENDS: &[Row] = &[
    row("nginx", "a stop signal by name", |image| stopped_by(image, "SIGQUIT", "QUIT"), &["asked", "exit 5"])
        .ends(End::Stopped),
    row("by hand", "a stop signal without its prefix", |image| stopped_by(image, "int", "INT"), &["asked"])
        .ends(End::Stopped),
    row("by hand", "a stop signal by number", |image| stopped_by(image, "10", "USR1"), &["asked"]).ends(End::Stopped),
    row("systemd", "a real-time signal", |image| stopped_by(image, "SIGRTMIN+3", "37"), &["asked"]).ends(End::Stopped),
    row(
        "BuildKit",
        "a health check that fails",
        |image| checked(image, json!({"Test": ["CMD", "/probe/busybox", "false"], "Interval": SECOND, "Retries": 1})),
        &["health Unhealthy"],
    )
    .ends(End::Checked),
    row(
        "BuildKit",
        "a health check that is none",
        |image| checked(image, json!({"Test": ["NONE"]})),
        &["no health check"],
    )
    .ends(End::Checked),
];
