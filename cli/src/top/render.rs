//! Renders the screen of `shoal top`. Pure except for the buffer that it draws into.

use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Block, Clear, Paragraph, Wrap};
use shoal_protocol::docker_api::Service;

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
        let coloured = |colour| {
            if self.colours {
                Style::new().fg(colour)
            } else {
                Style::new()
            }
        };
        match tone {
            Tone::Plain => Style::new(),
            Tone::Quiet => Style::new().add_modifier(Modifier::DIM),
            Tone::Well => coloured(Color::Green),
            Tone::Busy => coloured(Color::Yellow),
            // Errors stand out even without colours.
            Tone::Bad => coloured(Color::Red).add_modifier(Modifier::BOLD),
        }
    }

    fn accent(self) -> Style {
        let style = Style::new().add_modifier(Modifier::BOLD);
        if self.colours {
            style.fg(Color::Cyan)
        } else {
            style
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
    /// Divides the screen. Areas without room get a height of 0; the list has priority.
    fn divide(area: Rect, state: &State) -> Self {
        let one = |yes: bool| Constraint::Length(u16::from(yes));
        let problem_count = problem_lines(state, area).len();
        let events = if area.height >= EVENTS_HEIGHT_MIN && state.pane() != Pane::Events {
            EVENTS_SHOWN + 1
        } else {
            0
        };
        let [head, problems, tabs, title, headings, list, events, foot] = Layout::vertical([
            one(area.height >= 5),
            Constraint::Length(u16::try_from(problem_count).unwrap_or(u16::MAX)),
            one(area.height >= 6),
            one(area.height >= 8),
            one(area.height >= 3),
            Constraint::Min(1),
            Constraint::Length(events),
            one(area.height >= 2),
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
    let places = Areas::divide(area, state);
    frame.render_widget(header(state, theme), places.head);
    frame.render_widget(
        Paragraph::new(problem_lines(state, area).join("\n")).style(theme.style(Tone::Bad)),
        places.problems,
    );
    frame.render_widget(tabs(state, theme, places.tabs.width), places.tabs);
    frame.render_widget(
        Line::styled(format!(" {}", state.title()), theme.accent()),
        places.title,
    );
    list(frame, state, theme, &places);
    events(frame, state, theme, places.events);
    frame.render_widget(footer(state, theme), places.foot);
    match state.overlay() {
        None => {}
        Some(Overlay::Help) => {
            let lines = HELP.map(|(key, what)| (key.to_owned(), what.to_owned()));
            overlay(frame, theme, " Keys ", &lines);
        }
        Some(Overlay::Details(lines)) => overlay(frame, theme, " Details ", lines),
        Some(Overlay::Log(log)) => {
            let block = Block::bordered()
                .title(Span::styled(log.title(), theme.accent()))
                .title_bottom(" Esc back ");
            let inside = block.inner(area);
            let rows = log.rows(usize::from(inside.width), usize::from(inside.height));
            frame.render_widget(Clear, area);
            frame.render_widget(
                Paragraph::new(rows.into_iter().map(Line::raw).collect::<Vec<_>>()).block(block),
                area,
            );
        }
    }
}

fn header(state: &State, theme: Theme) -> Line<'static> {
    let snapshot = state.snapshot();
    let status = &snapshot.status;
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
    let good = |yes: bool| if yes { Tone::Well } else { Tone::Bad };
    let yes = |yes: bool| if yes { "yes" } else { "no" };
    let mut spans = vec![Span::styled(
        format!(" shoal {}", clean(snapshot.hostname(&status.node))),
        theme.accent(),
    )];
    for (name, value, tone) in [
        (
            "nodes",
            format!("{ready}/{}", status.nodes.len()),
            good(ready == status.nodes.len()),
        ),
        (
            "tasks",
            format!("{running}/{wanted}"),
            if running >= wanted {
                Tone::Well
            } else {
                Tone::Busy
            },
        ),
        ("quorum", yes(status.quorum).to_owned(), good(status.quorum)),
        (
            "in sync",
            yes(status.agree).to_owned(),
            if status.agree { Tone::Well } else { Tone::Busy },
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
        let tone = good(status.standbys.iter().all(|copy| copy.problem.is_empty()));
        spans.extend([
            Span::raw("  standby "),
            Span::styled(oldest.age(), theme.style(tone)),
        ]);
    }
    Line::from(spans)
}

/// Returns the lines with the cluster's problems, or with the reason why the daemon does not answer.
fn problem_lines(state: &State, area: Rect) -> Vec<String> {
    let width = usize::from(area.width);
    let lines_max = usize::from(area.height / ROWS_PER_PROBLEM_LINE);
    match state.outage_message() {
        Some(outage) => {
            let mut lines = problems::marked(&outage, width);
            lines.truncate(lines_max);
            lines
        }
        None => problems::lines(&state.snapshot().status.warnings, width, lines_max),
    }
}

fn tabs(state: &State, theme: Theme, width: u16) -> Line<'static> {
    let names = |all: bool| {
        let tab = |(index, pane): (usize, &Pane)| {
            let is_shown = *pane == state.pane();
            let name = if all || is_shown {
                format!(" {}", pane.name())
            } else {
                String::new()
            };
            let style = if is_shown {
                theme.accent().add_modifier(Modifier::REVERSED)
            } else {
                Style::new()
            };
            [
                Span::styled(format!(" {}{name} ", index + 1), style),
                Span::raw(" "),
            ]
        };
        Line::from_iter(Pane::ALL.iter().enumerate().flat_map(tab))
    };
    let whole = names(true);
    if whole.width() <= usize::from(width) {
        whole
    } else {
        names(false)
    }
}

fn list(frame: &mut Frame<'_>, state: &State, theme: Theme, places: &Areas) {
    let shown = state.layout(usize::from(places.list.width.saturating_sub(2)));
    let columns = columns(state.pane());
    let headings = shown.iter().map(|(index, width)| {
        let column = &columns[*index];
        Span::styled(
            padded(column.heading, *width, column.number) + "  ",
            theme.style(Tone::Quiet),
        )
    });
    frame.render_widget(
        Line::from_iter([Span::raw(" ")].into_iter().chain(headings)),
        places.headings,
    );
    let (rows, chosen) = state.visible();
    if rows.is_empty() {
        let text = if state.rows().is_empty() {
            "  No entries."
        } else {
            ""
        };
        frame.render_widget(Line::styled(text, theme.style(Tone::Quiet)), places.list);
    }
    for (place, (row, y)) in rows
        .iter()
        .zip(places.list.top()..places.list.bottom())
        .enumerate()
    {
        let area = Rect {
            y,
            height: 1,
            ..places.list
        };
        frame.render_widget(line(row, &shown, columns, theme), area);
        if place == chosen {
            // The reset removes the colours of the cells, so that the whole row has one colour.
            frame
                .buffer_mut()
                .set_style(area, Style::reset().add_modifier(Modifier::REVERSED));
        }
    }
}

fn line(row: &Row, shown: &[(usize, usize)], columns: &[Column], theme: Theme) -> Line<'static> {
    let cell = |(index, width): &(usize, usize)| {
        let Cell { text, tone } = &row.cells[*index];
        Span::styled(
            padded(text, *width, columns[*index].number) + "  ",
            theme.style(*tone),
        )
    };
    Line::from_iter([Span::raw(" ")].into_iter().chain(shown.iter().map(cell)))
}

/// Cuts or pads a text to an exact width in terminal columns.
fn padded(text: &str, width: usize, is_number: bool) -> String {
    let mut kept = String::new();
    let wide = |text: &str| Span::raw(text).width();
    if wide(text) <= width {
        kept.push_str(text);
    } else {
        for char in text.chars() {
            if wide(&kept) + wide(char.encode_utf8(&mut [0; 4])) + 1 > width {
                break;
            }
            kept.push(char);
        }
        if width > 0 {
            kept.push('…');
        }
    }
    let blanks = " ".repeat(width.saturating_sub(wide(&kept)));
    if is_number {
        blanks + &kept
    } else {
        kept + &blanks
    }
}

fn events(frame: &mut Frame<'_>, state: &State, theme: Theme, area: Rect) {
    if area.height == 0 {
        return;
    }
    let heading = Rect { height: 1, ..area };
    frame.render_widget(Line::styled(" Events", theme.accent()), heading);
    let rows = state.latest_events(usize::from(EVENTS_SHOWN));
    let columns = columns(Pane::Events);
    let shown = layout(columns, &rows, usize::from(area.width.saturating_sub(2)));
    for (row, y) in rows.iter().zip(area.top() + 1..area.bottom()) {
        frame.render_widget(
            line(row, &shown, columns, theme),
            Rect {
                y,
                height: 1,
                ..area
            },
        );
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
    let keys = [
        ("q", "quit"),
        ("?", "help"),
        ("Enter", enter),
        ("/", "filter"),
        ("Tab", "pane"),
        ("Esc", "back"),
    ];
    let key = |(key, what): (&'static str, &'static str)| {
        [
            Span::styled(format!(" {key} "), theme.accent()),
            Span::styled(format!("{what} "), theme.style(Tone::Quiet)),
        ]
    };
    let log = (state.pane() == Pane::Tasks).then_some(("o", "log"));
    Line::from_iter(keys.into_iter().chain(log).flat_map(key))
}

fn overlay(frame: &mut Frame<'_>, theme: Theme, title: &'static str, lines: &[(String, String)]) {
    let area = frame.area();
    let names = lines
        .iter()
        .map(|(name, _)| name.chars().count())
        .max()
        .unwrap_or(0);
    let texts = lines
        .iter()
        .map(|(_, text)| text.chars().count())
        .max()
        .unwrap_or(0);
    let width = u16::try_from(names + texts + 6)
        .unwrap_or(u16::MAX)
        .min(area.width);
    let text: Vec<Line<'_>> = lines
        .iter()
        .map(|(name, text)| {
            Line::from_iter([
                Span::styled(format!("{name:<names$}  "), theme.accent()),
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
    let place = Rect {
        x: area.x + (area.width - width) / 2,
        y: area.y + (area.height - height) / 2,
        width,
        height,
    };
    let block = Block::bordered()
        .title(title)
        .padding(ratatui::widgets::Padding::horizontal(1));
    frame.render_widget(Clear, place);
    frame.render_widget(
        Paragraph::new(text).wrap(Wrap { trim: true }).block(block),
        place,
    );
}

#[cfg(test)]
mod tests;
