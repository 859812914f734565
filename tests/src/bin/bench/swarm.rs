//! A real Docker Swarm on this machine for comparison with shoal: three managers and optional workers.
//!
//! Swarm's published ports need the kernel module ip_vs, which may be missing. So requests go directly to the address
//! of each task, from the network namespace of its host.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use serde_json::{Value, json};
use shoal_tests::http;
use shoal_tests::lab::hosts::Hosts;
use shoal_tests::lab::network::{SWARM, Side};
use shoal_tests::lab::{IMAGE, engine, process};
use shoal_tests::shoal::text;
use shoal_tests::wait::{wait_for, wait_until};

use super::failover::{Cluster, Loss, REPLICAS};
use super::orchestrators::{Heartbeat, Orchestrator};
use api::{API_WAIT, call};

pub(crate) mod api;

const MANAGERS: usize = 3;
/// Name of the service with ten replicas.
pub(crate) const SERVICE: &str = "http";

/// Timeout of a failover. Swarm takes about 50 s to replace the tasks of a lost leader.
const ROUND_WAIT: Duration = Duration::from_secs(300);

/// Timeout for the swarm to recover. After a disconnection, its managers hold elections for up to two minutes.
const RECOVER_WAIT: Duration = Duration::from_secs(300);

/// Timeout for a host to join.
const JOIN_WAIT: Duration = Duration::from_secs(60);

/// Interval in which the tasks are listed.
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// The hosts of a swarm. They are removed with all their files on drop.
pub(crate) struct Swarm {
    hosts: Hosts,
    count: usize,
    /// Node identifier of each host, in order.
    ids: Vec<String>,
}

/// A task as a manager reports it.
struct Task {
    id: String,
    slot: u64,
    node: String,
    container: String,
}

impl Swarm {
    /// Starts the hosts, joins them into a swarm and starts the service. Removes hosts that an earlier run left in
    /// `dir`.
    pub(crate) fn create(dir: &Path, count: usize, heartbeat: Heartbeat) -> Result<Self> {
        let swarm = Self::empty(dir, count, heartbeat)?;
        swarm.serve()?;
        Ok(swarm)
    }

    /// Like [`Swarm::create`], without a service.
    pub(crate) fn empty(dir: &Path, count: usize, heartbeat: Heartbeat) -> Result<Self> {
        let mut swarm = Self {
            hosts: Hosts::create(dir, count)?,
            count,
            ids: Vec::new(),
        };
        swarm.form(heartbeat)?;
        Ok(swarm)
    }

    fn form(&mut self, heartbeat: Heartbeat) -> Result<()> {
        let own = |index: usize| json!({"ListenAddr": "0.0.0.0:2377", "AdvertiseAddr": SWARM.address(index).to_string()});
        let mut init = own(1);
        if heartbeat == Heartbeat::Short {
            init["Spec"] =
                json!({"Dispatcher": {"HeartbeatPeriod": Duration::from_secs(1).as_nanos()}});
        }
        call(&self.socket(1), "POST", "/swarm/init", &init, JOIN_WAIT)?;

        let tokens = call(&self.socket(1), "GET", "/swarm", &Value::Null, API_WAIT)?;
        for index in 2..=self.count {
            let role = if index <= MANAGERS {
                "Manager"
            } else {
                "Worker"
            };
            let mut join = own(index);
            join["RemoteAddrs"] = json!([format!("{}:2377", SWARM.address(1))]);
            join["JoinToken"] = tokens["JoinTokens"][role].clone();
            call(&self.socket(index), "POST", "/swarm/join", &join, JOIN_WAIT)?;
        }
        for index in 1..=self.count {
            let info = call(&self.socket(index), "GET", "/info", &Value::Null, API_WAIT)?;
            self.ids.push(text(&info["Swarm"], "NodeID").to_owned());
        }
        self.settle()
    }

    /// Starts the service and waits until all its tasks run.
    fn serve(&self) -> Result<()> {
        let spec = json!({
            "Name": SERVICE,
            "TaskTemplate": {"ContainerSpec": {"Image": IMAGE}},
            "Mode": {"Replicated": {"Replicas": REPLICAS}},
        });
        self.request(0, "POST", "/services/create", &spec)?;
        wait_until("ten replicas run", RECOVER_WAIT, || {
            Ok(self.running_tasks(0)?.len() == REPLICAS)
        })
        .map(|_| ())
    }

    /// Waits until every host is ready and every manager reachable.
    fn settle(&self) -> Result<()> {
        let is_well = |node: &Value| {
            let reachability = node["ManagerStatus"]["Reachability"]
                .as_str()
                .unwrap_or("reachable");
            text(&node["Status"], "State") == "ready" && reachability == "reachable"
        };
        wait_until("all hosts are ready", RECOVER_WAIT, || {
            let nodes = self.request(0, "GET", "/nodes", &Value::Null)?;
            Ok(nodes
                .as_array()
                .is_some_and(|nodes| nodes.len() == self.count && nodes.iter().all(is_well)))
        })
        .map(|_| ())
    }

    /// Sends a request to the managers except `lost`, one after another, until one accepts it. With `lost` 0, all
    /// managers are tried.
    fn request(&self, lost: usize, method: &str, path: &str, body: &Value) -> Result<Value> {
        let managers = (1..=MANAGERS).filter(|index| *index != lost);
        let mut error = None;
        for index in managers {
            match call(&self.socket(index), method, path, body, API_WAIT) {
                Ok(answer) => return Ok(answer),
                Err(reason) => error = Some(reason.context(format!("manager {index}"))),
            }
        }
        Err(error.context("there are no other managers")?)
    }

    /// Returns the running tasks that are meant to run, as a manager other than `lost` reports them.
    fn running_tasks(&self, lost: usize) -> Result<Vec<Task>> {
        let filters =
            http::encoded(&json!({"service": [SERVICE], "desired-state": ["running"]}).to_string());
        let tasks = self.request(
            lost,
            "GET",
            &format!("/tasks?filters={filters}"),
            &Value::Null,
        )?;
        let task = |task: &Value| Task {
            id: text(task, "ID").to_owned(),
            slot: task["Slot"].as_u64().unwrap_or_default(),
            node: text(task, "NodeID").to_owned(),
            container: text(&task["Status"]["ContainerStatus"], "ContainerID").to_owned(),
        };
        let runs = |task: &&Value| text(&task["Status"], "State") == "running";
        Ok(tasks
            .as_array()
            .context("tasks are not a list")?
            .iter()
            .filter(runs)
            .map(task)
            .collect())
    }

    /// Returns whether a task's container answers HTTP at its own address.
    fn answers(&self, task: &Task) -> Result<bool> {
        let index = 1 + self
            .ids
            .iter()
            .position(|id| *id == task.node)
            .context("a task of an unknown host")?;
        let path = format!("/containers/{}/json", task.container);
        let container = call(&self.socket(index), "GET", &path, &Value::Null, API_WAIT)?;
        let networks = container["NetworkSettings"]["Networks"]
            .as_object()
            .context("a container without networks")?;
        let address: IpAddr = networks
            .values()
            .find_map(|network| text(network, "IPAddress").parse().ok())
            .context("a container without an address")?;
        let answer = http::in_namespace(SWARM.path(index).as_deref(), || {
            http::get(SocketAddr::new(address, 80), "/", Duration::from_secs(3))
        })?;
        Ok(answer.status == 200)
    }

    fn inflict(&self, loss: Loss, victim: usize) -> Result<Instant> {
        let processes = process::open_pidfds(self.processes(victim));
        ensure!(!processes.is_empty(), "host {victim} does not run");
        let start = Instant::now();
        if loss != Loss::Crash {
            SWARM.unplug(victim)?;
        }
        if loss != Loss::Cut {
            process::signal(&processes, Signal::KILL);
        }
        Ok(start)
    }

    /// Removes the service and waits until its containers are gone. The next service is then spread evenly again.
    fn clear(&self) -> Result<()> {
        wait_until("the service is removed", RECOVER_WAIT, || {
            // During an election the request can fail and still take effect, so only the list counts.
            let _ = self.request(0, "DELETE", &format!("/services/{SERVICE}"), &Value::Null);
            Ok(self.request(0, "GET", "/services", &Value::Null)? == json!([]))
        })?;

        wait_until("its containers are gone", RECOVER_WAIT, || {
            for index in 1..=self.count {
                let all = call(
                    &self.socket(index),
                    "GET",
                    "/containers/json?all=1",
                    &Value::Null,
                    API_WAIT,
                )?;
                if all
                    .as_array()
                    .is_none_or(|containers| !containers.is_empty())
                {
                    return Ok(false);
                }
            }
            Ok(true)
        })
        .map(|_| ())
    }

    /// Returns the processes of which all others of a host are descendants.
    pub(crate) fn processes(&self, index: usize) -> BTreeSet<i32> {
        engine::processes_of(&self.hosts.directory(index))
    }

    /// Returns the API socket of a host's engine.
    pub(crate) fn socket(&self, index: usize) -> PathBuf {
        self.hosts.socket(index)
    }
}

impl Cluster for Swarm {
    fn workers(&self) -> Vec<usize> {
        (MANAGERS + 1..=self.count).collect()
    }

    fn holder(&self) -> Result<usize> {
        let (leader, _) = wait_for("there is a leader", RECOVER_WAIT, || {
            let nodes = self.request(0, "GET", "/nodes", &Value::Null)?;
            let leads = |node: &&Value| node["ManagerStatus"]["Leader"].as_bool() == Some(true);
            let leader = nodes
                .as_array()
                .and_then(|nodes| nodes.iter().find(leads))
                .map(|node| text(node, "ID"));
            Ok(leader.and_then(|leader| self.ids.iter().position(|id| id == leader)))
        })?;
        Ok(leader + 1)
    }

    fn has_task(&self, node: usize) -> Result<bool> {
        Ok(self
            .running_tasks(0)?
            .iter()
            .any(|task| task.node == self.ids[node - 1]))
    }

    fn lose(&self, loss: Loss, victim: usize) -> Result<f64> {
        let lost: BTreeMap<String, u64> = self
            .running_tasks(0)?
            .into_iter()
            .filter(|task| task.node == self.ids[victim - 1])
            .map(|task| (task.id, task.slot))
            .collect();
        ensure!(!lost.is_empty(), "the victim runs nothing");
        let mut missing: BTreeSet<u64> = lost.values().copied().collect();
        let start = self.inflict(loss, victim)?;
        while !missing.is_empty() {
            ensure!(
                start.elapsed() < ROUND_WAIT,
                "slots {missing:?} were not replaced within {ROUND_WAIT:?}"
            );
            // Managers do not answer while they elect a leader, so errors are ignored.
            for task in self.running_tasks(victim).unwrap_or_default() {
                let is_new = task.node != self.ids[victim - 1] && !lost.contains_key(&task.id);
                if is_new && missing.contains(&task.slot) && self.answers(&task).unwrap_or(false) {
                    missing.remove(&task.slot);
                }
            }
            if !missing.is_empty() {
                std::thread::sleep(LOOK_EVERY);
            }
        }
        Ok(start.elapsed().as_secs_f64())
    }

    fn recover(&self, loss: Loss, victim: usize) -> Result<()> {
        match loss {
            Loss::Cut => SWARM.plug(victim, Side::First)?,
            Loss::Crash | Loss::CutThenKill => {
                engine::remove(&self.hosts.directory(victim), true)?;
                SWARM.renew(victim)?;
                self.hosts.power_on(victim)?;
            }
        }
        self.settle()?;
        self.clear()?;
        self.serve()
    }
}

impl Orchestrator for Swarm {
    fn leader(&self) -> Result<usize> {
        self.holder()
    }

    fn daemons(&self, node: usize) -> Vec<i32> {
        let mut daemons = BTreeSet::new();
        let mut pending = self.processes(node);
        while let Some(pid) = pending.pop_first() {
            pending.extend(process::children(pid));
            let program = PathBuf::from_iter(process::arguments(pid).first());
            if program.ends_with("dockerd") || program.ends_with("containerd") {
                daemons.insert(pid);
            }
        }
        Vec::from_iter(daemons)
    }

    fn power_off(&self, node: usize) -> Result<f64> {
        self.lose(Loss::CutThenKill, node)
    }
}
