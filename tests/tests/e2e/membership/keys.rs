//! Rotation of the cluster's keys: on request of a user, and because a manager was demoted.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;

use anyhow::{Context, Result, bail, ensure};
use shoal_identity::{ClusterSecrets, ManagerKey, Membership, NodeKey, Root, open_secret};
use shoal_node::disk::{self, Loaded};
use shoal_node::transport::{self, TransportConfig, TransportEvent};
use shoal_protocol::credentials::token::{Role, RoleGrant};
use shoal_protocol::settings::CERTIFICATE_DEFAULT;
use shoal_protocol::value::{ClusterObject, Value};
use shoal_protocol::{Key, Kind};
use shoal_tests::http;
use shoal_tests::lab::{IMAGE, Lab, Node, PORT};
use shoal_tests::load::Load;
use shoal_tests::shoal::text;
use shoal_tests::wait::wait_until;

use crate::networks::overlay::object;
use crate::services::secrets::wall;
use crate::{CREATE, PUBLISHED, START_WAIT, WAIT, check, formed_with_roles, wait_healthy};

const HIDDEN: &str = "hidden-before-the-keys-were-replaced";

/// Nodes 1 to 3 are managers. The thief has a copy of node 1's disk from the start. Node 5 is off while the keys are
/// replaced, and node 6 joins later.
#[test]
#[ignore = "needs root"]
fn replaced_keys_open_nothing_and_drop_no_link() -> Result<()> {
    let cluster = formed_with_roles(6)?;
    check(&cluster, replaced(&cluster))
}

fn replaced(lab: &Lab) -> Result<()> {
    let shoal = lab.node(2).shoal();
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("key");
    fs::write(&file, HIDDEN)?;
    shoal.ok(&["secret", "create", "key", &file.to_string_lossy()])?;
    let ports = format!("{PUBLISHED}:80");
    let http = [
        "--name",
        "http",
        "--replicas",
        "6",
        "--secret",
        "key",
        "-p",
        &ports,
        IMAGE,
    ];
    shoal.ok(&[&CREATE[..], &http].concat())?;
    wait_healthy(lab, 6, &[])?;
    lab.node(6).shoal().ok(&["leave"])?;
    let old_tokens = tokens(lab.node(2))?;
    let old_root = shoal.ok(&["ca"])?;
    lab.node(5).kill_daemon()?;
    let stolen = Stolen::from(lab.node(1))?;
    ensure!(
        stolen.opens(&stolen.loaded)? == (true, true),
        "what is stolen opens nothing at the beginning"
    );
    wait_until("all managers are ready", WAIT, || managers_ready(lab))?;

    // A user requests new keys.
    let before = disconnects(lab)?;
    let load = Load::start(lab, &[1, 2, 3, 4], PUBLISHED, 50);
    let rotation = lab.node(3).shoal().run(&["ca", "--rotate"])?;
    ensure!(
        rotation.code == 1 && rotation.stderr.contains("n5"),
        "{rotation:?}"
    );
    let root = rotation.stdout;
    ensure!(
        root != old_root && root.starts_with("-----BEGIN CERTIFICATE-----"),
        "{root}"
    );
    ensure!(
        shoal.ok(&["swarm", "ca"])? == root,
        "nodes do not agree on the root"
    );
    tls_ready(lab.node(2), 4)?;
    let requests = load.stop()?;
    let failed: Vec<_> = requests
        .iter()
        .filter_map(|request| request.result.as_ref().err())
        .collect();
    ensure!(
        !requests.is_empty() && failed.is_empty(),
        "{} of {} requests failed: {failed:?}",
        failed.len(),
        requests.len()
    );
    ensure!(
        disconnects(lab)? == before,
        "links were dropped while keys were replaced"
    );
    println!(
        "{} requests while the keys were replaced, none failed, no link was dropped",
        requests.len()
    );

    // A node that was away comes back with its old certificate, and gets a new one from the current root.
    lab.node(5).start_and_wait(START_WAIT)?;
    tls_ready(lab.node(2), 5)?;

    // A demoted manager has no usable keys afterwards.
    let first = lab.node(1).id()?;
    let before = disconnects(lab)?;
    shoal.ok(&["node", "demote", &first])?;
    let newest = wait_for_another_root(lab, &root)?;
    tls_ready(lab.node(2), 5)?;
    ensure!(
        disconnects(lab)? == before,
        "links were dropped by the demotion"
    );
    let tokens = tokens(lab.node(2))?;
    ensure!(
        tokens.iter().all(|token| !old_tokens.contains(token)),
        "tokens are the old ones"
    );
    for token in &old_tokens {
        let output = lab.node(6).shoal().run(&[
            "join",
            "--token",
            token,
            &lab.node(2).address().to_string(),
        ])?;
        ensure!(
            output.code == 1 && output.stderr.contains("does not match fingerprint"),
            "{output:?}"
        );
    }
    thief(lab, &stolen, &newest)?;

    // Tasks that may have the secrets still get them.
    lab.node(6).shoal().ok(&[
        "join",
        "--token",
        &tokens[0],
        &lab.node(2).address().to_string(),
    ])?;
    wait_until("all nodes are ready", WAIT, || lab.all_ready())?;
    let archive = shoal_tests::lab::repository().join("target/demo/whoami.tar");
    shoal.ok(&["image", "load", "-i", &archive.to_string_lossy(), "--all"])?;
    shoal.ok(&["service", "update", "--force", "http"])?;
    wait_healthy(lab, 6, &[])?;
    for node in lab.nodes() {
        for pid in node.tasks().values().flatten() {
            let path = format!("/proc/{pid}/root/run/secrets/key");
            ensure!(
                fs::read_to_string(&path)? == HIDDEN,
                "{path} says something else"
            );
        }
    }
    Ok(())
}

/// Node 5 knows nodes 1 to 3 as managers, and no root that the only remaining manager has a certificate of.
#[test]
#[ignore = "needs root"]
fn a_node_that_was_off_while_all_its_managers_were_demoted_comes_back() -> Result<()> {
    let cluster = formed_with_roles(5)?;
    check(&cluster, demoted_meanwhile(&cluster))
}

fn demoted_meanwhile(lab: &Lab) -> Result<()> {
    let shoal = lab.node(4).shoal();
    let managers = |node: Node<'_>| -> Result<Vec<String>> {
        let rows = node
            .shoal()
            .json(&["node", "ls", "--filter", "role=manager"])?;
        Ok(rows.iter().map(|row| text(row, "ID").to_owned()).collect())
    };
    wait_until("node 5 knows the managers", WAIT, || {
        Ok(managers(lab.node(5))?.len() == 3)
    })?;
    lab.node(5).kill_daemon()?;
    let manager = lab.node(4).id()?;
    lab.node(1).shoal().ok(&["node", "promote", &manager])?;
    for number in 1..=3 {
        let demoted = lab.node(number).id()?;
        // A demotion is refused until the new manager has the keys.
        wait_until("a manager is demoted", WAIT, || {
            Ok(shoal.run(&["node", "demote", &demoted])?.code == 0)
        })?;
    }
    wait_until("the keys are replaced", WAIT, || {
        Ok(object(lab.node(4), "/swarm")?["RootRotationInProgress"] == false)
    })?;

    lab.node(5).start_and_wait(START_WAIT)?;
    wait_until("node 5 knows the new manager", WAIT, || {
        Ok(managers(lab.node(5))? == [manager.as_str()])
    })?;
    tls_ready(lab.node(4), 5)
}

/// The knowledge of a thief who has read a manager's disk.
struct Stolen {
    loaded: Loaded,
    key: ManagerKey,
}

impl Stolen {
    /// Reads a manager's disk, and starts its daemon again.
    fn from(manager: Node<'_>) -> Result<Self> {
        manager.kill_daemon()?;
        let loaded = read(manager)?;
        manager.start_and_wait(START_WAIT)?;
        let key = membership(&loaded)?
            .manager_key
            .clone()
            .context("not a manager")?;
        Ok(Self { loaded, key })
    }

    /// Returns whether the stolen key decrypts the cluster's secrets and the users' secrets in a node's state.
    fn opens(&self, document: &Loaded) -> Result<(bool, bool)> {
        let cluster = cluster(document)?;
        let is_secret = |key: &Key| matches!(key, Key::Object(Kind::Secret, _));
        let record = document
            .records
            .iter()
            .find(|record| is_secret(&record.key))
            .context("no secret")?;
        let (Key::Object(_, id), Some(Value::Object(secret))) =
            (record.key, Value::from_record(record)?)
        else {
            bail!("the secret is none");
        };
        let opened = open_secret(&self.key, cluster.id, id, &secret.data);
        Ok((
            ClusterSecrets::open(&cluster.sealed, &self.key, cluster.id).is_ok(),
            opened.is_ok(),
        ))
    }

    /// Issues a manager's certificate to a node with the stolen keys.
    fn issue(&self, node: &NodeKey) -> Result<Membership> {
        let cluster = cluster(&self.loaded)?;
        let secrets = ClusterSecrets::open(&cluster.sealed, &self.key, cluster.id)?;
        let root = Root::from_pem(&cluster.root_pem)?;
        let granted = RoleGrant {
            role: Role::Manager,
            index: u64::MAX,
            key_generation: root.key_generation(),
        };
        let certificate = secrets.issue(
            &root,
            &node.public_key(),
            granted,
            (wall(), CERTIFICATE_DEFAULT),
        )?;
        let manager_key = Some(self.key.clone());
        Ok(Membership {
            root_pem: cluster.root_pem,
            certificate,
            granted,
            manager_key,
            lock: None,
        })
    }
}

/// Tries to use the stolen keys: on the demoted manager, which is still a worker, and as a stranger.
fn thief(lab: &Lab, stolen: &Stolen, root: &str) -> Result<()> {
    let node = lab.node(1);
    let mut present = None;
    wait_until(
        "the old key opens nothing of what the demoted node has on disk",
        WAIT,
        || {
            node.kill_daemon()?;
            let loaded = read(node)?;
            let is_new =
                cluster(&loaded)?.root_pem == root && stolen.opens(&loaded)? == (false, false);
            if !is_new {
                node.start_and_wait(START_WAIT)?;
            }
            present = Some(loaded);
            Ok(is_new)
        },
    )?;
    let present = present.context("nothing was read")?;
    let own = NodeKey::from_bytes(present.identity.as_deref().context("no key")?)?;
    ensure!(
        membership(&present)?.manager_key.is_none(),
        "the demoted node has kept a key"
    );

    let stranger = NodeKey::generate();
    let forged = stolen.issue(&stranger)?;
    ensure!(
        !is_let_in(lab, &stranger, forged)?,
        "a stranger with a certificate of the old root was let in"
    );
    // As itself the node is let in, but only as a worker: the manager gives it no key.
    let forged = stolen.issue(&own)?;
    ensure!(
        is_let_in(lab, &own, forged)?,
        "a listed node is let in for what its record says"
    );
    node.start_and_wait(START_WAIT)?;
    wait_until("the demoted node is ready", WAIT, || lab_ready(lab, 5)).map(|_| ())
}

/// Connects to node 2 with a certificate. Returns true if the node accepts it.
fn is_let_in(lab: &Lab, key: &NodeKey, membership: Membership) -> Result<bool> {
    let from = lab.node(1);
    let to = lab.node(2);
    let manager = to.id()?.parse()?;
    let listen = SocketAddr::new(from.address(), 0);
    let address = SocketAddr::new(to.address(), PORT);
    http::in_namespace(from.namespace().as_deref(), || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        runtime.block_on(async {
            let (sender, mut events) = tokio::sync::mpsc::channel(64);
            // The thief accepts any certificate of the node that it attacks.
            let listed = BTreeMap::from([(manager, Role::Manager), (key.node_id(), Role::Manager)]);
            let config = TransportConfig {
                key: key.clone(),
                listen,
                advertise: listen,
                membership: Some(membership),
                clock: wall,
            };
            let swarm = transport::spawn(config, sender).await?;
            swarm.set_trust(shoal_control::core::Trust {
                listed,
                ..Default::default()
            })?;
            swarm.set_peers(BTreeMap::from([(manager, vec![address])]));
            let answer = async {
                loop {
                    match events.recv().await {
                        Some(TransportEvent::Up { .. }) => return Ok(true),
                        Some(TransportEvent::Refused { .. }) => return Ok(false),
                        Some(_) => {}
                        None => bail!("the swarm ended"),
                    }
                }
            };
            let answer = tokio::time::timeout(WAIT, answer)
                .await
                .context("no answer")?;
            if answer.as_ref().is_ok_and(|is_in| *is_in) {
                tokio::spawn(async move { while events.recv().await.is_some() {} });
                let renewed = swarm.renew(manager).await;
                ensure!(
                    renewed
                        .as_ref()
                        .is_ok_and(|renewed| renewed.manager_key.is_none()),
                    "{:?}",
                    renewed.err()
                );
            }
            swarm.shutdown().await;
            answer
        })
    })
}

fn read(node: Node<'_>) -> Result<Loaded> {
    let (store, loaded) = disk::open(&node.data_dir())?;
    tokio::runtime::Builder::new_current_thread()
        .build()?
        .block_on(store.close());
    Ok(loaded)
}

fn membership(loaded: &Loaded) -> Result<Membership> {
    Ok(Membership::from_bytes(
        loaded.cluster.as_deref().context("no membership")?,
    )?)
}

fn cluster(loaded: &Loaded) -> Result<ClusterObject> {
    let record = loaded
        .records
        .iter()
        .find(|record| record.key == Key::Cluster)
        .context("no cluster record")?;
    let Some(Value::Cluster(cluster)) = Value::from_record(record)? else {
        bail!("the cluster record is no cluster")
    };
    Ok(cluster)
}

fn tokens(manager: Node<'_>) -> Result<[String; 2]> {
    let token = |role| {
        Ok::<_, anyhow::Error>(
            manager
                .shoal()
                .ok(&["join-token", "-q", role])?
                .trim()
                .to_owned(),
        )
    };
    Ok([token("worker")?, token("manager")?])
}

/// Returns the number of links that ended, according to all logs.
fn disconnects(lab: &Lab) -> Result<usize> {
    let logs = lab.nodes().map(|node| fs::read_to_string(node.log_path()));
    Ok(logs
        .collect::<Result<Vec<_>, _>>()?
        .iter()
        .map(|log| log.matches("disconnected").count())
        .sum())
}

fn managers_ready(lab: &Lab) -> Result<bool> {
    lab_ready(lab, 4)
}

/// Returns true if node 2 sees exactly `count` ready nodes.
fn lab_ready(lab: &Lab, count: usize) -> Result<bool> {
    let rows = lab.node(2).shoal().json(&["node", "ls"])?;
    Ok(rows
        .iter()
        .filter(|row| text(row, "Status") == "Ready")
        .count()
        == count)
}

/// Waits until `count` nodes are ready and have a certificate of the current root.
fn tls_ready(manager: Node<'_>, count: usize) -> Result<()> {
    wait_until(
        &format!("{count} nodes have a certificate of the current root"),
        WAIT,
        || {
            let rows = manager.shoal().json(&["node", "ls"])?;
            let is_ready = |row: &&serde_json::Value| {
                text(row, "Status") == "Ready" && text(row, "TLSStatus") == "Ready"
            };
            Ok(rows.iter().filter(is_ready).count() == count)
        },
    )
    .map(|_| ())
}

/// Waits until the cluster has another root than `root`, and returns it.
fn wait_for_another_root(lab: &Lab, root: &str) -> Result<String> {
    let shoal = lab.node(2).shoal();
    wait_until("there is another root", WAIT, || {
        Ok(shoal.ok(&["ca"])? != root)
    })?;
    shoal.ok(&["ca"])
}
