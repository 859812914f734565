//! A published port: its route and the state of its backends, shared by its listener and its connections.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use rand::SeedableRng;
use rand::rngs::StdRng;
use shoal_control::network::flows;
use shoal_control::network::load_balancer::Balancer;
use shoal_control::network::routes::{Backend, Route};
use shoal_network::port_socket::Families;
use shoal_protocol::spec::{ProxyVersion, PublishedPort};
use shoal_protocol::{NodeId, TaskId, Time};
use tokio::sync::Notify;
use tokio::sync::futures::Notified;

use super::metrics::{BackendCounts, OpenConnection, PortMetrics};
use super::{HOST_TASK, IngressConfig};

pub(super) struct Port {
    pub(super) published: PublishedPort,
    /// Listen address that the service requests; `None` if the node decides.
    pub(super) address: Option<IpAddr>,
    pub(super) families: Families,
    pub(super) metrics: PortMetrics,
    here: NodeId,
    state: Mutex<State>,
    /// Wakes the listener when the limit may allow another connection.
    capacity_freed: Notify,
    /// Wakes the connections that wait for a backend.
    route_changed: Notify,
}

struct State {
    route: Route,
    balancer: Balancer,
    rng: StdRng,
    /// The counters of each backend of the route.
    counts: BTreeMap<TaskId, Arc<BackendCounts>>,
    /// Number of client connections that count towards the port's limit.
    admitted: u32,
}

/// A client's connection, which counts towards the limit of its port until this is dropped.
pub(super) struct PortPermit(Arc<Port>);

/// A connection to a backend, which the balancer counts until this is dropped.
pub(super) struct SelectedBackend {
    pub(super) port: Arc<Port>,
    pub(super) task: TaskId,
    pub(super) backend: Backend,
    pub(super) counts: Arc<BackendCounts>,
}

/// A connection's wait for the first byte from its backend, which the balancer counts until this is dropped.
pub(super) struct FirstByteWait {
    port: Arc<Port>,
    task: TaskId,
    since: Time,
}

impl Port {
    pub(super) fn new(
        published: PublishedPort,
        route: Route,
        families: Families,
        config: &IngressConfig,
    ) -> Self {
        let rng = StdRng::seed_from_u64(config.seed ^ u64::from(published.number));
        let metrics = config.metrics.port(published);
        let counts = metrics.backends(&route.backends);
        Self {
            published,
            address: route.settings.address,
            families,
            metrics,
            here: config.node,
            state: Mutex::new(State {
                route,
                balancer: Balancer::default(),
                rng,
                counts,
                admitted: 0,
            }),
            capacity_freed: Notify::new(),
            route_changed: Notify::new(),
        }
    }

    /// Replaces the port's route. Returns true if a port in host mode now belongs to another task.
    pub(super) fn set_route(&self, route: Route) -> bool {
        let counts = self.metrics.backends(&route.backends);

        let mut state = self.state();
        let has_moved = host_task_address(&state.route) != host_task_address(&route);
        (state.route, state.counts) = (route, counts);
        let State {
            route, balancer, ..
        } = &mut *state;
        balancer.retain(route);
        drop(state);

        // The new route may have a higher connection limit, or none.
        self.capacity_freed.notify_one();
        self.route_changed.notify_waiters();
        has_moved
    }

    /// Completes once the route is replaced after this call.
    pub(super) fn route_changed(&self) -> Notified<'_> {
        self.route_changed.notified()
    }

    /// Waits until the port's limit allows another connection.
    pub(super) async fn admit(self: &Arc<Self>) -> PortPermit {
        let mut is_paused = false;
        loop {
            if let Some(permit) = self.try_admit() {
                return permit;
            }

            if !is_paused {
                self.metrics.add(|port| &port.paused, 1);
            }
            is_paused = true;
            self.capacity_freed.notified().await;
        }
    }

    fn try_admit(self: &Arc<Self>) -> Option<PortPermit> {
        let mut state = self.state();
        if let Some(limit) = state.route.settings.connections
            && state.admitted >= limit.get()
        {
            return None;
        }

        state.admitted += 1;
        Some(PortPermit(self.clone()))
    }

    /// Chooses a backend that is not in `tried` and counts a connection to it; `None` if there is none.
    pub(super) fn choose(
        self: &Arc<Self>,
        tried: &BTreeSet<TaskId>,
        distances: &BTreeMap<NodeId, Duration>,
        now: Time,
    ) -> Option<SelectedBackend> {
        let mut state = self.state();
        let State {
            route,
            balancer,
            rng,
            counts,
            ..
        } = &mut *state;

        let task = balancer.choose(route, self.here, distances, tried, rng, now)?;
        let backend = route.backends.get(&task)?.clone();
        let counts = counts.get(&task)?.clone();
        balancer.opening(task);
        Some(SelectedBackend {
            port: self.clone(),
            task,
            backend,
            counts,
        })
    }

    /// Returns true if there is a task behind the port, or one is expected soon.
    pub(super) fn is_served(&self) -> bool {
        let state = self.state();
        state.route.expects_backends || !state.route.backends.is_empty()
    }

    /// Returns the version of the PROXY protocol header that tasks get; `None` for no header.
    pub(super) fn proxy(&self) -> Option<ProxyVersion> {
        self.state().route.settings.proxy
    }

    /// Returns true if an existing flow should stay with `task`.
    pub(super) fn keeps_flow(&self, task: TaskId, now: Time) -> bool {
        let state = self.state();
        flows::keeps_backend(task, &state.route, &state.balancer, now)
    }

    pub(super) fn record_success(&self, task: TaskId) {
        self.state().balancer.connected(task);
    }

    /// Records an attempt at `task` that failed or was too slow, and ejects the task unless it is already ejected.
    pub(super) fn record_failure(&self, task: TaskId, counts: &BackendCounts, now: Time) {
        self.metrics.add(|port| &port.attempts_failed, 1);
        counts.attempts_failed.add(1);
        if self.state().balancer.failed(task, now) {
            self.metrics.add(|port| &port.ejections, 1);
            counts.ejections.add(1);
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

/// Returns the address of the task behind a port in host mode; `None` for other ports.
fn host_task_address(route: &Route) -> Option<IpAddr> {
    Some(route.backends.get(&HOST_TASK)?.address)
}

impl SelectedBackend {
    /// Counts a connection that reached the backend. It counts as open until the returned value is dropped.
    pub(super) fn count_open(&self) -> OpenConnection {
        OpenConnection::new(self.counts.clone())
    }

    pub(super) fn start_waiting(&self, now: Time) -> FirstByteWait {
        self.port.state().balancer.start_waiting(self.task, now);
        FirstByteWait {
            port: self.port.clone(),
            task: self.task,
            since: now,
        }
    }
}

impl Drop for FirstByteWait {
    fn drop(&mut self) {
        self.port
            .state()
            .balancer
            .stop_waiting(self.task, self.since);
    }
}

impl Drop for PortPermit {
    fn drop(&mut self) {
        self.0.state().admitted -= 1;
        self.0.capacity_freed.notify_one();
    }
}

impl Drop for SelectedBackend {
    fn drop(&mut self) {
        let mut state = self.port.state();
        state.balancer.closed(self.task);
        let State {
            route, balancer, ..
        } = &mut *state;
        // The balancer remembers a backend that has left the route only until its last connection ends.
        if !route.backends.contains_key(&self.task) {
            balancer.retain(route);
        }
    }
}
