//! The DNS server for containers (RFC 1035).
//!
//! With the embedded driver, a container queries 127.0.0.11, as with Docker. The socket is in the container's own
//! network namespace, which identifies the task. Docker Engine listens at that address itself and forwards unknown
//! names to the network's gateway, where the source address identifies the task. Queries for names outside the
//! container's networks are forwarded to the host's DNS servers or to those of the service.
//!
//! Containers outside the cluster's networks also get a server if the host's DNS servers are reachable only from the
//! host.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::{Edns, Message, MessageType, Query, ResponseCode};
use hickory_proto::rr::rdata::{A, AAAA, PTR};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use rand::seq::SliceRandom;
use shoal_control::network::overlay::{Lookup, Plan};
use shoal_protocol::TaskId;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

mod sockets;
mod upstream;

use sockets::Sockets;

use super::namespace;
use crate::port_socket::{PortSocket, Received};
use crate::resolv_conf::NameServer;
use crate::systemd::Kept;

/// Address of the DNS server in containers. Source: Docker.
pub const RESOLVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);

/// Port of the DNS server.
const PORT: u16 = 53;

/// TTL of records in seconds. It is short because the tasks behind a name change.
const TTL: u32 = 1;

/// Maximum number of a container's queries that are forwarded concurrently. Further ones get SERVFAIL.
const FORWARDS_MAX: usize = 128;

/// Maximum number of concurrent TCP connections of a container. Further ones wait.
const CONNECTIONS_MAX: usize = 16;

/// Timeout for a whole TCP connection.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// Delay after a failed receive or accept.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// All DNS servers of this node. They stop when this is dropped.
pub(super) struct DnsServers {
    plans: watch::Receiver<Arc<Plan>>,
    /// Runtime whose threads are in the host's network namespace.
    host: Handle,
    /// The servers in containers' network namespaces.
    containers: BTreeMap<TaskId, DnsServerHandle>,
    /// The servers at the gateway addresses of networks.
    gateways: BTreeMap<Ipv4Addr, DnsServerHandle>,
}

/// The DNS server at one address. Each has its own limits, so that one container does not affect the others.
struct Server {
    plans: watch::Receiver<Arc<Plan>>,
    host: Handle,
    address: Ipv4Addr,
    client: Client,
    forwards: Semaphore,
    connections: Arc<Semaphore>,
}

/// How a server identifies its client.
#[derive(Debug, Clone, Copy)]
enum Client {
    /// One task of this node.
    Task(TaskId),
    /// The task that has the source address.
    BySource,
    /// A container that is in none of the cluster's networks.
    Unattached,
}

/// A DNS server, which stops when this is dropped.
#[derive(Debug)]
pub struct DnsServerHandle {
    tasks: [JoinHandle<()>; 2],
    _kept: [Kept; 2],
}

impl Drop for DnsServerHandle {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
    }
}

/// Starts a DNS forwarder in the network namespace of a process, for a container outside the cluster's networks. It
/// sends all queries to the host's servers, from the calling runtime.
pub async fn start_dns_forwarder(pid: u32) -> io::Result<DnsServerHandle> {
    let sockets = Sockets::open_in_container(&namespace::of_process(pid)?).await?;
    let (_, no_plan) = watch::channel(Arc::default());
    DnsServers::new(no_plan, Handle::current()).serve(sockets, RESOLVER, Client::Unattached)
}

impl DnsServers {
    pub(super) fn new(plans: watch::Receiver<Arc<Plan>>, host: Handle) -> Self {
        Self {
            plans,
            host,
            containers: BTreeMap::new(),
            gateways: BTreeMap::new(),
        }
    }

    /// Stops the servers of containers and networks that are gone. A namespace is destroyed only when its last socket
    /// is closed.
    pub(super) fn apply(&mut self, plan: &Plan) {
        self.containers.retain(|task, _| {
            plan.networks
                .values()
                .any(|network| network.local_containers.values().any(|here| here == task))
        });

        self.gateways.retain(|gateway, _| {
            plan.networks
                .values()
                .any(|network| network.gateway == *gateway)
        });
    }

    /// Returns true if a container has a server in its namespace.
    pub(super) fn has_server(&self, task: TaskId) -> bool {
        self.containers.contains_key(&task)
    }

    /// Stops the server in the namespace of a container.
    pub(super) fn stop(&mut self, task: TaskId) {
        self.containers.remove(&task);
    }

    /// Starts servers at the gateway addresses of networks.
    pub(super) fn start_on_gateways(&mut self, plan: &Plan) -> io::Result<()> {
        for gateway in plan.networks.values().map(|network| network.gateway) {
            if !self.gateways.contains_key(&gateway) {
                let sockets = Sockets::open(gateway, PORT)?;
                let server = self.serve(sockets, gateway, Client::BySource)?;
                self.gateways.insert(gateway, server);
            }
        }
        Ok(())
    }

    /// Starts a server whose sockets are in a container's network namespace.
    pub(super) async fn start_in_container(
        &mut self,
        task: TaskId,
        namespace: &File,
    ) -> io::Result<()> {
        let sockets = Sockets::open_in_container(namespace).await?;

        let server = self.serve(sockets, RESOLVER, Client::Task(task))?;
        self.containers.insert(task, server);
        Ok(())
    }

    fn serve(
        &self,
        sockets: Sockets,
        address: Ipv4Addr,
        client: Client,
    ) -> io::Result<DnsServerHandle> {
        let server = Arc::new(Server {
            plans: self.plans.clone(),
            host: self.host.clone(),
            address,
            client,
            forwards: Semaphore::new(FORWARDS_MAX),
            connections: Arc::new(Semaphore::new(CONNECTIONS_MAX)),
        });

        let udp = PortSocket::from_bound(sockets.udp)?;
        let tcp = TcpListener::from_std(sockets.tcp)?;
        Ok(DnsServerHandle {
            tasks: [
                tokio::spawn(server.clone().serve_udp(udp)),
                tokio::spawn(server.serve_tcp(tcp)),
            ],
            _kept: sockets.kept,
        })
    }
}

impl Server {
    async fn serve_udp(self: Arc<Self>, socket: PortSocket) {
        let socket = Arc::new(socket);
        let mut buffer = vec![0; usize::from(u16::MAX)];

        loop {
            let Ok(Received { bytes, client, .. }) = socket.receive(&mut buffer).await else {
                sleep(RETRY_DELAY).await;
                continue;
            };

            let server = self.clone();
            let socket = socket.clone();
            let request = buffer[..bytes].to_vec();
            tokio::spawn(async move {
                if let Some(response) = server.respond(request, client.ip(), false).await {
                    // The source is given explicitly: while the loopback interface is down, the kernel may not accept
                    // the socket's own address.
                    let _ = socket.send(&response, client, Some(server.address.into()));
                }
            });
        }
    }

    async fn serve_tcp(self: Arc<Self>, listener: TcpListener) {
        while let Ok(permit) = self.connections.clone().acquire_owned().await {
            let Ok((stream, from)) = listener.accept().await else {
                sleep(RETRY_DELAY).await;
                continue;
            };

            let server = self.clone();
            tokio::spawn(async move {
                let connection = server.serve_connection(stream, from.ip());
                let _ = timeout(CONNECTION_TIMEOUT, connection).await;
                drop(permit);
            });
        }
    }

    async fn serve_connection(&self, mut stream: TcpStream, from: IpAddr) -> io::Result<()> {
        loop {
            let mut request = vec![0; usize::from(stream.read_u16().await?)];
            stream.read_exact(&mut request).await?;
            let Some(response) = self.respond(request, from, true).await else {
                return Ok(());
            };

            let length = u16::try_from(response.len()).map_err(io::Error::other)?;
            stream.write_u16(length).await?;
            stream.write_all(&response).await?;
        }
    }

    /// Returns the response to a query. Returns `None` if the message is not a query, or if the client's task is not
    /// known yet, in which case the client will retry.
    async fn respond(&self, request: Vec<u8>, from: IpAddr, is_tcp: bool) -> Option<Vec<u8>> {
        let plan = self.plans.borrow().clone();
        let task = match (self.client, from) {
            (Client::Unattached, _) => None,
            (Client::Task(task), _) => Some(task),
            (Client::BySource, IpAddr::V4(from)) => Some(plan.container(from)?),
            (Client::BySource, IpAddr::V6(_)) => return None,
        };
        if task.is_some_and(|task| !plan.is_attached(task)) {
            return None;
        }

        let message = Message::from_vec(&request).ok()?;
        if message.metadata.message_type != MessageType::Query {
            return None;
        }

        if let Some(response) = task.and_then(|task| resolve_locally(&message, &plan, task)) {
            let bytes_max = if is_tcp {
                u16::MAX
            } else {
                message.max_payload()
            };
            return encode(response, bytes_max);
        }

        let servers = upstream_servers(&plan, task);
        let forwarded = self.forward(request, servers, is_tcp).await;
        forwarded.or_else(|| servfail(&message).to_vec().ok())
    }

    /// Forwards a query from the host's network namespace. Returns `None` if there are no servers, too many queries are
    /// in flight, or no server responds.
    async fn forward(
        &self,
        request: Vec<u8>,
        servers: Vec<NameServer>,
        is_tcp: bool,
    ) -> Option<Vec<u8>> {
        let _permit = self.forwards.try_acquire().ok()?;
        if servers.is_empty() {
            return None;
        }

        let forwarding = self.host.spawn(upstream::forward(request, servers, is_tcp));
        forwarding.await.ok().flatten()
    }
}

/// Returns the DNS servers that are configured for a task, or else the host's.
fn upstream_servers(plan: &Plan, task: Option<TaskId>) -> Vec<NameServer> {
    let Some(configured) = task.and_then(|task| plan.servers.get(&task)) else {
        return upstream::host_servers();
    };
    configured
        .iter()
        .filter_map(|server| server.parse().ok())
        .collect()
}

/// Resolves a query in a container's networks; `None` if they do not know the name.
fn resolve_locally(request: &Message, plan: &Plan, client: TaskId) -> Option<Message> {
    let query = request.queries.first()?;
    if query.query_class != DNSClass::IN {
        return None;
    }

    let records = lookup(query, plan, client)?
        .into_iter()
        .map(|data| Record::from_rdata(query.name.clone(), TTL, data));

    let mut response = empty_response(request, ResponseCode::NoError);
    response.add_answers(records);
    Some(response)
}

/// Returns the data of the records that match a query; `None` if the client's networks do not know the name.
fn lookup(query: &Query, plan: &Plan, client: TaskId) -> Option<Vec<RData>> {
    if query.query_type == RecordType::PTR {
        let address = query.name.parse_arpa_name().ok()?.addr();
        let name = plan.reverse_lookup(client, address)??;
        let name = Name::from_ascii(format!("{name}.")).ok()?;
        return Some(vec![RData::PTR(PTR(name))]);
    }

    let Lookup::Addresses(mut addresses) = plan.resolve(client, &query.name.to_ascii()) else {
        return None;
    };
    addresses.shuffle(&mut rand::rng());

    let records = match query.query_type {
        RecordType::A => addresses
            .into_iter()
            .map(|address| RData::A(A(address)))
            .collect(),
        RecordType::AAAA => plan
            .to_ipv6(&addresses)
            .into_iter()
            .map(|address| RData::AAAA(AAAA(address)))
            .collect(),
        _ => Vec::new(), // the name exists, but has no records of this type
    };
    Some(records)
}

/// Encodes a response. Records that do not fit are dropped and the truncation flag is set, so that the client can retry
/// over TCP.
fn encode(mut response: Message, bytes_max: u16) -> Option<Vec<u8>> {
    loop {
        let bytes = response.to_vec().ok()?;
        if bytes.len() <= usize::from(bytes_max) || response.answers.is_empty() {
            return Some(bytes);
        }

        let fitting = response.answers.len() * usize::from(bytes_max) / bytes.len();
        response.answers.truncate(fitting);
        response.metadata.truncation = true;
    }
}

/// Returns a response to `request` that has no answer records yet.
fn empty_response(request: &Message, code: ResponseCode) -> Message {
    let mut response = Message::response(request.metadata.id, request.metadata.op_code);
    response.metadata.recursion_desired = request.metadata.recursion_desired;
    response.metadata.recursion_available = true;
    response.metadata.response_code = code;
    response.add_queries(request.queries.iter().cloned());

    // A query with an OPT record gets one in return. Source: RFC 6891, 6.1.1.
    response.edns = request
        .edns
        .as_ref()
        .map(|edns| Edns::new().set_max_payload(edns.max_payload()).clone());
    response
}

fn servfail(request: &Message) -> Message {
    empty_response(request, ResponseCode::ServFail)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use hickory_proto::op::{OpCode, Query};
    use shoal_control::network::overlay::PlannedNetwork;
    use shoal_protocol::ObjectId;

    use super::*;

    const CLIENT: TaskId = TaskId(7);

    fn question(name: &str, kind: RecordType) -> Message {
        let mut question = Message::new(1, MessageType::Query, OpCode::Query);
        question.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
        question
    }

    /// Asks for a name in a network with the service `web`, which may have IPv6. Returns `None` if the query would be
    /// forwarded.
    fn query(name: &str, kind: RecordType, ipv6: Option<&str>) -> Option<Vec<String>> {
        let address = Ipv4Addr::new(10, 0, 1, 2);
        let gateway = Ipv4Addr::new(10, 0, 1, 1);
        let network = PlannedNetwork {
            ipv6: ipv6.map(|subnet| subnet.parse().unwrap()),
            local_containers: BTreeMap::from([(address, CLIENT)]),
            names: BTreeMap::from([("web".to_owned(), BTreeSet::from([address]))]),
            tasks: BTreeMap::from([(address, "web.1".to_owned())]),
            ..PlannedNetwork::new("skynet".to_owned(), "10.0.1.0/24".parse().unwrap(), gateway)
        };
        let plan = Plan {
            networks: BTreeMap::from([(ObjectId(1), network)]),
            ..Plan::default()
        };
        let answer = resolve_locally(&question(name, kind), &plan, CLIENT)?;
        assert_eq!(answer.metadata.response_code, ResponseCode::NoError);
        Some(
            answer
                .answers
                .iter()
                .map(|record| record.data.to_string())
                .collect(),
        )
    }

    #[test]
    fn responses_are_truncated_to_the_clients_payload_size() {
        let mut asked = question("tasks.web.", RecordType::A);
        let mut all = empty_response(&asked, ResponseCode::NoError);
        assert!(all.edns.is_none());
        let address = |last| RData::A(A(Ipv4Addr::new(10, 0, 1, last)));
        all.add_answers(
            (0..=99)
                .map(|last| Record::from_rdata(asked.queries[0].name.clone(), TTL, address(last))),
        );
        for (bytes_max, want) in [(512, 20..40), (1232, 60..80), (u16::MAX, 100..101)] {
            let bytes = encode(all.clone(), bytes_max).unwrap();
            let got = Message::from_vec(&bytes).unwrap();
            assert!(
                bytes.len() <= usize::from(bytes_max) && want.contains(&got.answers.len()),
                "{}",
                got.answers.len()
            );
            assert_eq!(got.metadata.truncation, got.answers.len() < 100);
        }
        asked.set_edns(Edns::new().set_max_payload(1232).clone());
        let edns = empty_response(&asked, ResponseCode::ServFail)
            .edns
            .map(|edns| edns.max_payload());
        assert_eq!(
            edns,
            Some(1232),
            "a query with an OPT record gets one in return"
        );
    }

    #[test]
    fn names_have_aaaa_records_in_networks_with_ipv6() {
        let ipv6 = Some("fd00:1::/64");
        let reverse = "2.0.1.0.0.0.a.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.1.0.0.0.0.0.d.f.ip6.arpa.";
        for (name, kind, ipv6, want) in [
            (
                "web.",
                RecordType::AAAA,
                ipv6,
                Some(vec!["fd00:1::a00:102"]),
            ),
            ("web.", RecordType::AAAA, None, Some(vec![])),
            ("web.", RecordType::A, ipv6, Some(vec!["10.0.1.2"])),
            ("web.", RecordType::MX, ipv6, Some(vec![])),
            ("example.org.", RecordType::AAAA, ipv6, None),
            (reverse, RecordType::PTR, ipv6, Some(vec!["web.1.skynet."])),
            (reverse, RecordType::PTR, None, None),
        ] {
            let want = want.map(|want| want.into_iter().map(str::to_owned).collect());
            assert_eq!(query(name, kind, ipv6), want, "{name} {kind} {ipv6:?}");
        }
    }
}
