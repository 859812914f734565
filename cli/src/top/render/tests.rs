use ratatui::Terminal;
use ratatui::backend::TestBackend;
use shoal_protocol::docker_api::{NodeUsage, TaskUsage};

use super::*;
use crate::snapshot;
use crate::top::keyboard::Key;
use crate::top::snapshot::Snapshot;
use crate::top::state::Next;
use crate::top::state::tests::{NOW, event, snapshot, state};
use crate::usage::Usages;

fn picture(state: &mut State, width: u16, height: u16, colours: bool) -> Terminal<TestBackend> {
    let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
    state.set_height(height_of_list(Rect::new(0, 0, width, height), state));
    terminal
        .draw(|frame| draw(frame, state, Theme { colours }))
        .unwrap();
    terminal
}

fn text(terminal: &Terminal<TestBackend>) -> String {
    let buffer = terminal.backend().buffer();
    let mut text = String::new();
    for y in 0..buffer.area.height {
        let row: String = (0..buffer.area.width)
            .map(|x| buffer[(x, y)].symbol())
            .collect();
        text.push_str(row.trim_end());
        text.push('\n');
    }
    text
}

#[test]
fn every_pane_is_drawn() {
    let mut state = state();
    let mut later = Snapshot {
        at: NOW + 1_000_000_000,
        ..snapshot()
    };
    let routes = r#"[{"Host": "a.test", "Service": "web", "Backends": 2, "Issuer": "CA", "NotAfter": 1, "DaysLeft": 89},
        {"Host": "b.test", "Path": "/api", "Service": "db", "Problem": "b.test does not resolve"}]"#;
    later.status.routes = serde_json::from_str(routes).unwrap();
    state.apply_snapshot(later, NOW + 1_000_000_000);
    state.apply_event(event(NOW - 4_000_000_000, "web"), NOW);
    state.apply_event(event(NOW - 2_000_000_000, "db"), NOW);
    let used = |time_ns, processor_ns| {
        let id = "task-1".to_owned();
        let memory_bytes = Some(5 << 20);
        let task = TaskUsage {
            id,
            service: "web".to_owned(),
            time_ns,
            processor_ns,
            memory_bytes,
            ..TaskUsage::default()
        };
        vec![NodeUsage {
            tasks: vec![task],
            ..NodeUsage::default()
        }]
    };
    state.apply_usages(
        Usages::default()
            .next(used(1_000, 0))
            .next(used(2_000, 250)),
        NOW,
    );
    for (key, pane) in "1234567".chars().zip(Pane::ALL) {
        state.press(Key::Char(key));
        let name = pane.name().to_lowercase();
        snapshot::check(
            &format!("top/{name}.txt"),
            &text(&picture(&mut state, 110, 26, true)),
        );
    }
    "3o".chars()
        .for_each(|key| assert_eq!(state.press(Key::Char(key)), Next::Show));
    state.apply_log("another", "not shown");
    state.apply_log("task-4", "ready to accept connections\n");
    snapshot::check("top/log.txt", &text(&picture(&mut state, 40, 5, true)));
    state.press(Key::Escape);
    state.press(Key::Char('6'));
    state.press(Key::Char('?'));
    snapshot::check("top/help.txt", &text(&picture(&mut state, 80, 24, true)));
}

#[test]
fn a_small_window_shows_what_matters() {
    let mut state = state();
    state.press(Key::Char('3'));
    snapshot::check("top/small.txt", &text(&picture(&mut state, 40, 10, true)));
    state.press(Key::Char('/'));
    state.press(Key::Char('w'));
    state.apply_failure("cannot connect to the shoal daemon", NOW + 5_000_000_000);
    snapshot::check("top/silent.txt", &text(&picture(&mut state, 80, 12, true)));
}

#[test]
fn no_window_is_too_small() {
    let mut empty = State::new(Snapshot::default(), NOW);
    let mut full = state();
    for state in [&mut empty, &mut full] {
        for key in ['1', '2', '3', '\n', '4', '5', '6', '?'] {
            state.press(if key == '\n' {
                Key::Enter
            } else {
                Key::Char(key)
            });
            for width in [0, 1, 3, 40] {
                for height in [0, 1, 2, 3, 5, 8, 25] {
                    picture(state, width, height, true);
                }
            }
        }
        state.press(Key::Escape);
    }
}

#[test]
fn without_colours_there_are_none() {
    let mut state = state();
    for key in "123456?".chars() {
        state.press(Key::Char(key));
        let coloured = |terminal: &Terminal<TestBackend>| {
            let cells = &terminal.backend().buffer().content;
            cells
                .iter()
                .any(|cell| cell.fg != Color::Reset || cell.bg != Color::Reset)
        };
        assert!(coloured(&picture(&mut state, 100, 30, true)), "{key}");
        assert!(!coloured(&picture(&mut state, 100, 30, false)), "{key}");
    }
}

#[test]
fn the_selected_row_has_one_colour() {
    let mut state = state();
    state.press(Key::Char('3'));
    let terminal = picture(&mut state, 100, 30, true);
    let buffer = terminal.backend().buffer();
    let is_selected = |y: &u16| buffer[(0, *y)].modifier.contains(Modifier::REVERSED);
    let selected = (0..30).find(is_selected).unwrap();
    for x in 0..100 {
        assert_eq!(
            buffer[(x, selected)].style(),
            buffer[(0, selected)].style(),
            "column {x}"
        );
    }
}

#[test]
fn wide_letters_take_their_room() {
    assert_eq!(padded("漢字漢字", 5, false), "漢字…");
    assert_eq!(padded("漢字漢字", 6, false), "漢字… ");
    assert_eq!(padded("7", 3, true), "  7");
    assert_eq!(padded("abc", 0, false), "");
    assert_eq!(padded("abc", 1, false), "…");
}
