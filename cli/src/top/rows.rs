//! The rows of each pane, built from a snapshot of the cluster.

use std::collections::{BTreeMap, VecDeque};

use shoal_protocol::TaskState;
use shoal_protocol::docker_api::{Node, Service, Task};
use shoal_protocol::http::RouteStatus;
use shoal_protocol::json::variant_name;
use shoal_protocol::spec::{Availability, LABEL_STACK, PublishMode};
use shoal_protocol::status::LeaseReport;
use shoal_protocol::text::units::{bytes_size, cpus, human_size};
use shoal_protocol::value::UpdateState;

use super::snapshot::{ClusterEvent, Snapshot};
use crate::commands::tasks::{image_name, slot_name};
use crate::flags::ports;
use crate::output::{capital, short_id};
use crate::time;
use crate::top::pane::{Pane, Scope};
use crate::top::traffic::{Counters, Port, Rate};
use crate::usage::{Usages, percent};

/// Upper bound on the length of a cell's text; longer texts never fit on a screen.
const CELL_CHARS_MAX: usize = 200;
/// Minimum width to which a column may shrink.
const SHRUNK_WIDTH_MIN: usize = 12;

/// The meaning of a text, which decides its style.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tone {
    /// No special meaning.
    Plain,
    /// Less important text.
    Quiet,
    /// Something that is healthy or has succeeded.
    Healthy,
    /// Something in progress.
    Busy,
    /// Something that is wrong.
    Bad,
}

impl Tone {
    pub(crate) fn healthy_or_bad(is_healthy: bool) -> Self {
        if is_healthy { Self::Healthy } else { Self::Bad }
    }

    pub(crate) fn healthy_or_busy(is_healthy: bool) -> Self {
        if is_healthy {
            Self::Healthy
        } else {
            Self::Busy
        }
    }
}

/// A cell of a row. Its text has no control characters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Cell {
    pub(crate) text: String,
    pub(crate) tone: Tone,
}

/// A row of a pane.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Row {
    /// Identifies the row across snapshots.
    pub(crate) id: String,
    /// Cells, one for each column.
    pub(crate) cells: Vec<Cell>,
}

/// A column of a pane.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Column {
    pub(crate) heading: &'static str,
    /// Upper bound on the width in characters.
    pub(crate) width_max: usize,
    /// Priority for hiding the column on narrow screens: the highest number goes first, 0 always stays.
    pub(crate) hide_priority: u8,
    /// True for numbers, which are aligned to the right.
    pub(crate) is_number: bool,
}

const fn column(heading: &'static str, width_max: usize, hide_priority: u8) -> Column {
    Column {
        heading,
        width_max,
        hide_priority,
        is_number: false,
    }
}

const fn number(heading: &'static str, width_max: usize, hide_priority: u8) -> Column {
    Column {
        heading,
        width_max,
        hide_priority,
        is_number: true,
    }
}

/// Returns the columns of a pane.
pub(crate) fn columns(pane: Pane) -> &'static [Column] {
    match pane {
        Pane::Nodes => &NODES,
        Pane::Services => &SERVICES,
        Pane::Tasks => &TASKS,
        Pane::Leases => &LEASES,
        Pane::Ports => &PORTS,
        Pane::Events => &EVENTS,
        Pane::Routes => &ROUTES,
    }
}

const NODES: [Column; 10] = [
    column("HOSTNAME", 24, 0),
    column("STATUS", 8, 0),
    column("AVAILABILITY", 12, 4),
    column("MANAGER STATUS", 14, 3),
    number("TASKS", 6, 1),
    column("LEASES", 20, 2),
    number("CPUS", 5, 6),
    number("MEMORY", 9, 6),
    column("ENGINE VERSION", 18, 5),
    column("ADDRESS", 40, 7),
];

const SERVICES: [Column; 9] = [
    column("NAME", 30, 0),
    column("REPLICAS", 9, 0),
    column("STACK", 20, 5),
    column("MODE", 14, 6),
    number("CPU %", 8, 4),
    number("MEMORY", 9, 4),
    column("UPDATE", 18, 2),
    column("IMAGE", 40, 3),
    column("PORTS", 60, 1),
];

const TASKS: [Column; 9] = [
    column("NAME", 34, 0),
    column("NODE", 20, 1),
    column("STATE", 10, 0),
    number("CPU %", 8, 4),
    number("MEMORY", 9, 4),
    column("SINCE", 22, 3),
    column("ERROR", 120, 2),
    column("IMAGE", 40, 5),
    column("ID", 12, 6),
];

const LEASES: [Column; 4] = [
    column("LEASE", 10, 0),
    column("HOLDER", 24, 0),
    number("EPOCH", 8, 1),
    column("RENEWAL DUE", 12, 2),
];

const PORTS: [Column; 9] = [
    column("PORT", 10, 0),
    column("SERVICE", 30, 1),
    number("OPEN", 6, 2),
    number("CONN/S", 8, 0),
    number("IN/S", 9, 3),
    number("OUT/S", 9, 3),
    number("CONNECTIONS", 12, 4),
    number("FAILED TRIES", 12, 6),
    number("GIVEN UP", 8, 5),
];

const ROUTES: [Column; 6] = [
    column("NAME", 40, 0),
    column("SERVICE", 30, 3),
    number("BACKENDS", 8, 0),
    column("ISSUER", 20, 4),
    number("DAYS LEFT", 9, 2),
    column("PROBLEM", 160, 1),
];

const EVENTS: [Column; 5] = [
    column("WHEN", 22, 2),
    column("TYPE", 9, 0),
    column("ACTION", 16, 0),
    column("NAME", 40, 1),
    column("CHANGE", 120, 3),
];

/// The data from which rows are built.
pub(crate) struct Source<'a> {
    /// The latest snapshot of the cluster.
    pub(crate) snapshot: &'a Snapshot,
    /// Traffic of each published port.
    pub(crate) rates: &'a BTreeMap<Port, Rate>,
    /// Resource usage of the tasks.
    pub(crate) usages: &'a Usages,
    /// Events, the newest first.
    pub(crate) events: &'a VecDeque<ClusterEvent>,
    /// The service or node whose tasks are shown; `None` shows all tasks.
    pub(crate) scope: Option<&'a Scope>,
    /// True to include past tasks.
    pub(crate) shows_past_tasks: bool,
    /// The current time in nanoseconds since 1970.
    pub(crate) now: i128,
}

impl Source<'_> {
    /// Returns the rows of a pane in their order on the screen.
    pub(crate) fn rows(&self, pane: Pane) -> Vec<Row> {
        match pane {
            Pane::Nodes => self.nodes(),
            Pane::Services => self.services(),
            Pane::Tasks => self.tasks(),
            Pane::Leases => self.leases(),
            Pane::Ports => self.ports(),
            Pane::Routes => self.routes(),
            Pane::Events => self.events.iter().map(|event| self.event(event)).collect(),
        }
    }

    fn nodes(&self) -> Vec<Row> {
        let mut running: BTreeMap<&str, usize> = BTreeMap::new();
        for task in &self.snapshot.tasks {
            if task.status.state == TaskState::Running {
                *running.entry(&task.node_id).or_default() += 1;
            }
        }

        self.snapshot
            .nodes
            .iter()
            .map(|node| self.node(node, running.get(node.id.as_str()).copied().unwrap_or(0)))
            .collect()
    }

    fn node(&self, node: &Node, running: usize) -> Row {
        let status = &self.snapshot.status;
        let state = match status.nodes.iter().find(|report| report.id == node.id) {
            Some(report) => report.state.clone(),
            None => variant_name(&node.status.state),
        };
        let manager = match &node.manager_status {
            Some(manager) if manager.leader => "Leader".to_owned(),
            Some(manager) => capital(&variant_name(&manager.reachability)),
            None => String::new(),
        };
        let availability = node.spec.availability;
        let availability_tone = if availability == Availability::Active {
            Tone::Plain
        } else {
            Tone::Busy
        };
        let own = if node.id == status.node { " *" } else { "" };
        let resources = &node.description.resources;

        row(
            &node.id,
            [
                plain(format!("{}{own}", self.snapshot.hostname(&node.id))),
                toned(capital(&state), node_tone(&state)),
                toned(capital(&variant_name(&availability)), availability_tone),
                plain(manager),
                plain(running),
                plain(status.held_by(&node.id)),
                plain(cpus(resources.nano_cpus)),
                plain(bytes_size(resources.memory_bytes)),
                quiet(&node.description.engine.engine_version),
                quiet(&node.status.addr),
            ],
        )
    }

    fn services(&self) -> Vec<Row> {
        let used = self.usages.of_services();
        self.snapshot
            .services
            .iter()
            .map(|service| self.service(service, used.get(&*service.spec.name).copied()))
            .collect()
    }

    fn service(&self, service: &Service, used: Option<(Option<f64>, u64)>) -> Row {
        let (running, desired) = service.counts();
        let is_done = (running, desired) == (0, 0) && service.completed_replicas().is_some();
        let replicas = if is_done {
            "done".to_owned()
        } else {
            format!("{running}/{desired}")
        };

        let update = service.update_status.as_ref().map(|update| update.state);
        let update_tone = match update {
            Some(UpdateState::Completed | UpdateState::RollbackCompleted) | None => Tone::Quiet,
            Some(UpdateState::Paused | UpdateState::RollbackPaused) => Tone::Bad,
            Some(UpdateState::Updating | UpdateState::RollbackStarted) => Tone::Busy,
        };

        let spec = &service.spec;
        let cpu = used.and_then(|(load, _)| load).map(percent);
        let memory = used.map(|(_, memory)| bytes_size(memory));
        let ports = ports::show(&service.endpoint.ports, PublishMode::Ingress, &spec.labels);

        row(
            &service.id,
            [
                plain(&spec.name),
                toned(replicas, Tone::healthy_or_busy(running >= desired)),
                quiet(spec.labels.get(LABEL_STACK).map_or("", String::as_str)),
                quiet(spec.mode.kind().name()),
                plain(cpu.unwrap_or_default()),
                plain(memory.unwrap_or_default()),
                toned(update.map_or("", UpdateState::name), update_tone),
                plain(image_name(&spec.task_template.container_spec.image, false)),
                plain(ports),
            ],
        )
    }

    fn tasks(&self) -> Vec<Row> {
        let names: BTreeMap<&str, &str> = self
            .snapshot
            .services
            .iter()
            .map(|service| (service.id.as_str(), service.spec.name.as_str()))
            .collect();
        let memory: BTreeMap<&str, u64> = self
            .usages
            .tasks()
            .filter_map(|(_, task)| Some((task.id.as_str(), task.memory_bytes?)))
            .collect();

        let mut rows = Vec::new();
        for task in self.snapshot.tasks.iter().filter(|task| self.shows(task)) {
            let service = names
                .get(task.service_id.as_str())
                .copied()
                .unwrap_or(&task.service_id);
            rows.push(self.task(task, service, memory.get(task.id.as_str()).copied()));
        }
        rows
    }

    fn shows(&self, task: &Task) -> bool {
        (self.shows_past_tasks || !has_ended(task))
            && self.scope.is_none_or(|scope| scope.contains(task))
    }

    fn task(&self, task: &Task, service: &str, memory: Option<u64>) -> Row {
        let state = task.status.state;
        // The time at which a task was lost is not known.
        let since = if state == TaskState::Orphaned {
            String::new()
        } else {
            time::ago(&task.status.timestamp, self.now)
        };

        row(
            &task.id,
            [
                plain(format!("{service}.{}", slot_name(task))),
                plain(task.node_name()),
                toned(capital(state.name()), task_tone(state)),
                plain(self.usages.processor_text(&task.id).unwrap_or_default()),
                plain(memory.map(bytes_size).unwrap_or_default()),
                quiet(since),
                toned(&task.status.err, Tone::Bad),
                quiet(image_name(&task.spec.container_spec.image, false)),
                quiet(short_id(&task.id)),
            ],
        )
    }

    fn leases(&self) -> Vec<Row> {
        // Version 0.7 lists the catalog lease by its former name as well.
        self.snapshot
            .status
            .leases
            .iter()
            .filter(|lease| lease.lease != "registry")
            .map(|lease| self.lease(lease))
            .collect()
    }

    fn lease(&self, lease: &LeaseReport) -> Row {
        let holder = match lease.holder.as_str() {
            "" => toned("no holder", Tone::Bad),
            holder => plain(self.snapshot.hostname(holder)),
        };
        let due = if lease.expires_in_ms > 0 {
            format!("{} ms", lease.expires_in_ms)
        } else {
            String::new()
        };

        row(
            &lease.lease,
            [plain(&lease.lease), holder, plain(lease.epoch), quiet(due)],
        )
    }

    fn ports(&self) -> Vec<Row> {
        let mut ports: Vec<_> = self.snapshot.traffic.0.iter().collect();
        ports.sort_by_key(|((number, protocol), _)| {
            (number.parse::<u32>().unwrap_or(u32::MAX), protocol.clone())
        });
        ports
            .into_iter()
            .map(|(port, counters)| self.port(port, counters))
            .collect()
    }

    fn port(&self, port: &Port, counters: &Counters) -> Row {
        let name = format!("{}/{}", port.0, port.1);
        let service =
            publisher(self.snapshot, port).map_or("", |service| service.spec.name.as_str());
        let [accepted, received, sent] = match self.rates.get(port) {
            Some(rate) => [
                format!("{:.1}", rate.accepted),
                human_size(rate.received as u64),
                human_size(rate.sent as u64),
            ],
            None => Default::default(),
        };
        let given_up_tone = if counters.given_up > 0.0 {
            Tone::Bad
        } else {
            Tone::Quiet
        };

        row(
            &name,
            [
                plain(&name),
                plain(service),
                plain(counters.open),
                plain(accepted),
                plain(received),
                plain(sent),
                plain(counters.accepted),
                quiet(counters.failed),
                toned(counters.given_up, given_up_tone),
            ],
        )
    }

    fn routes(&self) -> Vec<Row> {
        self.snapshot.status.routes.iter().map(route_row).collect()
    }

    fn event(&self, event: &ClusterEvent) -> Row {
        let ago = time::human_duration(self.now.saturating_sub(i128::from(event.nanos)))
            .to_lowercase()
            + " ago";
        row(
            &event.number.to_string(),
            [
                quiet(ago),
                plain(&event.kind),
                plain(&event.action),
                plain(event.name()),
                quiet(event.change()),
            ],
        )
    }
}

fn route_row(route: &RouteStatus) -> Row {
    let [name, service, backends, issuer, days, problem] = route.cells();
    row(
        &name,
        [
            plain(&name),
            plain(service),
            toned(backends, Tone::healthy_or_bad(route.backends > 0)),
            plain(issuer),
            plain(days),
            toned(problem, Tone::Bad),
        ],
    )
}

/// Returns the service that publishes a port, in either publish mode.
pub(crate) fn publisher<'a>(
    snapshot: &'a Snapshot,
    (number, protocol): &Port,
) -> Option<&'a Service> {
    snapshot.services.iter().find(|service| {
        service.endpoint.ports.iter().any(|port| {
            port.published_port.to_string() == *number && port.protocol.name() == protocol
        })
    })
}

/// Returns true for a past task: both its actual and its desired state are terminal.
fn has_ended(task: &Task) -> bool {
    task.desired_state.is_terminal() && task.status.state.is_terminal()
}

fn node_tone(state: &str) -> Tone {
    match state {
        "ready" => Tone::Healthy,
        "down" => Tone::Bad,
        _ => Tone::Busy,
    }
}

fn task_tone(state: TaskState) -> Tone {
    match state {
        TaskState::Running => Tone::Healthy,
        TaskState::Complete | TaskState::Shutdown | TaskState::Remove => Tone::Quiet,
        TaskState::Failed | TaskState::Rejected | TaskState::Orphaned => Tone::Bad,
        _ => Tone::Busy,
    }
}

fn row<const N: usize>(id: &str, cells: [Cell; N]) -> Row {
    Row {
        id: id.to_owned(),
        cells: cells.into(),
    }
}

fn plain(text: impl ToString) -> Cell {
    toned(text, Tone::Plain)
}

fn quiet(text: impl ToString) -> Cell {
    toned(text, Tone::Quiet)
}

fn toned(text: impl ToString, tone: Tone) -> Cell {
    Cell {
        text: clean(&text.to_string()),
        tone,
    }
}

/// Replaces control characters, so that a string cannot move the cursor, and limits its length.
pub(crate) fn clean(text: &str) -> String {
    text.chars()
        .take(CELL_CHARS_MAX)
        .map(|char| if char.is_control() { ' ' } else { char })
        .collect()
}

/// Returns the indexes and widths of the columns that fit. If there is too little space, the widest column shrinks; if
/// that is not enough, columns are hidden by their priority.
pub(crate) fn layout(columns: &[Column], rows: &[Row], width: usize) -> Vec<(usize, usize)> {
    let mut shown: Vec<(usize, usize)> = (0..columns.len())
        .map(|index| (index, preferred_width(columns, rows, index)))
        .collect();

    while total_width(&shown) > width {
        // The widest column may shrink as long as a useful part of its text stays visible.
        let excess = total_width(&shown) - width;
        let widest = shown.iter_mut().max_by_key(|(_, width)| *width);
        if let Some((index, column_width)) = widest
            && *column_width > excess
            && *column_width - excess >= columns[*index].heading.len().max(SHRUNK_WIDTH_MIN)
        {
            *column_width -= excess;
            break;
        }

        let least_important = shown
            .iter()
            .map(|(index, _)| columns[*index].hide_priority)
            .enumerate()
            .max_by_key(|(_, priority)| *priority);
        match least_important {
            Some((position, priority)) if priority > 0 => shown.remove(position),
            Some(_) | None => break,
        };
    }
    shown
}

/// Returns the width of a column's longest cell, limited to its maximum but no less than its heading.
fn preferred_width(columns: &[Column], rows: &[Row], index: usize) -> usize {
    let column = &columns[index];
    let longest = rows
        .iter()
        .map(|row| row.cells[index].text.chars().count())
        .max()
        .unwrap_or(0);
    longest.min(column.width_max).max(column.heading.len())
}

/// Returns the width of the columns with two spaces between them.
fn total_width(shown: &[(usize, usize)]) -> usize {
    shown
        .iter()
        .map(|(_, width)| width + 2)
        .sum::<usize>()
        .saturating_sub(2)
}
