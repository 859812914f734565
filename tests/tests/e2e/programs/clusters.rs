//! Programs that form clusters of their own, in images of Debian's packages. Nobody tells them their addresses: each
//! finds its own and announces it to the others. They continue when a node dies, and when all of their tasks are replaced.
//!
//! Alertmanager announces the address of the interface with the default route, like all programs with HashiCorp's
//! memberlist. Galera announces the first address that any interface has, etcd that of its host name.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use shoal_tests::http;
use shoal_tests::lab::{Driver, Lab, PACKAGES_WAIT, debian_image};
use shoal_tests::shoal::text;
use shoal_tests::wait::wait_until;

use crate::containers::leftovers::output;
use crate::networks::overlay::namespace;
use crate::{CREATE, check, cluster};

/// Timeout until a cluster is whole again, also on a busy machine.
const WHOLE_WAIT: Duration = Duration::from_secs(300);

/// Timeout of one question.
const QUESTION_WAIT: Duration = Duration::from_secs(5);

/// Number of members of each cluster.
const MEMBERS: usize = 3;

/// A program that forms a cluster.
struct Program {
    /// Name of the service, of the image and of its directory in `tests/images`.
    name: &'static str,
    /// Arguments by which a member finds the others.
    arguments: &'static [&'static str],
    /// Starts the first member, if the others cannot begin without one.
    seed: Option<&'static str>,
    /// Makes the cluster keep something.
    write: fn(&Member) -> Result<()>,
    /// Returns the number of members that this one knows, if it has what the cluster was told to keep.
    count: fn(&Member) -> Result<usize>,
}

const PROGRAMS: [Program; 3] = [
    Program {
        name: "alertmanager",
        arguments: &["--cluster.peer=tasks.alertmanager:9094"],
        seed: None,
        write: |member| {
            let silence = r#"{"matchers": [{"name": "a", "value": "b", "isRegex": false}], "startsAt": "2020-01-01T00:00:00Z",
                "endsAt": "2099-01-01T00:00:00Z", "createdBy": "a test", "comment": "kept"}"#;
            let answer = member.request(9093, "POST", "/api/v2/silences", silence)?;
            ensure!(answer["silenceID"].is_string(), "{answer}");
            Ok(())
        },
        count: |member| {
            let silences = member.request(9093, "GET", "/api/v2/silences", "")?;
            ensure!(
                silences[0]["comment"] == "kept",
                "it has lost its silence: {silences}"
            );
            let peers = member.request(9093, "GET", "/api/v2/status", "")?;
            Ok(peers["cluster"]["peers"].as_array().map_or(0, Vec::len))
        },
    },
    Program {
        name: "etcd",
        arguments: &["tasks.seed", "tasks.etcd"],
        seed: Some("--new"),
        write: |member| {
            // Keys and values are in Base64, which any four letters are.
            let answer = member.request(
                2379,
                "POST",
                "/v3/kv/put",
                r#"{"key": "word", "value": "kept"}"#,
            )?;
            ensure!(answer["header"].is_object(), "{answer}");
            Ok(())
        },
        count: |member| {
            let kept = member.request(2379, "POST", "/v3/kv/range", r#"{"key": "word"}"#)?;
            ensure!(kept["kvs"][0]["value"] == "kept", "it has {kept}");
            let list = member.request(2379, "POST", "/v3/cluster/member/list", "{}")?;
            Ok(list["members"].as_array().map_or(0, Vec::len))
        },
    },
    Program {
        name: "galera",
        arguments: &["--wsrep-cluster-address=gcomm://seed,galera"],
        seed: Some("--wsrep-cluster-address=gcomm://"),
        write: |member| {
            member
                .sql("CREATE DATABASE app; CREATE TABLE app.kept AS SELECT 'kept' AS word")
                .map(drop)
        },
        count: |member| {
            let kept = member.sql("SELECT word FROM app.kept")?;
            ensure!(kept.trim() == "kept", "it has {kept:?}");
            let size = member.sql("SHOW STATUS LIKE 'wsrep_cluster_size'")?;
            Ok(size
                .split_whitespace()
                .last()
                .context("it has no size")?
                .parse()?)
        },
    },
];

/// A member of a program's cluster.
struct Member {
    /// The network namespace of one of its processes, in the directory of that process.
    namespace: PathBuf,
}

impl Member {
    fn request(&self, port: u16, method: &str, path: &str, body: &str) -> Result<Value> {
        let own = SocketAddr::new(Ipv4Addr::LOCALHOST.into(), port);
        let answer = http::in_namespace(Some(&self.namespace), || {
            http::request(own, method, path, body, QUESTION_WAIT)
        })?;
        Ok(serde_json::from_slice(&answer.body)?)
    }

    /// Runs statements by the client of the container, as the one user that a new database has.
    fn sql(&self, statements: &str) -> Result<String> {
        let root = self
            .namespace
            .with_file_name("../root")
            .display()
            .to_string();
        output(
            &self.namespace,
            &["chroot", &root, "mariadb", "-Ne", statements],
        )
    }
}

#[test]
#[ignore = "needs root"]
fn programs_form_clusters_that_outlive_nodes_and_updates_on_the_embedded_driver() -> Result<()> {
    form_clusters(Driver::Embedded)
}

/// `SHOAL_PROGRAMS` chooses some, such as `etcd,galera`.
fn form_clusters(driver: Driver) -> Result<()> {
    let cluster = cluster(3, driver, |_| {})?;
    cluster.form()?;
    cluster
        .node(1)
        .shoal()
        .ok(&["network", "create", "-d", "overlay", "inside"])?;
    let wanted = std::env::var("SHOAL_PROGRAMS").ok();
    let mut chosen = PROGRAMS.iter().filter(|program| {
        wanted
            .as_ref()
            .is_none_or(|names| names.contains(program.name))
    });
    check(
        &cluster,
        chosen.try_for_each(|program| outlive(&cluster, program).context(program.name)),
    )
}

fn outlive(lab: &Lab, program: &Program) -> Result<()> {
    let name = program.name;
    let shoal = lab.node(1).shoal();
    let image = format!("shoal/{name}:latest");
    let archive = debian_image(name, &[])?;
    for node in lab.nodes() {
        node.shoal()
            .run_within(&["image", "load", "-i", &archive], PACKAGES_WAIT)?
            .success()?;
    }
    let start = Instant::now();
    let create = |service: &str, replicas: usize, arguments: &[&str]| {
        let flags = [
            "--detach",
            "--no-resolve-image",
            "--network",
            "inside",
            "--name",
            service,
            "--replicas",
        ];
        shoal.ok(&[
            &CREATE[..],
            &flags,
            &[&replicas.to_string(), &image],
            arguments,
        ]
        .concat())
    };
    if let Some(seed) = program.seed {
        create("seed", 1, &[seed])?;
        let written = || {
            members(lab, "seed")?
                .first()
                .context("it does not run")
                .and_then(program.write)
                .map(|()| true)
        };
        wait_until("the first member keeps something", WHOLE_WAIT, written)?;
    }
    create(name, MEMBERS, program.arguments)?;
    if program.seed.is_some() {
        wait_whole(lab, program, MEMBERS + 1)?;
        shoal.ok(&["service", "rm", "seed"])?;
    } else {
        let written = || {
            members(lab, name)?
                .first()
                .context("it does not run")
                .and_then(program.write)
                .map(|()| true)
        };
        wait_until("a member keeps something", WHOLE_WAIT, written)?;
    }
    wait_whole(lab, program, MEMBERS)?;
    println!("{name}: formed after {:.1?}", start.elapsed());

    let start = Instant::now();
    shoal
        .run_within(
            &["service", "update", "--force", "--quiet", name],
            WHOLE_WAIT,
        )?
        .success()?;
    wait_whole(lab, program, MEMBERS)?;
    println!("{name}: updated after {:.1?}", start.elapsed());

    let lost = lab.node(3);
    let start = lost.crash()?.start;
    wait_whole(lab, program, MEMBERS)?;
    println!("{name}: whole without a node after {:.1?}", start.elapsed());
    lost.start_and_wait(crate::START_WAIT)?;
    wait_until("all nodes are ready", crate::WAIT, || lab.all_ready())?;
    shoal.ok(&["service", "rm", name])?;
    wait_until("its containers are gone", WHOLE_WAIT, || {
        Ok(lab.nodes().all(|node| node.tasks().is_empty()))
    })
    .map(drop)
}

/// Waits until all members know each other, and no others.
fn wait_whole(lab: &Lab, program: &Program, count: usize) -> Result<()> {
    wait_until(
        &format!("{count} members know each other"),
        WHOLE_WAIT,
        || {
            let members = members(lab, program.name)?;
            let counts = members
                .iter()
                .map(program.count)
                .collect::<Result<Vec<_>>>()?;
            ensure!(counts == [count; MEMBERS], "they know {counts:?}");
            Ok(true)
        },
    )
    .map(drop)
}

/// Returns the tasks of a service that are meant to run.
fn members(lab: &Lab, service: &str) -> Result<Vec<Member>> {
    let list = [
        "service",
        "ps",
        "--no-trunc",
        "--filter",
        "desired-state=running",
        service,
    ];
    let rows = lab.node(1).shoal().json(&list)?;
    let member = |row: &Value| {
        let task = text(row, "ID");
        Ok(Member {
            namespace: namespace(task)?.with_context(|| format!("{task} does not run"))?,
        })
    };
    rows.iter().map(member).collect()
}

mod twin {
    use super::*;

    #[test]
    #[ignore = "needs root and Docker Engine"]
    fn programs_form_clusters_that_outlive_nodes_and_updates_on_the_docker_driver() -> Result<()> {
        form_clusters(Driver::Docker)
    }
}
