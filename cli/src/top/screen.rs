//! The terminal, which is switched to full screen at the start and always restored.

use std::io::{self, IsTerminal};
use std::thread;

use ratatui::DefaultTerminal;
use ratatui::crossterm::event::{self, Event, KeyCode, KeyEvent, KeyEventKind, KeyModifiers};
use ratatui::layout::{Position, Rect};
use tokio::sync::mpsc;

use super::render::{Theme, draw, height_of_list};
use crate::error::CliError;
use crate::top::keyboard::Key;
use crate::top::state::State;

/// Upper bound on the keys that wait to be processed. While the queue is full, no input is read.
const QUEUED_KEYS_MAX: usize = 64;

/// A terminal in full-screen mode. Dropping this value restores the terminal, and so does a panic.
pub(crate) struct Screen {
    terminal: DefaultTerminal,
    theme: Theme,
}

/// An input from the terminal.
pub(crate) enum Input {
    /// A pressed key.
    Key(Key),
    /// Any other event, such as a new size, after which the screen is drawn again.
    Other,
    /// The terminal can no longer be read.
    Lost(io::Error),
}

/// Fails if standard input or output is not a terminal that can draw a screen.
pub(crate) fn check_terminal() -> Result<(), CliError> {
    let is_dumb = std::env::var("TERM").is_ok_and(|term| term.is_empty() || term == "dumb");
    if io::stdin().is_terminal() && io::stdout().is_terminal() && !is_dumb {
        return Ok(());
    }

    let why = if is_dumb {
        "TERM is empty or 'dumb'"
    } else {
        "standard input or output is not a terminal"
    };
    Err(CliError::Failed(format!(
        "shoal top needs a terminal, but {why}; in scripts, use shoal status, node ls, service ps and events"
    )))
}

impl Screen {
    /// Switches the terminal to full screen.
    pub(crate) fn open() -> Result<Self, CliError> {
        // This also sets a panic hook that restores the terminal before the panic is reported.
        let terminal = ratatui::try_init().map_err(|error| {
            ratatui::restore();
            failed(error)
        })?;

        let colours = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
        Ok(Self {
            terminal,
            theme: Theme { colours },
        })
    }

    /// Draws the state, and tells it the height of the list.
    pub(crate) fn show(&mut self, state: &mut State) -> Result<(), CliError> {
        self.terminal.autoresize().map_err(failed)?;
        let size = self.terminal.size().map_err(failed)?;
        let area = Rect::from((Position::ORIGIN, size));
        state.set_height(height_of_list(area, state));

        self.terminal
            .draw(|frame| draw(frame, state, self.theme))
            .map(drop)
            .map_err(failed)
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        ratatui::restore();
    }
}

fn failed(error: io::Error) -> CliError {
    CliError::Failed(format!("the terminal failed: {error}"))
}

/// Reads the input in a thread that lives as long as the process, because nothing can wake it while no key is pressed.
pub(crate) fn inputs() -> mpsc::Receiver<Input> {
    let (sender, receiver) = mpsc::channel(QUEUED_KEYS_MAX);
    thread::spawn(move || forward_inputs(&sender));
    receiver
}

/// Sends inputs until the terminal is lost or the receiver is closed.
fn forward_inputs(sender: &mpsc::Sender<Input>) {
    loop {
        let input = match event::read() {
            Ok(Event::Key(pressed)) => key(pressed).map_or(Input::Other, Input::Key),
            Ok(_) => Input::Other,
            Err(error) => Input::Lost(error),
        };

        let is_last = matches!(input, Input::Lost(_));
        if sender.blocking_send(input).is_err() || is_last {
            return;
        }
    }
}

/// Returns the meaning of a key; `None` if it has none.
fn key(pressed: KeyEvent) -> Option<Key> {
    if pressed.kind == KeyEventKind::Release {
        return None;
    }

    let is_control = pressed.modifiers.contains(KeyModifiers::CONTROL);
    Some(match pressed.code {
        KeyCode::Char('c') if is_control => Key::Interrupt,
        KeyCode::Char('f' | 'd') if is_control => Key::PageDown,
        KeyCode::Char('b' | 'u') if is_control => Key::PageUp,
        KeyCode::Char('n') if is_control => Key::Down,
        KeyCode::Char('p') if is_control => Key::Up,
        KeyCode::Char(_) if is_control || pressed.modifiers.contains(KeyModifiers::ALT) => {
            return None;
        }
        KeyCode::Char(char) => Key::Char(char),
        KeyCode::Up => Key::Up,
        KeyCode::Down => Key::Down,
        KeyCode::Left => Key::Left,
        KeyCode::Right => Key::Right,
        KeyCode::PageUp => Key::PageUp,
        KeyCode::PageDown => Key::PageDown,
        KeyCode::Home => Key::Home,
        KeyCode::End => Key::End,
        KeyCode::Enter => Key::Enter,
        KeyCode::Esc => Key::Escape,
        KeyCode::Tab => Key::Tab,
        KeyCode::BackTab => Key::BackTab,
        KeyCode::Backspace => Key::Backspace,
        KeyCode::F(1) => Key::Help,
        KeyCode::F(10) => Key::Interrupt,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// Escape sequences that switch the terminal to its alternate screen and back.
    const TAKEN: &str = "\u{1b}[?1049h";
    const GIVEN_BACK: &str = "\u{1b}[?1049l";

    #[test]
    #[ignore = "another test runs it in a terminal of its own"]
    fn panics_with_the_screen_open() {
        let _screen = Screen::open().unwrap();
        panic!("on purpose");
    }

    #[test]
    fn a_panic_gives_the_terminal_back_before_it_is_reported() {
        let program = std::env::current_exe().unwrap();
        let inner = "top::screen::tests::panics_with_the_screen_open";
        // `script` provides the terminal, and `stty` prints the settings that the program left.
        let line = format!(
            "'{}' --exact {inner} --ignored --nocapture; stty -a",
            program.display()
        );
        let mut command = Command::new("script");
        command
            .args(["-qec", &line, "/dev/null"])
            .env("TERM", "xterm")
            .env("RUST_BACKTRACE", "0");
        let output = command.output().unwrap();
        let text = String::from_utf8_lossy_owned(output.stdout);
        let place = |what: &str| {
            text.find(what)
                .unwrap_or_else(|| panic!("no {what:?} in {text:?}"))
        };
        assert!(place(TAKEN) < place(GIVEN_BACK), "{text:?}");
        assert!(place(GIVEN_BACK) < place("on purpose"), "{text:?}");
        let settings: Vec<&str> = text.split_whitespace().collect();
        for setting in ["icanon", "echo", "isig"] {
            assert!(settings.contains(&setting), "{setting}: {text}");
        }
    }

    #[test]
    fn keys_mean_what_users_expect() {
        let with = |code, modifiers| key(KeyEvent::new(code, modifiers));
        for (code, modifiers, want) in [
            (
                KeyCode::Char('c'),
                KeyModifiers::CONTROL,
                Some(Key::Interrupt),
            ),
            (KeyCode::Char('c'), KeyModifiers::NONE, Some(Key::Char('c'))),
            (
                KeyCode::Char('G'),
                KeyModifiers::SHIFT,
                Some(Key::Char('G')),
            ),
            (KeyCode::Char('x'), KeyModifiers::CONTROL, None),
            (KeyCode::F(1), KeyModifiers::NONE, Some(Key::Help)),
            (KeyCode::F(5), KeyModifiers::NONE, None),
        ] {
            assert_eq!(with(code, modifiers), want, "{code:?}");
        }
        let mut released = KeyEvent::new(KeyCode::Enter, KeyModifiers::NONE);
        released.kind = KeyEventKind::Release;
        assert_eq!(key(released), None);
    }
}
