//! The state of `shoal top` and its reaction to keys. Pure: keys, readings and events are the input, the visible rows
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
    places: [Cursor; Pane::ALL.len()],
    typing: bool,
    scope: Option<Scope>,
    /// The pane from which the user opened the tasks.
    back: Option<Pane>,
    ended: bool,
    overlay: Option<Overlay>,
    snapshot: Snapshot,
    rates: BTreeMap<Port, Rate>,
    usages: Usages,
    /// Events, the newest first.
    events: VecDeque<ClusterEvent>,
    /// Number of events received so far.
    heard: u64,
    /// Time of the last answer and the latest error, while the daemon does not answer.
    silent: Option<(i128, String)>,
    now: i128,
    rows: Vec<Row>,
    /// Number of rows before filtering.
    all: usize,
    /// Number of rows that fit on the screen.
    height: usize,
}

impl State {
    /// Creates the state with the first reading. Starts with the list of services.
    pub(crate) fn new(snapshot: Snapshot, now: i128) -> Self {
        let mut state = Self {
            pane: Pane::Services,
            places: Default::default(),
            typing: false,
            scope: None,
            back: None,
            ended: false,
            overlay: None,
            snapshot,
            rates: BTreeMap::new(),
            usages: Usages::default(),
            events: VecDeque::new(),
            heard: 0,
            silent: None,
            now,
            rows: Vec::new(),
            all: 0,
            height: 1,
        };
        state.refresh();
        state
    }

    /// Applies a new reading. The selected row stays selected as long as it exists.
    pub(crate) fn apply_snapshot(&mut self, snapshot: Snapshot, now: i128) {
        self.rates = snapshot
            .traffic
            .rates(&self.snapshot.traffic, snapshot.at - self.snapshot.at);
        self.snapshot = snapshot;
        self.silent = None;
        self.tick(now);
    }

    /// Applies new resource usage.
    pub(crate) fn apply_usages(&mut self, usages: Usages, now: i128) {
        self.usages = usages;
        self.tick(now);
    }

    /// Records that the daemon did not answer.
    pub(crate) fn apply_failure(&mut self, failure: &str, now: i128) {
        let since = self
            .silent
            .as_ref()
            .map_or(self.snapshot.at, |(since, _)| *since);
        self.silent = Some((since, clean(failure.lines().next().unwrap_or_default())));
        self.tick(now);
    }

    /// Adds an event.
    pub(crate) fn apply_event(&mut self, mut event: ClusterEvent, now: i128) {
        self.heard += 1;
        event.number = self.heard;
        // Events arrive in order, except for those from different sources.
        let place = self
            .events
            .iter()
            .position(|other| other.nanos <= event.nanos)
            .unwrap_or(self.events.len());
        self.events.insert(place, event);
        self.events.truncate(EVENTS_MAX);
        self.tick(now);
    }

    /// Applies the present time.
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
        if key == Key::Interrupt {
            return Next::Quit;
        }
        if self.typing {
            self.type_filter(key);
        } else if let Some(overlay) = &mut self.overlay {
            match (key, overlay) {
                (Key::Char('q'), _) => return Next::Quit,
                (Key::Escape | Key::Enter | Key::Backspace | Key::Help | Key::Char('?'), _) => {
                    self.overlay = None
                }
                (_, Overlay::Log(log)) => log.press(key, self.height),
                _ => {}
            }
        } else {
            match key {
                Key::Char('q') => return Next::Quit,
                Key::Char('?') | Key::Help => self.overlay = Some(Overlay::Help),
                Key::Char('/') => self.typing = true,
                Key::Char('o') => self.open_log(),
                Key::Char('a') => self.ended = !self.ended,
                Key::Char(digit @ '1'..='7') => {
                    self.switch_pane(
                        Pane::ALL[(digit as usize - '1' as usize) % Pane::ALL.len()],
                        None,
                    );
                }
                Key::Tab | Key::Right | Key::Char('l') => self.switch_pane(self.pane.step(1), None),
                Key::BackTab | Key::Left | Key::Char('h') => {
                    self.switch_pane(self.pane.step(Pane::ALL.len() - 1), None)
                }
                Key::Enter => self.enter(),
                Key::Escape | Key::Backspace => self.leave(),
                _ => self.step(key),
            }
        }
        self.refresh();
        Next::Show
    }

    fn type_filter(&mut self, key: Key) {
        let filter = &mut self.places[self.pane.index()].filter;
        match key {
            Key::Char(char) if filter.chars().count() < FILTER_CHARS_MAX && !char.is_control() => {
                filter.push(char)
            }
            Key::Backspace => drop(filter.pop()),
            Key::Escape => {
                filter.clear();
                self.typing = false;
            }
            Key::Enter => self.typing = false,
            _ => self.step(key),
        }
    }

    /// Moves the selection within the list.
    fn step(&mut self, key: Key) {
        let last = self.rows.len().saturating_sub(1);
        let now = self.cursor().index;
        let then = match key {
            Key::Up | Key::Char('k') => now.saturating_sub(1),
            Key::Down | Key::Char('j') => now + 1,
            Key::PageUp => now.saturating_sub(self.height),
            Key::PageDown => now + self.height,
            Key::Home | Key::Char('g') => 0,
            Key::End | Key::Char('G') => last,
            _ => return,
        };
        self.select(then.min(last));
    }

    fn select(&mut self, index: usize) {
        let id = self
            .rows
            .get(index)
            .map_or_else(String::new, |row| row.id.clone());
        let place = &mut self.places[self.pane.index()];
        (place.id, place.index) = (id, index);
    }

    fn switch_pane(&mut self, pane: Pane, scope: Option<Scope>) {
        self.back = scope.as_ref().map(|_| self.pane);
        if pane == Pane::Tasks && scope != self.scope {
            self.places[pane.index()] = Cursor::default();
        }
        self.scope = scope;
        self.pane = pane;
    }

    fn enter(&mut self) {
        let Some(id) = self.selected().map(|row| row.id.clone()) else {
            return;
        };
        let to = match self.pane {
            Pane::Nodes => Some(Scope::Node(id)),
            Pane::Services => Some(Scope::Service(id)),
            Pane::Leases => {
                let lease = self
                    .snapshot
                    .status
                    .leases
                    .iter()
                    .find(|lease| lease.lease == id);
                lease
                    .filter(|lease| !lease.holder.is_empty())
                    .map(|lease| Scope::Node(lease.holder.clone()))
            }
            Pane::Ports => {
                let port = id
                    .split_once('/')
                    .map(|(number, protocol)| (number.to_owned(), protocol.to_owned()));
                let service = port.and_then(|port| publisher(&self.snapshot, &port));
                service.map(|service| Scope::Service(service.id.clone()))
            }
            Pane::Routes => {
                let route = self
                    .snapshot
                    .status
                    .routes
                    .iter()
                    .find(|route| route.name() == id);
                route.map(|route| Scope::Service(route.service_id.clone()))
            }
            Pane::Tasks | Pane::Events => {
                self.overlay = self.details(&id).map(Overlay::Details);
                None
            }
        };
        if let Some(scope) = to {
            self.switch_pane(Pane::Tasks, Some(scope));
        }
    }

    /// Clears the filter; without a filter, returns from the tasks of a service or node to the previous pane.
    fn leave(&mut self) {
        let filter = &mut self.places[self.pane.index()].filter;
        if !filter.is_empty() {
            filter.clear();
        } else if let Some(pane) = self.back {
            self.switch_pane(pane, None);
        }
    }

    fn details(&self, id: &str) -> Option<Vec<(String, String)>> {
        match self.pane {
            Pane::Events => self
                .events
                .iter()
                .find(|event| event.number.to_string() == id)
                .map(details::event_fields),
            _ => self
                .snapshot
                .tasks
                .iter()
                .find(|task| task.id == id)
                .map(|task| details::task_fields(&self.snapshot, task)),
        }
    }

    fn open_log(&mut self) {
        let Some(row) = self.selected().filter(|_| self.pane == Pane::Tasks) else {
            return;
        };
        self.overlay = Some(Overlay::Log(Log::new(&row.id, &row.cells[0].text)));
    }

    /// Returns the task whose log is shown.
    pub(crate) fn logged_task(&self) -> Option<&str> {
        match &self.overlay {
            Some(Overlay::Log(log)) => Some(&log.task),
            Some(Overlay::Help | Overlay::Details(_)) | None => None,
        }
    }

    /// Applies a reading of a task's output, if its log is still shown.
    pub(crate) fn apply_log(&mut self, task: &str, text: &str) {
        if let Some(Overlay::Log(log)) = &mut self.overlay
            && log.task == task
        {
            log.update(text);
        }
    }

    /// Builds the rows again and finds the selected one among them.
    fn refresh(&mut self) {
        let source = Source {
            snapshot: &self.snapshot,
            rates: &self.rates,
            usages: &self.usages,
            events: &self.events,
            scope: self.scope.as_ref(),
            ended: self.ended,
            now: self.now,
        };
        let mut rows = source.rows(self.pane);
        self.all = rows.len();
        let filter = self.cursor().filter.to_lowercase();
        if !filter.is_empty() {
            rows.retain(|row| {
                row.cells
                    .iter()
                    .any(|cell| cell.text.to_lowercase().contains(&filter))
            });
        }
        self.rows = rows;
        let place = self.cursor();
        // A user who has selected the newest event keeps following the newest one.
        let is_newest = self.pane == Pane::Events && place.index == 0;
        let found = self
            .rows
            .iter()
            .position(|row| row.id == place.id)
            .filter(|_| !is_newest);
        // If the selected row is gone, the one that follows it is selected.
        self.select(
            found
                .unwrap_or(place.index)
                .min(self.rows.len().saturating_sub(1)),
        );
        self.scroll_to_selection();
    }

    /// Scrolls so that the selected row is visible and the screen is full.
    fn scroll_to_selection(&mut self) {
        let height = self.height;
        let count = self.rows.len();
        let place = &mut self.places[self.pane.index()];
        let lowest = (place.index + 1).saturating_sub(height);
        place.offset = place
            .offset
            .clamp(lowest, place.index.max(lowest))
            .min(count.saturating_sub(height));
    }

    fn cursor(&self) -> &Cursor {
        &self.places[self.pane.index()]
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
        let place = self.cursor();
        let end = (place.offset + self.height).min(self.rows.len());
        (
            &self.rows[place.offset.min(end)..end],
            place.index.saturating_sub(place.offset),
        )
    }

    /// Returns the selected row.
    pub(crate) fn selected(&self) -> Option<&Row> {
        self.rows.get(self.cursor().index)
    }

    /// Returns the title of the list.
    pub(crate) fn title(&self) -> String {
        let of = match (self.pane, &self.scope) {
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
        let count = match filter.is_empty() {
            true => self.all.to_string(),
            false => format!("{} of {} match '{filter}'", self.rows.len(), self.all),
        };
        let ended = if self.pane == Pane::Tasks && self.ended {
            ", including past tasks"
        } else {
            ""
        };
        clean(&format!("{of} ({count}{ended})"))
    }

    /// Returns the filter while it is being typed.
    pub(crate) fn typed(&self) -> Option<&str> {
        self.typing.then_some(&self.cursor().filter)
    }

    /// Returns the window on top of the list.
    pub(crate) fn overlay(&self) -> Option<&Overlay> {
        self.overlay.as_ref()
    }

    /// Returns the latest reading.
    pub(crate) fn snapshot(&self) -> &Snapshot {
        &self.snapshot
    }

    /// Returns the latest events, the newest first, as rows of the events pane.
    pub(crate) fn latest_events(&self, most: usize) -> Vec<Row> {
        let events = self.events.iter().take(most).cloned().collect();
        let snapshot = &self.snapshot;
        let rates = &self.rates;
        let usages = &self.usages;
        let source = Source {
            snapshot,
            rates,
            usages,
            events: &events,
            scope: None,
            ended: false,
            now: self.now,
        };
        source.rows(Pane::Events)
    }

    /// Returns a message with the duration and error while the daemon does not answer.
    pub(crate) fn outage_message(&self) -> Option<String> {
        let (since, failure) = self.silent.as_ref()?;
        let long = time::human_duration(self.now.saturating_sub(*since)).to_lowercase();
        Some(format!("No answer for {long}, trying again: {failure}"))
    }

    /// Returns the indexes and widths of the visible columns for a list of `width` characters.
    pub(crate) fn layout(&self, width: usize) -> Vec<(usize, usize)> {
        layout(columns(self.pane), &self.rows, width)
    }
}

#[cfg(test)]
pub(crate) mod tests;
