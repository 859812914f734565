//! The state of `shoal top` and its reaction to keys. Pure: keys, snapshots and events are the input, the visible rows
//! the output.

use std::collections::{BTreeMap, VecDeque};

use super::snapshot::{ClusterEvent, Snapshot};
use crate::time;
use crate::top::details;
use crate::top::keyboard::Key;
use crate::top::log::Log;
use crate::top::pane::{Pane, Scope};
use crate::top::rows::{Row, Source, clean, columns, layout, publisher};
use crate::top::traffic::{Port, Rate};
use crate::usage::Usages;

/// Upper bound on the events that are kept; the oldest are dropped.
const EVENTS_MAX: usize = 500;
/// Upper bound on the length of a filter.
const FILTER_CHARS_MAX: usize = 60;

/// The next step after a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Next {
    /// Draw the screen again.
    Show,
    /// Quit the program.
    Quit,
}

/// A window on top of the list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Overlay {
    /// The list of keys.
    Help,
    /// All fields of a row, by name and text.
    Details(Vec<(String, String)>),
    /// The output of a task.
    Log(Log),
}

/// The position of the user in a pane.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Cursor {
    /// Identifier of the selected row, and the index at which it was last seen.
    id: String,
    index: usize,
    /// Index of the first row on the screen.
    offset: usize,
    filter: String,
}

/// The state of the whole screen.
#[derive(Debug)]
pub(crate) struct State {
    pane: Pane,
    cursors: [Cursor; Pane::ALL.len()],
    is_typing: bool,
    scope: Option<Scope>,
    /// The pane from which the user opened the tasks.
    back: Option<Pane>,
    shows_past_tasks: bool,
    overlay: Option<Overlay>,
    snapshot: Snapshot,
    rates: BTreeMap<Port, Rate>,
    usages: Usages,
    /// Events, the newest first.
    events: VecDeque<ClusterEvent>,
    /// Number of events received so far.
    event_count: u64,
    /// While the daemon does not respond: the time of its last response, and the latest error.
    outage: Option<(i128, String)>,
    now: i128,
    rows: Vec<Row>,
    /// Number of rows before filtering.
    unfiltered_count: usize,
    /// Number of rows that fit on the screen.
    height: usize,
}

impl State {
    /// Creates the state from the first snapshot. Starts with the list of services.
    pub(crate) fn new(snapshot: Snapshot, now: i128) -> Self {
        let mut state = Self {
            pane: Pane::Services,
            cursors: Default::default(),
            is_typing: false,
            scope: None,
            back: None,
            shows_past_tasks: false,
            overlay: None,
            snapshot,
            rates: BTreeMap::new(),
            usages: Usages::default(),
            events: VecDeque::new(),
            event_count: 0,
            outage: None,
            now,
            rows: Vec::new(),
            unfiltered_count: 0,
            height: 1,
        };
        state.refresh();
        state
    }

    /// Applies a new snapshot. The selected row stays selected as long as it exists.
    pub(crate) fn apply_snapshot(&mut self, snapshot: Snapshot, now: i128) {
        self.rates = snapshot
            .traffic
            .rates(&self.snapshot.traffic, snapshot.at - self.snapshot.at);
        self.snapshot = snapshot;
        self.outage = None;
        self.tick(now);
    }

    /// Applies new resource usage.
    pub(crate) fn apply_usages(&mut self, usages: Usages, now: i128) {
        self.usages = usages;
        self.tick(now);
    }

    /// Records that the daemon did not respond.
    pub(crate) fn apply_failure(&mut self, failure: &str, now: i128) {
        let since = self
            .outage
            .as_ref()
            .map_or(self.snapshot.at, |(since, _)| *since);
        self.outage = Some((since, clean(failure.lines().next().unwrap_or_default())));
        self.tick(now);
    }

    /// Adds an event.
    pub(crate) fn apply_event(&mut self, mut event: ClusterEvent, now: i128) {
        self.event_count += 1;
        event.number = self.event_count;

        // Events arrive in order, except for those from different sources.
        let index = self
            .events
            .iter()
            .position(|other| other.nanos <= event.nanos)
            .unwrap_or(self.events.len());
        self.events.insert(index, event);
        self.events.truncate(EVENTS_MAX);
        self.tick(now);
    }

    /// Sets the current time.
    pub(crate) fn tick(&mut self, now: i128) {
        self.now = now;
        self.refresh();
    }

    /// Sets the number of rows that fit on the screen.
    pub(crate) fn set_height(&mut self, height: usize) {
        self.height = height.max(1);
        self.scroll_to_selection();
    }

    /// Processes a key.
    pub(crate) fn press(&mut self, key: Key) -> Next {
        if key == Key::Interrupt || (key == Key::Char('q') && !self.is_typing) {
            return Next::Quit;
        }

        if self.is_typing {
            self.press_in_filter(key);
        } else if self.overlay.is_some() {
            self.press_in_overlay(key);
        } else {
            self.press_in_list(key);
        }

        self.refresh();
        Next::Show
    }

    fn press_in_filter(&mut self, key: Key) {
        let filter = &mut self.cursors[self.pane.index()].filter;
        match key {
            Key::Char(char) if filter.chars().count() < FILTER_CHARS_MAX && !char.is_control() => {
                filter.push(char)
            }
            Key::Backspace => {
                filter.pop();
            }
            Key::Escape => {
                filter.clear();
                self.is_typing = false;
            }
            Key::Enter => self.is_typing = false,
            _ => self.move_selection(key),
        }
    }

    fn press_in_overlay(&mut self, key: Key) {
        if matches!(
            key,
            Key::Escape | Key::Enter | Key::Backspace | Key::Help | Key::Char('?')
        ) {
            self.overlay = None;
        } else if let Some(Overlay::Log(log)) = &mut self.overlay {
            log.press(key, self.height);
        }
    }

    fn press_in_list(&mut self, key: Key) {
        match key {
            Key::Char('?') | Key::Help => self.overlay = Some(Overlay::Help),
            Key::Char('/') => self.is_typing = true,
            Key::Char('o') => self.open_log(),
            Key::Char('a') => self.shows_past_tasks = !self.shows_past_tasks,
            Key::Char(digit @ '1'..='7') => {
                let index = (digit as usize - '1' as usize) % Pane::ALL.len();
                self.switch_pane(Pane::ALL[index], None);
            }
            Key::Tab | Key::Right | Key::Char('l') => self.switch_pane(self.pane.step(1), None),
            Key::BackTab | Key::Left | Key::Char('h') => {
                self.switch_pane(self.pane.step(Pane::ALL.len() - 1), None)
            }
            Key::Enter => self.enter(),
            Key::Escape | Key::Backspace => self.leave(),
            _ => self.move_selection(key),
        }
    }

    fn move_selection(&mut self, key: Key) {
        let last = self.rows.len().saturating_sub(1);
        let current = self.cursor().index;
        let target = match key {
            Key::Up | Key::Char('k') => current.saturating_sub(1),
            Key::Down | Key::Char('j') => current + 1,
            Key::PageUp => current.saturating_sub(self.height),
            Key::PageDown => current + self.height,
            Key::Home | Key::Char('g') => 0,
            Key::End | Key::Char('G') => last,
            _ => return,
        };
        self.select(target.min(last));
    }

    fn select(&mut self, index: usize) {
        let id = self.rows.get(index).map(|row| row.id.clone());
        let cursor = &mut self.cursors[self.pane.index()];
        cursor.id = id.unwrap_or_default();
        cursor.index = index;
    }

    fn switch_pane(&mut self, pane: Pane, scope: Option<Scope>) {
        self.back = scope.is_some().then_some(self.pane);
        if pane == Pane::Tasks && scope != self.scope {
            self.cursors[pane.index()] = Cursor::default();
        }
        self.scope = scope;
        self.pane = pane;
    }

    /// Opens the tasks or the details of the selected row.
    fn enter(&mut self) {
        let Some(id) = self.selected().map(|row| row.id.clone()) else {
            return;
        };

        if matches!(self.pane, Pane::Tasks | Pane::Events) {
            self.overlay = self.details(&id).map(Overlay::Details);
        } else if let Some(scope) = self.scope_of(id) {
            self.switch_pane(Pane::Tasks, Some(scope));
        }
    }

    /// Returns the node or service that a row of the current pane refers to.
    fn scope_of(&self, id: String) -> Option<Scope> {
        let status = &self.snapshot.status;
        match self.pane {
            Pane::Nodes => Some(Scope::Node(id)),
            Pane::Services => Some(Scope::Service(id)),
            Pane::Leases => {
                let lease = status.leases.iter().find(|lease| lease.lease == id)?;
                if lease.holder.is_empty() {
                    return None;
                }
                Some(Scope::Node(lease.holder.clone()))
            }
            Pane::Ports => {
                let (number, protocol) = id.split_once('/')?;
                let service = publisher(&self.snapshot, &(number.to_owned(), protocol.to_owned()))?;
                Some(Scope::Service(service.id.clone()))
            }
            Pane::Routes => {
                let route = status.routes.iter().find(|route| route.name() == id)?;
                Some(Scope::Service(route.service_id.clone()))
            }
            Pane::Tasks | Pane::Events => None,
        }
    }

    /// Clears the filter; without a filter, returns from the tasks of a service or node to the previous pane.
    fn leave(&mut self) {
        let filter = &mut self.cursors[self.pane.index()].filter;
        if !filter.is_empty() {
            filter.clear();
        } else if let Some(pane) = self.back {
            self.switch_pane(pane, None);
        }
    }

    fn details(&self, id: &str) -> Option<Vec<(String, String)>> {
        if self.pane == Pane::Events {
            let event = self
                .events
                .iter()
                .find(|event| event.number.to_string() == id)?;
            Some(details::event_fields(event))
        } else {
            let task = self.snapshot.tasks.iter().find(|task| task.id == id)?;
            Some(details::task_fields(&self.snapshot, task))
        }
    }

    fn open_log(&mut self) {
        if self.pane == Pane::Tasks
            && let Some(row) = self.selected()
        {
            self.overlay = Some(Overlay::Log(Log::new(&row.id, &row.cells[0].text)));
        }
    }

    /// Returns the task whose log is shown.
    pub(crate) fn logged_task(&self) -> Option<&str> {
        match &self.overlay {
            Some(Overlay::Log(log)) => Some(&log.task),
            Some(Overlay::Help | Overlay::Details(_)) | None => None,
        }
    }

    /// Applies a task's latest output, if its log is still shown.
    pub(crate) fn apply_log(&mut self, task: &str, text: &str) {
        if let Some(Overlay::Log(log)) = &mut self.overlay
            && log.task == task
        {
            log.update(text);
        }
    }

    /// Rebuilds the rows and finds the selected one among them.
    fn refresh(&mut self) {
        let source = Source {
            snapshot: &self.snapshot,
            rates: &self.rates,
            usages: &self.usages,
            events: &self.events,
            scope: self.scope.as_ref(),
            shows_past_tasks: self.shows_past_tasks,
            now: self.now,
        };
        let mut rows = source.rows(self.pane);
        self.unfiltered_count = rows.len();

        let filter = self.cursor().filter.to_lowercase();
        if !filter.is_empty() {
            rows.retain(|row| {
                row.cells
                    .iter()
                    .any(|cell| cell.text.to_lowercase().contains(&filter))
            });
        }
        self.rows = rows;

        self.select(self.find_selection().min(self.rows.len().saturating_sub(1)));
        self.scroll_to_selection();
    }

    /// Returns the index of the selected row among the rebuilt rows. It may be past their end.
    fn find_selection(&self) -> usize {
        let cursor = self.cursor();
        // A user who has selected the newest event keeps following the newest one.
        if self.pane == Pane::Events && cursor.index == 0 {
            return 0;
        }

        // If the selected row is gone, the one that follows it is selected.
        let found = self.rows.iter().position(|row| row.id == cursor.id);
        found.unwrap_or(cursor.index)
    }

    /// Scrolls so that the selected row is visible and the screen is full.
    fn scroll_to_selection(&mut self) {
        let height = self.height;
        let count = self.rows.len();
        let cursor = &mut self.cursors[self.pane.index()];
        let lowest = (cursor.index + 1).saturating_sub(height);
        cursor.offset = cursor
            .offset
            .clamp(lowest, cursor.index.max(lowest))
            .min(count.saturating_sub(height));
    }

    fn cursor(&self) -> &Cursor {
        &self.cursors[self.pane.index()]
    }

    pub(crate) fn pane(&self) -> Pane {
        self.pane
    }

    /// Returns the rows that match the filter.
    pub(crate) fn rows(&self) -> &[Row] {
        &self.rows
    }

    /// Returns the rows that fit on the screen, and the index of the selected one among them.
    pub(crate) fn visible(&self) -> (&[Row], usize) {
        let cursor = self.cursor();
        let end = (cursor.offset + self.height).min(self.rows.len());
        (
            &self.rows[cursor.offset.min(end)..end],
            cursor.index.saturating_sub(cursor.offset),
        )
    }

    /// Returns the selected row.
    pub(crate) fn selected(&self) -> Option<&Row> {
        self.rows.get(self.cursor().index)
    }

    /// Returns the title of the list.
    pub(crate) fn title(&self) -> String {
        let subject = match (self.pane, &self.scope) {
            (Pane::Tasks, Some(Scope::Service(id))) => {
                format!("Tasks of service {}", self.snapshot.service_name(id))
            }
            (Pane::Tasks, Some(Scope::Node(id))) => {
                format!("Tasks on node {}", self.snapshot.hostname(id))
            }
            (Pane::Ports, _) => {
                format!(
                    "Published ports on node {}",
                    self.snapshot.hostname(&self.snapshot.status.node)
                )
            }
            (pane, _) => pane.name().to_owned(),
        };

        let filter = &self.cursor().filter;
        let count = if filter.is_empty() {
            self.unfiltered_count.to_string()
        } else {
            format!(
                "{} of {} match '{filter}'",
                self.rows.len(),
                self.unfiltered_count
            )
        };
        let note = if self.pane == Pane::Tasks && self.shows_past_tasks {
            ", including past tasks"
        } else {
            ""
        };

        clean(&format!("{subject} ({count}{note})"))
    }

    /// Returns the filter while it is being typed.
    pub(crate) fn typed(&self) -> Option<&str> {
        self.is_typing.then_some(&self.cursor().filter)
    }

    /// Returns the window on top of the list.
    pub(crate) fn overlay(&self) -> Option<&Overlay> {
        self.overlay.as_ref()
    }

    /// Returns the latest snapshot.
    pub(crate) fn snapshot(&self) -> &Snapshot {
        &self.snapshot
    }

    /// Returns the latest events, the newest first, as rows of the events pane.
    pub(crate) fn latest_events(&self, count: usize) -> Vec<Row> {
        let events = self.events.iter().take(count).cloned().collect();
        let source = Source {
            snapshot: &self.snapshot,
            rates: &self.rates,
            usages: &self.usages,
            events: &events,
            scope: None,
            shows_past_tasks: false,
            now: self.now,
        };
        source.rows(Pane::Events)
    }

    /// While the daemon does not respond, returns a message with the duration of the outage and the latest error.
    pub(crate) fn outage_message(&self) -> Option<String> {
        let (since, failure) = self.outage.as_ref()?;
        let duration = time::human_duration(self.now.saturating_sub(*since)).to_lowercase();
        Some(format!("No response for {duration}, retrying: {failure}"))
    }

    /// Returns the indexes and widths of the visible columns for a list of `width` characters.
    pub(crate) fn layout(&self, width: usize) -> Vec<(usize, usize)> {
        layout(columns(self.pane), &self.rows, width)
    }
}

#[cfg(test)]
pub(crate) mod tests;
