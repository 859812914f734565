//! Measures what one large network costs a node: 1,000 services of ten tasks on 100 nodes, of which one runs here.
//!
//! Run as root with `cargo run --profile dist -p shoal-network --example networks`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::{Ipv4Addr, UdpSocket};
use std::process::{Child, Command};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use hickory_proto::op::{Message, MessageType, OpCode, Query};
use hickory_proto::rr::{Name, RecordType};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use shoal_control::membership::view::Health;
use shoal_control::network::overlay::addresses::AssignedAddresses;
use shoal_control::network::overlay::plan::plan;
use shoal_control::network::overlay::standalone::Standalones;
use shoal_control::network::overlay::{Attachment, MTU_DEFAULT, Plan};
use shoal_control::state::store::Store;
use shoal_network::overlay::{Overlay, OverlayMetrics, RESOLVER};
use shoal_protocol::codec;
use shoal_protocol::network::address::{Share, Shares};
use shoal_protocol::network::subnet::Subnet;
use shoal_protocol::object::network::{Block, NetworkState};
use shoal_protocol::object::{Object, ObjectHead};
use shoal_protocol::record::SlotName;
use shoal_protocol::value::{NodeObject, ServiceObject, Slot, SlotTask, TaskReport, Value};
use shoal_protocol::{Key, Kind, NodeId, ObjectId, ServiceId, Stamp, TaskId, TaskState, WallTime};
use tokio::runtime::Handle;

const NODES: u32 = 100;
const SERVICES: u32 = 1_000;
const TASKS_EACH: u32 = 10;
const ITERATIONS: usize = 20;
const QUERIES: u32 = 1_000;

const NETWORK: ObjectId = ObjectId(1);
/// This node and the task that runs on it.
const ME: NodeId = NodeId(0);
const MINE: TaskId = TaskId(0);

/// Number of the first address that a container may have.
const FIRST: u32 = 2;

/// Prefix length of the block of addresses that each node has.
const SHARE_PREFIX: u8 = 25;

fn main() -> Result<()> {
    tokio::runtime::Runtime::new()?.block_on(measure())
}

async fn measure() -> Result<()> {
    let before = memory_mb()?;
    let mut store = Store::new();
    fill(&mut store)?;
    println!("state: {:.1} MB", memory_mb()? - before);

    let mut assigned = AssignedAddresses::default();
    assigned.adopt(MINE, &BTreeMap::from([(NETWORK, address(FIRST))]));
    let durations: Vec<Duration> = (0..ITERATIONS)
        .map(|_| timed(|| derive_plan(&store, &assigned)).1)
        .collect();
    report("derive", &durations);

    let overlay = Overlay::start(ME, Handle::current(), OverlayMetrics::default())?;
    let (mut container, took) = connect(&overlay, derive_plan(&store, &assigned)).await?;
    report("connect-from-nothing", &[took]);

    let mut changes = Vec::new();
    for service in 0..ITERATIONS as u32 {
        // The second task of a service fails.
        put_task(&mut store, service, 1, TaskState::Failed)?;
        let took;
        (container, took) = connect(&overlay, derive_plan(&store, &assigned)).await?;
        changes.push(took);
    }
    report("connect-after-a-change", &changes);

    report("answer", &time_lookups(container.0.id())?);
    println!("with the router: {:.1} MB", memory_mb()? - before);

    overlay.close().await?;
    Ok(())
}

fn derive_plan(store: &Store, assigned: &AssignedAddresses) -> Plan {
    let templates = BTreeMap::new();
    let standalones = Standalones::default();
    plan(store, ME, assigned, &templates, &standalones, |_| {
        Health::Alive
    })
}

/// Starts a container, and measures how long it takes to apply `plan` and connect the container.
async fn connect(overlay: &Overlay, plan: Plan) -> Result<(Container, Duration)> {
    let container = Container::start()?;

    let began = Instant::now();
    overlay.apply(plan);
    let attachments = vec![("eth1".to_owned(), attachment()?)];
    overlay.connect(MINE, container.0.id(), attachments).await?;
    Ok((container, began.elapsed()))
}

fn fill(store: &mut Store) -> Result<()> {
    put_network(store)?;

    let mut shares = Shares::default();
    for node in 0..NODES {
        put_node(store, node)?;
        let share = Share {
            first: address(node << (32 - SHARE_PREFIX)),
            prefix: SHARE_PREFIX,
        };
        shares.nodes.insert(node_id(node), vec![share]);
    }

    for service in 0..SERVICES {
        let id = ServiceId(service.into());
        let virtual_address = address(u32::from(u16::MAX) - 1 - service);
        shares.services.insert(id, virtual_address);
        put_service(store, service)?;
        for task in 0..TASKS_EACH {
            put_task(store, service, task, TaskState::Running)?;
        }
    }

    put(store, Key::Shares(NETWORK), &Value::Shares(shares))
}

fn put_network(store: &mut Store) -> Result<()> {
    let subnet = Subnet::new(address(0), 16);
    let state = NetworkState {
        blocks: vec![Block::new(subnet)],
    };
    let head = ObjectHead {
        index: 1,
        created: WallTime(1),
        updated: WallTime(1),
        key_generation: 0,
        name: "large".to_owned(),
        spec: r#"{"Name":"large","Driver":"overlay"}"#.to_owned(),
    };

    let data = codec::encode(&state)?;
    let value = Value::Object(Object { head, data });
    put(store, Key::Object(Kind::Network, NETWORK), &value)
}

fn put_node(store: &mut Store, node: u32) -> Result<()> {
    let object = NodeObject {
        index: 1,
        created: WallTime(1),
        updated: WallTime(1),
        spec: r#"{"Role":"worker","Availability":"active"}"#.to_owned(),
    };
    put(store, Key::Node(node_id(node)), &Value::Node(object))
}

fn put_service(store: &mut Store, service: u32) -> Result<()> {
    let template = r#"{"ContainerSpec":{"Image":"a"}}"#;
    let spec = format!(
        r#"{{"Name":"service-{service}","TaskTemplate":{template},"Networks":[{{"Target":"{NETWORK}"}}]}}"#
    );
    let object = ServiceObject {
        index: 1,
        created: WallTime(1),
        updated: WallTime(1),
        spec,
        previous_spec: None,
        rolled_back: false,
        credentials: None,
        previous_credentials: None,
        update: None,
        runs: None,
        rebalance: None,
        ingress_nodes: Vec::new(),
        dns_challenge: None,
        skips_checks: false,
        hold: None,
        ports: Vec::new(),
    };

    let id = ServiceId(service.into());
    put(store, Key::Service(id), &Value::Service(object))
}

/// Writes a task and its status. Tasks are assigned to the nodes round-robin.
fn put_task(store: &mut Store, service: u32, task: u32, state: TaskState) -> Result<()> {
    let number = service * TASKS_EACH + task;
    let id = TaskId(number.into());
    let node = number % NODES;
    let service = ServiceId(service.into());
    let slot = SlotName::Replica(task + 1);

    let planned = SlotTask {
        id,
        node: Some(node_id(node)),
        desired: TaskState::Running,
        created: WallTime(1),
        index: 1,
        template: r#"{"ContainerSpec":{"Image":"a"}}"#.to_owned().into(),
        ports: Vec::new(),
        note: String::new(),
        last_seen: None,
        generic: Default::default(),
    };
    put(
        store,
        Key::Slot(service, slot),
        &Value::Slot(Slot::new(vec![planned])),
    )?;

    let own = address((node << (32 - SHARE_PREFIX)) + FIRST + number / NODES);
    let report = TaskReport {
        service,
        slot,
        state,
        since: WallTime(1),
        message: String::new(),
        error: String::new(),
        container_id: "c".repeat(64),
        pid: 7,
        exit_code: None,
        address: Some(own.into()),
        networks: BTreeMap::from([(NETWORK, own)]),
        keeps_data: false,
        unnamed_volumes: None,
        startup: None,
        is_interrupted: false,
    };
    put(
        store,
        Key::TaskStatus(node_id(node), id),
        &Value::TaskReport(report),
    )
}

fn put(store: &mut Store, key: Key, value: &Value) -> Result<()> {
    let stamp = Stamp {
        lineage: 0,
        epoch: 1,
        seq: store.stamp(&key).map_or(1, |stamp| stamp.seq + 1),
    };
    store
        .put(key, stamp, key.status_of().unwrap_or(ME), Some(value))
        .map(drop)
        .context("put a record")
}

fn node_id(number: u32) -> NodeId {
    NodeId(number.into())
}

/// Returns an address of the network by its number.
fn address(number: u32) -> Ipv4Addr {
    Ipv4Addr::from_bits(Ipv4Addr::new(10, 7, 0, 0).to_bits() + number)
}

fn attachment() -> Result<Attachment> {
    Ok(Attachment {
        network: NETWORK,
        name: "large".to_owned(),
        address: address(FIRST),
        subnet: "10.7.0.0/16".parse()?,
        gateway: Ipv4Addr::new(10, 7, 0, 1),
        ipv6: None,
        mtu: MTU_DEFAULT,
        is_internal: false,
    })
}

/// Looks up the tasks of one service after another, from inside the container. Returns the latency of each query.
fn time_lookups(pid: u32) -> Result<Vec<Duration>> {
    let namespace = File::open(format!("/proc/{pid}/ns/net"))?;
    thread::spawn(move || time_lookups_in(&namespace))
        .join()
        .map_err(|_| anyhow::anyhow!("the asking thread panicked"))?
}

/// Moves the calling thread into `namespace`, and sends the queries from there.
fn time_lookups_in(namespace: &File) -> Result<Vec<Duration>> {
    move_into_link_name_space(
        std::os::fd::AsFd::as_fd(namespace),
        Some(LinkNameSpaceType::Network),
    )?;
    let status = Command::new("ip")
        .args(["link", "set", "lo", "up"])
        .status()?;
    ensure!(status.success(), "lo stays down");

    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.set_read_timeout(Some(Duration::from_secs(5)))?;
    socket.connect((RESOLVER, 53))?;

    let mut took = Vec::new();
    for number in 0..QUERIES {
        let mut query = Message::new(7, MessageType::Query, OpCode::Query);
        let name = Name::from_ascii(format!("tasks.service-{}", number % SERVICES))?;
        query.add_query(Query::query(name, RecordType::A));
        let bytes = query.to_vec()?;

        let mut response = [0; 4096];
        let (length, time) = timed(|| socket.send(&bytes).and_then(|_| socket.recv(&mut response)));

        let answers = Message::from_vec(&response[..length?])?.answers.len();
        ensure!(answers >= TASKS_EACH as usize - 1, "{answers} answers");
        took.push(time);
    }
    Ok(took)
}

fn timed<T>(work: impl FnOnce() -> T) -> (T, Duration) {
    let began = Instant::now();
    (work(), began.elapsed())
}

/// Prints the median and the maximum.
fn report(what: &str, took: &[Duration]) {
    let mut sorted = took.to_vec();
    sorted.sort_unstable();

    println!(
        "{what}: {:.3} ms, at most {:.3} ms, n={}",
        milliseconds(sorted.get(sorted.len() / 2)),
        milliseconds(sorted.last()),
        sorted.len()
    );
}

fn milliseconds(time: Option<&Duration>) -> f64 {
    time.map_or(0.0, |time| time.as_secs_f64() * 1e3)
}

fn memory_mb() -> Result<f64> {
    let status = fs::read_to_string("/proc/self/status")?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))
        .context("no VmRSS")?;
    Ok(line.trim().trim_end_matches("kB").trim().parse::<f64>()? * 1024.0 / 1e6)
}

/// A process in its own network namespace.
struct Container(Child);

impl Container {
    fn start() -> Result<Self> {
        let child = Self(
            Command::new("unshare")
                .args(["--net", "sleep", "1000"])
                .spawn()?,
        );

        while fs::read_link("/proc/self/ns/net")?
            == fs::read_link(format!("/proc/{}/ns/net", child.0.id()))?
        {
            thread::sleep(Duration::from_millis(1));
        }
        Ok(child)
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
