//! Three Nomad agents, each a server and a client, on the network that is otherwise Swarm's.
//!
//! Their tasks are plain processes (`raw_exec`), which start faster than containers. Source: Nomad's HTTP API, version 1.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use serde_json::{Value, json};
use shoal_tests::http;
use shoal_tests::lab::network::SWARM;
use shoal_tests::lab::{hosts, process};
use shoal_tests::shoal::text;
use shoal_tests::wait::wait_until;

use super::failover::REPLICAS;
use super::orchestrators::{Heartbeat, NODES, Orchestrator};

const API_PORT: u16 = 4646;
const REQUEST_WAIT: Duration = Duration::from_secs(1);
const START_WAIT: Duration = Duration::from_secs(90);

/// Timeout of a failover. By default, a new leader gives each client five minutes.
const ROUND_WAIT: Duration = Duration::from_secs(700);

/// The agents. They are removed with all their files on drop.
pub(crate) struct Nomad {
    dir: PathBuf,
    /// For each agent, the process that holds its namespaces.
    machines: Vec<Child>,
}

impl Nomad {
    /// Starts the agents, and a job of ten replicas.
    pub(crate) fn create(dir: &Path, heartbeat: Heartbeat) -> Result<Self> {
        let nomad = Self::empty(dir, heartbeat)?;
        Self::register(1, &nomad.job("http", REPLICAS))?;
        wait_until("all replicas respond", START_WAIT, || is_complete(1, None))?;
        Ok(nomad)
    }

    /// Like [`Nomad::create`], without a job.
    pub(crate) fn empty(dir: &Path, heartbeat: Heartbeat) -> Result<Self> {
        hosts::remove(dir)?;
        fs::create_dir_all(dir)?;
        fs::write(dir.join("index.html"), "ok")?;
        let mut nomad = Self {
            dir: fs::canonicalize(dir)?,
            machines: Vec::new(),
        };
        SWARM.up(NODES)?;
        for node in 1..=NODES {
            nomad.boot(node, heartbeat)?;
        }

        wait_until("all agents are ready", START_WAIT, || {
            let nodes: Vec<Value> = serde_json::from_value(get(1, "/v1/nodes")?)?;
            Ok(nodes
                .iter()
                .filter(|node| node["Status"] == "ready")
                .count()
                == NODES)
        })?;
        Ok(nomad)
    }

    /// Starts an agent as the first process of a namespace. It gets no control groups, which would outlive it.
    fn boot(&mut self, node: usize, heartbeat: Heartbeat) -> Result<()> {
        let data = self.dir.join(format!("n{node}"));
        let file = data.with_extension("json");
        fs::write(&file, settings(node, &data, heartbeat).to_string())?;

        let machine = on(node)
            .args([
                "setpriv",
                "--pdeathsig=KILL",
                "unshare",
                "--pid",
                "--kill-child",
                "--mount-proc",
            ])
            .args(["nomad", "agent", "-config"])
            .arg(file)
            .stdout(File::create(data.with_extension("log"))?)
            .stderr(File::create(data.with_extension("errors"))?)
            .spawn()?;
        self.machines.push(machine);
        Ok(())
    }

    /// Returns a job whose tasks serve HTTP on a port that Nomad chooses.
    pub(crate) fn job(&self, name: &str, replicas: usize) -> Value {
        let task = json!({
            "Name": "http",
            "Driver": "raw_exec",
            "Config": {"command": "busybox", "args": ["httpd", "-f", "-p", "${NOMAD_PORT_http}", "-h", self.dir]},
            "Resources": {"CPU": 20, "MemoryMB": 32},
        });
        let group = json!({
            "Name": "http",
            "Count": replicas,
            "Spreads": [{"Attribute": "${node.unique.id}", "Weight": 100}],
            "Networks": [{"DynamicPorts": [{"Label": "http"}]}],
            "Tasks": [task],
        });
        json!({"ID": name, "Name": name, "TaskGroups": [group]})
    }

    /// Creates or replaces a job through a node.
    pub(crate) fn register(node: usize, job: &Value) -> Result<()> {
        let address = SocketAddr::from((SWARM.address(node), API_PORT));
        let body = json!({"Job": job}).to_string();
        let response = http::in_namespace(SWARM.path(node).as_deref(), || {
            http::request(address, "POST", "/v1/jobs", &body, START_WAIT)
        })?;

        let text = String::from_utf8_lossy(&response.body);
        ensure!(response.status == 200, "Nomad refused a job: {text}");
        Ok(())
    }
}

impl Orchestrator for Nomad {
    fn leader(&self) -> Result<usize> {
        let leader: SocketAddr = serde_json::from_value(get(1, "/v1/status/leader")?)?;
        (1..=NODES)
            .find(|node| leader.ip() == SWARM.address(*node))
            .context("an unknown leader")
    }

    fn daemons(&self, node: usize) -> Vec<i32> {
        process::children(self.machines[node - 1].id().cast_signed())
    }

    fn power_off(&self, node: usize) -> Result<f64> {
        let survivor = node % NODES + 1;
        ensure!(
            !is_complete(survivor, Some(node))?,
            "the victim runs nothing"
        );

        let start = Instant::now();
        SWARM.unplug(node)?;
        process::signal(&process::open_pidfds(self.daemons(node)), Signal::KILL);
        wait_until("all replicas respond again", ROUND_WAIT, || {
            is_complete(survivor, Some(node))
        })?;
        Ok(start.elapsed().as_secs_f64())
    }
}

impl Drop for Nomad {
    fn drop(&mut self) {
        for node in 1..=self.machines.len() {
            process::signal(&process::open_pidfds(self.daemons(node)), Signal::KILL);
        }
        for machine in &mut self.machines {
            let _ = machine.kill();
            let _ = machine.wait();
        }
        if let Err(error) = hosts::remove(&self.dir) {
            eprintln!("failed to remove Nomad's agents: {error:#}");
        }
    }
}

/// Returns the start of a command in the network of a node, with a `/sys` of its own.
fn on(node: usize) -> Command {
    let mut command = Command::new("ip");
    command
        .args(["netns", "exec", &SWARM.namespace(node)])
        .env("no_proxy", "*");
    command
}

fn get(node: usize, path: &str) -> Result<Value> {
    let body = fetch(
        node,
        SocketAddr::from((SWARM.address(node), API_PORT)),
        path,
    )?;
    Ok(serde_json::from_slice(&body)?)
}

fn fetch(from: usize, address: SocketAddr, path: &str) -> Result<Vec<u8>> {
    let answer = http::in_namespace(SWARM.path(from).as_deref(), || {
        http::get(address, path, REQUEST_WAIT)
    })?;
    ensure!(answer.status == 200, "{path}: status {}", answer.status);
    Ok(answer.body)
}

/// Returns true if all replicas respond, and none of them is on the `lost` node.
fn is_complete(through: usize, lost: Option<usize>) -> Result<bool> {
    let mut tasks: Vec<Value> = serde_json::from_value(get(
        through,
        "/v1/allocations?resources=true&task_states=false",
    )?)?;
    tasks.retain(|task| {
        task["DesiredStatus"] == "run"
            && lost.is_none_or(|lost| task["NodeName"] != format!("n{lost}"))
    });
    if tasks.len() < REPLICAS {
        return Ok(false);
    }

    for task in tasks {
        let port = &task["AllocatedResources"]["Shared"]["Ports"][0];
        fetch(
            through,
            format!("{}:{}", text(port, "HostIP"), port["Value"]).parse()?,
            "/",
        )?;
    }
    Ok(true)
}

/// Returns the configuration of an agent that contacts nothing but the other two.
fn settings(node: usize, data: &Path, heartbeat: Heartbeat) -> Value {
    let seeds = Vec::from_iter((1..=NODES).map(|node| SWARM.address(node)));
    let mut server = json!({
        "enabled": true,
        "bootstrap_expect": NODES,
        "server_join": {"retry_join": seeds, "retry_interval": "1s"},
    });
    if heartbeat == Heartbeat::Short {
        server["min_heartbeat_ttl"] = json!("1s");
        server["heartbeat_grace"] = json!("1s");
        server["failover_heartbeat_ttl"] = json!("3s");
    }

    json!({
        "name": format!("n{node}"),
        "data_dir": data,
        "bind_addr": SWARM.address(node),
        "disable_update_check": true,
        "consul": {"auto_advertise": false, "server_auto_join": false, "client_auto_join": false},
        "server": server,
        "client": {
            "enabled": true,
            "network_interface": "eth0",
            "preferred_address_family": "ipv4",
            "cpu_total_compute": 4000,
            "options": {
                "fingerprint.denylist": "env_aws,env_gce,env_azure,env_digitalocean,consul,vault",
                "driver.allowlist": "raw_exec",
            },
        },
        "plugin": [{"raw_exec": [{"config": [{"enabled": true}]}]}],
    })
}
