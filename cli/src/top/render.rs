//! Renders the screen of `shoal top`. Pure except for the buffer that it draws into.

use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Block, Clear, Padding, Paragraph, Wrap};
use shoal_protocol::docker_api::Service;

use crate::top::log::Log;
use crate::top::pane::Pane;
use crate::top::problems;
use crate::top::rows::{Cell, Column, Row, Tone, clean, columns, layout};
use crate::top::state::{Overlay, State};

/// Screen height from which the latest events are shown below the list.
const EVENTS_HEIGHT_MIN: u16 = 24;
/// Number of these events.
const EVENTS_SHOWN: u16 = 5;
/// Problems get at most one line for this many rows of the screen.
const ROWS_PER_PROBLEM_LINE: u16 = 4;

const HELP: [(&str, &str); 11] = [
    ("↑ ↓ k j", "select a row; also PgUp PgDn, Home g, End G"),
    ("Tab, 1-7", "change pane; also ← →, h l"),
    ("Enter", "show the tasks or details of the selected row"),
    ("Esc", "go back and clear the filter"),
    (
        "/",
        "filter rows by text; Enter applies, Esc clears the filter",
    ),
    ("o", "show the output of the selected task"),
    ("a", "show or hide past tasks"),
    ("?", "this help"),
    ("q, Ctrl-C", "quit"),
    ("*", "the node that shoal is connected to"),
    ("Ports", "traffic through this node only"),
];

/// The mapping of tones to styles.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Theme {
    /// True if colours are used.
    pub(crate) colours: bool,
}

impl Theme {
    fn style(self, tone: Tone) -> Style {
        match tone {
            Tone::Plain => Style::new(),
            Tone::Quiet => Style::new().add_modifier(Modifier::DIM),
            Tone::Healthy => self.coloured(Color::Green),
            Tone::Busy => self.coloured(Color::Yellow),
            // Errors stand out even without colours.
            Tone::Bad => self.coloured(Color::Red).add_modifier(Modifier::BOLD),
        }
    }

    fn accent(self) -> Style {
        self.coloured(Color::Cyan).add_modifier(Modifier::BOLD)
    }

    fn coloured(self, colour: Color) -> Style {
        if self.colours {
            Style::new().fg(colour)
        } else {
            Style::new()
        }
    }
}

/// The areas of the screen.
struct Areas {
    head: Rect,
    problems: Rect,
    tabs: Rect,
    title: Rect,
    headings: Rect,
    list: Rect,
    events: Rect,
    foot: Rect,
}

impl Areas {
    /// Divides the screen. Areas that do not fit get a height of 0; the list has priority.
    fn divide(area: Rect, state: &State) -> Self {
        let problem_count = problem_lines(state, area).len();
        let events = if area.height >= EVENTS_HEIGHT_MIN && state.pane() != Pane::Events {
            EVENTS_SHOWN + 1
        } else {
            0
        };

        let [head, problems, tabs, title, headings, list, events, foot] = Layout::vertical([
            one_row_if(area.height >= 5),
            Constraint::Length(u16::try_from(problem_count).unwrap_or(u16::MAX)),
            one_row_if(area.height >= 6),
            one_row_if(area.height >= 8),
            one_row_if(area.height >= 3),
            Constraint::Min(1),
            Constraint::Length(events),
            one_row_if(area.height >= 2),
        ])
        .areas(area);

        Self {
            head,
            problems,
            tabs,
            title,
            headings,
            list,
            events,
            foot,
        }
    }
}

fn one_row_if(fits: bool) -> Constraint {
    Constraint::Length(u16::from(fits))
}

/// Returns the number of list rows that fit on the screen.
pub(crate) fn height_of_list(area: Rect, state: &State) -> usize {
    usize::from(Areas::divide(area, state).list.height)
}

/// Draws the whole screen.
pub(crate) fn draw(frame: &mut Frame<'_>, state: &State, theme: Theme) {
    let area = frame.area();
    if area.is_empty() {
        return;
    }

    let areas = Areas::divide(area, state);
    frame.render_widget(header(state, theme), areas.head);
    frame.render_widget(
        Paragraph::new(Vec::from_iter(problem_lines(state, area).into_iter().map(
            |line| {
                let tone = if line.starts_with(problems::RUNNING_MARK) {
                    Tone::Busy
                } else {
                    Tone::Bad
                };
                Line::styled(line, theme.style(tone))
            },
        ))),
        areas.problems,
    );
    frame.render_widget(tabs(state, theme, areas.tabs.width), areas.tabs);
    frame.render_widget(
        Line::styled(format!(" {}", state.title()), theme.accent()),
        areas.title,
    );
    draw_list(frame, state, theme, &areas);
    draw_events(frame, state, theme, areas.events);
    frame.render_widget(footer(state, theme), areas.foot);

    match state.overlay() {
        None => {}
        Some(Overlay::Help) => {
            let lines = HELP.map(|(key, what)| (key.to_owned(), what.to_owned()));
            draw_overlay(frame, theme, " Keys ", &lines);
        }
        Some(Overlay::Details(lines)) => draw_overlay(frame, theme, " Details ", lines),
        Some(Overlay::Log(log)) => draw_log(frame, theme, log),
    }
}

fn header(state: &State, theme: Theme) -> Line<'static> {
    let snapshot = state.snapshot();
    let status = &snapshot.status;
    let nodes = status.nodes.len();
    let ready = status
        .nodes
        .iter()
        .filter(|node| node.state == "ready")
        .count();
    let (running, wanted) = snapshot
        .services
        .iter()
        .map(Service::counts)
        .fold((0, 0), |(running, wanted), counts| {
            (running + counts.0, wanted + counts.1)
        });

    let mut spans = vec![Span::styled(
        format!(" shoal {}", clean(snapshot.hostname(&status.node))),
        theme.accent(),
    )];
    for (name, value, tone) in [
        (
            "nodes",
            format!("{ready}/{nodes}"),
            Tone::healthy_or_bad(ready == nodes),
        ),
        (
            "tasks",
            format!("{running}/{wanted}"),
            Tone::healthy_or_busy(running >= wanted),
        ),
        (
            "quorum",
            yes_or_no(status.quorum),
            Tone::healthy_or_bad(status.quorum),
        ),
        (
            "in sync",
            yes_or_no(status.agree),
            Tone::healthy_or_busy(status.agree),
        ),
        ("services", snapshot.services.len().to_string(), Tone::Plain),
    ] {
        spans.push(Span::raw(format!("  {name} ")));
        spans.push(Span::styled(value, theme.style(tone)));
    }

    if let Some(oldest) = status
        .standbys
        .iter()
        .max_by_key(|copy| copy.age_seconds.unwrap_or(u64::MAX))
    {
        let tone = Tone::healthy_or_bad(status.standbys.iter().all(|copy| copy.problem.is_empty()));
        spans.extend([
            Span::raw("  standby "),
            Span::styled(oldest.age(), theme.style(tone)),
        ]);
    }
    Line::from(spans)
}

fn yes_or_no(value: bool) -> String {
    if value { "yes" } else { "no" }.to_owned()
}

/// Returns the lines with the cluster's problems, or with the reason why the daemon does not respond.
fn problem_lines(state: &State, area: Rect) -> Vec<String> {
    let width = usize::from(area.width);
    let lines_max = usize::from(area.height / ROWS_PER_PROBLEM_LINE);
    match state.outage_message() {
        Some(outage) => {
            let mut lines = problems::marked(&outage, width);
            lines.truncate(lines_max);
            lines
        }
        None => problems::with_releases(&state.snapshot().status, width, lines_max),
    }
}

/// Returns the tab bar. If it is too wide, only the active tab shows its name.
fn tabs(state: &State, theme: Theme, width: u16) -> Line<'static> {
    let full = tab_bar(state.pane(), theme, true);
    if full.width() <= usize::from(width) {
        full
    } else {
        tab_bar(state.pane(), theme, false)
    }
}

fn tab_bar(active: Pane, theme: Theme, shows_all_names: bool) -> Line<'static> {
    let mut spans = Vec::new();
    for (index, pane) in Pane::ALL.into_iter().enumerate() {
        let name = if shows_all_names || pane == active {
            format!(" {}", pane.name())
        } else {
            String::new()
        };
        let style = if pane == active {
            theme.accent().add_modifier(Modifier::REVERSED)
        } else {
            Style::new()
        };

        spans.push(Span::styled(format!(" {}{name} ", index + 1), style));
        spans.push(Span::raw(" "));
    }
    Line::from(spans)
}

fn draw_list(frame: &mut Frame<'_>, state: &State, theme: Theme, areas: &Areas) {
    let shown = state.layout(usize::from(areas.list.width.saturating_sub(2)));
    let columns = columns(state.pane());
    frame.render_widget(heading_line(&shown, columns, theme), areas.headings);

    let (rows, selected) = state.visible();
    if rows.is_empty() {
        let text = if state.rows().is_empty() {
            "  No entries."
        } else {
            ""
        };
        frame.render_widget(Line::styled(text, theme.style(Tone::Quiet)), areas.list);
    }

    for (index, (row, y)) in rows
        .iter()
        .zip(areas.list.top()..areas.list.bottom())
        .enumerate()
    {
        let area = Rect {
            y,
            height: 1,
            ..areas.list
        };
        frame.render_widget(row_line(row, &shown, columns, theme), area);
        if index == selected {
            // The reset removes the colours of the cells, so that the whole row has one colour.
            frame
                .buffer_mut()
                .set_style(area, Style::reset().add_modifier(Modifier::REVERSED));
        }
    }
}

fn heading_line(shown: &[(usize, usize)], columns: &[Column], theme: Theme) -> Line<'static> {
    let mut spans = vec![Span::raw(" ")];
    for &(index, width) in shown {
        let text = padded(columns[index].heading, width, columns[index].is_number);
        spans.push(Span::styled(text + "  ", theme.style(Tone::Quiet)));
    }
    Line::from(spans)
}

fn row_line(
    row: &Row,
    shown: &[(usize, usize)],
    columns: &[Column],
    theme: Theme,
) -> Line<'static> {
    let mut spans = vec![Span::raw(" ")];
    for &(index, width) in shown {
        let Cell { text, tone } = &row.cells[index];
        let text = padded(text, width, columns[index].is_number);
        spans.push(Span::styled(text + "  ", theme.style(*tone)));
    }
    Line::from(spans)
}

/// Truncates or pads a string to an exact width in terminal columns.
fn padded(text: &str, width: usize, is_number: bool) -> String {
    let text = truncated(text, width);
    let padding = " ".repeat(width.saturating_sub(display_width(&text)));
    if is_number {
        padding + &text
    } else {
        text + &padding
    }
}

/// Truncates a string with an ellipsis if it is wider than `width` terminal columns.
fn truncated(text: &str, width: usize) -> String {
    if display_width(text) <= width {
        return text.to_owned();
    }

    let mut kept = String::new();
    for char in text.chars() {
        if display_width(&kept) + display_width(char.encode_utf8(&mut [0; 4])) + 1 > width {
            break;
        }
        kept.push(char);
    }
    if width > 0 {
        kept.push('…');
    }
    kept
}

fn display_width(text: &str) -> usize {
    Span::raw(text).width()
}

fn draw_events(frame: &mut Frame<'_>, state: &State, theme: Theme, area: Rect) {
    if area.height == 0 {
        return;
    }

    let heading = Rect { height: 1, ..area };
    frame.render_widget(Line::styled(" Events", theme.accent()), heading);

    let rows = state.latest_events(usize::from(EVENTS_SHOWN));
    let columns = columns(Pane::Events);
    let shown = layout(columns, &rows, usize::from(area.width.saturating_sub(2)));
    for (row, y) in rows.iter().zip(area.top() + 1..area.bottom()) {
        let row_area = Rect {
            y,
            height: 1,
            ..area
        };
        frame.render_widget(row_line(row, &shown, columns, theme), row_area);
    }
}

fn footer(state: &State, theme: Theme) -> Line<'static> {
    if let Some(filter) = state.typed() {
        return Line::from_iter([
            Span::styled(format!(" /{}", clean(filter)), theme.accent()),
            Span::styled(" ", Style::new().add_modifier(Modifier::REVERSED)),
        ]);
    }

    let enter = match state.pane() {
        Pane::Nodes | Pane::Services | Pane::Leases | Pane::Ports | Pane::Routes => "tasks",
        Pane::Tasks | Pane::Events => "details",
    };
    let mut keys = vec![
        ("q", "quit"),
        ("?", "help"),
        ("Enter", enter),
        ("/", "filter"),
        ("Tab", "pane"),
        ("Esc", "back"),
    ];
    if state.pane() == Pane::Tasks {
        keys.push(("o", "log"));
    }

    let mut spans = Vec::new();
    for (key, what) in keys {
        spans.push(Span::styled(format!(" {key} "), theme.accent()));
        spans.push(Span::styled(format!("{what} "), theme.style(Tone::Quiet)));
    }
    Line::from(spans)
}

/// Draws a task's log over the whole screen.
fn draw_log(frame: &mut Frame<'_>, theme: Theme, log: &Log) {
    let area = frame.area();
    let block = Block::bordered()
        .title(Span::styled(log.title(), theme.accent()))
        .title_bottom(" Esc back ");
    let inside = block.inner(area);
    let rows = log.rows(usize::from(inside.width), usize::from(inside.height));
    let lines: Vec<Line<'_>> = rows.into_iter().map(Line::raw).collect();

    frame.render_widget(Clear, area);
    frame.render_widget(Paragraph::new(lines).block(block), area);
}

/// Draws a centred window with names and their values.
fn draw_overlay(
    frame: &mut Frame<'_>,
    theme: Theme,
    title: &'static str,
    lines: &[(String, String)],
) {
    let area = frame.area();
    let name_width = lines
        .iter()
        .map(|(name, _)| name.chars().count())
        .max()
        .unwrap_or(0);
    let text_width = lines
        .iter()
        .map(|(_, text)| text.chars().count())
        .max()
        .unwrap_or(0);
    let width = u16::try_from(name_width + text_width + 6)
        .unwrap_or(u16::MAX)
        .min(area.width);

    let text: Vec<Line<'_>> = lines
        .iter()
        .map(|(name, text)| {
            Line::from_iter([
                Span::styled(format!("{name:<name_width$}  "), theme.accent()),
                Span::raw(text.as_str()),
            ])
        })
        .collect();

    let inside = usize::from(width.saturating_sub(4)).max(1);
    let rows: usize = text
        .iter()
        .map(|line| line.width().div_ceil(inside).max(1))
        .sum();
    // One more row than computed, because wrapping at words may need it.
    let height = u16::try_from(rows + 3).unwrap_or(u16::MAX).min(area.height);
    let window = Rect {
        x: area.x + (area.width - width) / 2,
        y: area.y + (area.height - height) / 2,
        width,
        height,
    };

    let block = Block::bordered()
        .title(title)
        .padding(Padding::horizontal(1));
    frame.render_widget(Clear, window);
    frame.render_widget(
        Paragraph::new(text).wrap(Wrap { trim: true }).block(block),
        window,
    );
}

#[cfg(test)]
mod tests;
