//! A pseudo-terminal that runs a full-screen program and returns the screen as text.

use std::fs::File;
use std::io::{Read, Write};
use std::process::{Child, Command, ExitStatus};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use parking_lot::Mutex;
use rustix::process::{Pid, Signal};
use rustix::pty::{OpenptFlags, grantpt, ioctl_tiocgptpeer, openpt, unlockpt};
use rustix::termios::{LocalModes, Winsize, tcgetattr, tcsetwinsize};

use crate::wait::wait_until;

/// An escape sequence without effect, which marks the end of a program's output until that was read.
const LAST: &str = "\u{1b}[?9999l";

/// A program in a terminal. Dropping it kills the program.
pub struct Terminal {
    ours: File,
    /// Kept open, so that the terminal outlives the program and can still be read.
    theirs: File,
    child: Child,
    written: Arc<Mutex<Vec<u8>>>,
    size: (u16, u16),
}

impl Terminal {
    /// Runs a command in a terminal of `columns` and `rows`. Needs `setsid` of util-linux.
    pub fn run(program: &Command, columns: u16, rows: u16) -> Result<Self> {
        let ours = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).context("open a terminal")?;
        grantpt(&ours)?;
        unlockpt(&ours)?;
        let theirs = ioctl_tiocgptpeer(&ours, OpenptFlags::RDWR | OpenptFlags::NOCTTY)?;
        let mut command = Command::new("setsid");
        command
            .arg("--ctty")
            .arg("--wait")
            .arg(program.get_program())
            .args(program.get_args());
        command.env("TERM", "xterm-256color").env_remove("NO_COLOR");
        for (name, value) in program.get_envs() {
            match value {
                Some(value) => command.env(name, value),
                None => command.env_remove(name),
            };
        }
        command
            .stdin(theirs.try_clone()?)
            .stdout(theirs.try_clone()?)
            .stderr(theirs.try_clone()?);
        let mut terminal = Self {
            child: {
                tcsetwinsize(&ours, window(columns, rows))?;
                command
                    .spawn()
                    .with_context(|| format!("run {command:?}"))?
            },
            ours: File::from(ours),
            theirs: File::from(theirs),
            written: Arc::default(),
            size: (columns, rows),
        };
        terminal.read()?;
        Ok(terminal)
    }

    fn read(&mut self) -> Result<()> {
        let mut from = self.ours.try_clone()?;
        let written = self.written.clone();
        thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok(count @ 1..) = from.read(&mut buffer) {
                written.lock().extend_from_slice(&buffer[..count]);
            }
        });
        Ok(())
    }

    /// Sends `keys` to the program, as if they were typed.
    pub fn press(&mut self, keys: &str) -> Result<()> {
        self.ours.write_all(keys.as_bytes()).context("press keys")
    }

    /// Changes the terminal's size. [`Terminal::text`] then draws all output again in the new size.
    pub fn resize(&mut self, columns: u16, rows: u16) -> Result<()> {
        self.size = (columns, rows);
        tcsetwinsize(&self.ours, window(columns, rows)).context("resize")
    }

    /// Sends a signal to the program.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        let pid = Pid::from_raw(i32::try_from(self.child.id())?).context("no process")?;
        rustix::process::kill_process(pid, signal).context("send a signal")
    }

    /// Returns everything that the program wrote, including escape sequences.
    pub fn written(&self) -> String {
        String::from_utf8_lossy(&self.written.lock()).into_owned()
    }

    /// Returns the visible screen as text.
    pub fn text(&self) -> String {
        Screen::draw(&self.written(), self.size).text()
    }

    /// Returns the visible screen as an HTML page.
    pub fn html(&self) -> String {
        Screen::draw(&self.written(), self.size).html()
    }

    /// Waits until the screen's text satisfies `is_so`; fails after `limit` with the last text.
    pub fn wait(&self, what: &str, limit: Duration, is_so: impl Fn(&str) -> bool) -> Result<()> {
        wait_until(what, limit, || {
            let text = self.text();
            if is_so(&text) {
                Ok(true)
            } else {
                bail!("the screen shows\n{text}")
            }
        })
        .map(drop)
    }

    /// Waits until the program has ended and all its output was read. Returns its exit status.
    pub fn wait_end(&mut self, limit: Duration) -> Result<ExitStatus> {
        wait_until("the program ends", limit, || {
            Ok(self.child.try_wait()?.is_some())
        })?;
        self.theirs.write_all(LAST.as_bytes())?;
        wait_until("its output is read", limit, || {
            let mut written = self.written.lock();
            let place = written
                .windows(LAST.len())
                .rposition(|bytes| bytes == LAST.as_bytes());
            Ok(place.map(|place| written.truncate(place)).is_some())
        })?;
        Ok(self.child.wait()?)
    }

    /// Returns true if the terminal echoes keys and edits lines, as it does before a program takes it over and after it
    /// has restored it.
    pub fn is_as_found(&self) -> Result<bool> {
        let modes = tcgetattr(&self.ours)?.local_modes;
        Ok(modes.contains(LocalModes::ICANON | LocalModes::ECHO | LocalModes::ISIG))
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // The program may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn window(columns: u16, rows: u16) -> Winsize {
    Winsize {
        ws_col: columns,
        ws_row: rows,
        ws_xpixel: 0,
        ws_ypixel: 0,
    }
}

/// The screen as the program's output has drawn it.
struct Screen {
    columns: usize,
    cells: Vec<Vec<Cell>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Cell {
    letter: char,
    style: Style,
}

/// The look of a letter. Colours are numbers of the 256-colour palette.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
struct Style {
    colour: Option<u8>,
    is_bold: bool,
    is_dim: bool,
    is_reversed: bool,
}

impl Screen {
    const EMPTY: Cell = Cell {
        letter: ' ',
        style: Style {
            colour: None,
            is_bold: false,
            is_dim: false,
            is_reversed: false,
        },
    };

    /// Draws a program's output: letters, line breaks, cursor moves, clearing and colours. Other escape sequences are
    /// ignored.
    fn draw(written: &str, (columns, rows): (u16, u16)) -> Self {
        let columns = usize::from(columns);
        let mut screen = Self {
            columns,
            cells: Vec::new(),
        };
        screen
            .cells
            .resize(usize::from(rows), vec![Self::EMPTY; columns]);
        let mut x = 0;
        let mut y = 0;
        let mut style = Style::default();
        let mut characters = written.chars();
        while let Some(character) = characters.next() {
            match character {
                '\u{1b}' => {
                    if characters.next() != Some('[') {
                        continue;
                    }
                    let mut numbers = String::new();
                    let end = characters.by_ref().find(|character| {
                        let is_end = character.is_ascii_alphabetic();
                        if !is_end {
                            numbers.push(*character);
                        }
                        is_end
                    });
                    let numbers: Vec<usize> = numbers
                        .split(';')
                        .map(|number| number.parse().unwrap_or(0))
                        .collect();
                    let place = |index: usize| {
                        numbers
                            .get(index)
                            .map_or(0, |number| number.saturating_sub(1))
                    };
                    match end {
                        Some('H') => (y, x) = (place(0), place(1)),
                        Some('J') if numbers[0] == 0 => screen.clear_from(x, y),
                        Some('J') => screen.cells.fill(vec![Self::EMPTY; columns]),
                        Some('m') => style.change(&numbers),
                        _ => {}
                    }
                }
                '\r' => x = 0,
                '\n' if y + 1 == screen.cells.len() => screen.scroll(),
                '\n' => y += 1,
                character if character.is_control() => {}
                letter => {
                    if let Some(cell) = screen.cells.get_mut(y).and_then(|row| row.get_mut(x)) {
                        *cell = Cell { letter, style };
                    }
                    x += 1;
                }
            }
        }
        screen
    }

    /// Moves all rows up by one.
    fn scroll(&mut self) {
        self.cells.remove(0);
        self.cells.push(vec![Self::EMPTY; self.columns]);
    }

    /// Clears everything to the right of a position and below it.
    fn clear_from(&mut self, x: usize, y: usize) {
        for (index, row) in self.cells.iter_mut().enumerate().skip(y) {
            row.iter_mut()
                .skip(if index == y { x } else { 0 })
                .for_each(|cell| *cell = Self::EMPTY);
        }
    }

    fn text(&self) -> String {
        let line = |row: &Vec<Cell>| {
            row.iter()
                .map(|cell| cell.letter)
                .collect::<String>()
                .trim_end()
                .to_owned()
                + "\n"
        };
        self.cells.iter().map(line).collect()
    }

    /// Returns the screen as an HTML page, from which a browser can make a screenshot.
    fn html(&self) -> String {
        let mut html = format!(
            "<!DOCTYPE html><meta charset=utf-8><style>body{{margin:0;background:#11181d}}pre{{margin:0;padding:12px;\
             color:#d6e0e5;font:14px/1.25 'DejaVu Sans Mono',monospace;width:{}ch}}</style><pre>",
            self.columns
        );
        for row in &self.cells {
            for run in row.chunk_by(|a, b| a.style == b.style) {
                let letters: String = run.iter().map(|cell| cell.letter).collect();
                let letters = letters.replace('&', "&amp;").replace('<', "&lt;");
                html += &format!("<span style=\"{}\">{letters}</span>", run[0].style.css());
            }
            html.push('\n');
        }
        html
    }
}

impl Style {
    /// Applies the numbers of an escape sequence. Source: ECMA-48, select graphic rendition; 38;5 is xterm's.
    fn change(&mut self, numbers: &[usize]) {
        let mut numbers = numbers.iter();
        while let Some(number) = numbers.next() {
            match number {
                0 => *self = Self::default(),
                1 => self.is_bold = true,
                2 => self.is_dim = true,
                7 => self.is_reversed = true,
                22 => (self.is_bold, self.is_dim) = (false, false),
                27 => self.is_reversed = false,
                38 => self.colour = numbers.nth(1).and_then(|colour| u8::try_from(*colour).ok()),
                39 => self.colour = None,
                48 => drop(numbers.nth(1)), // background colours are not drawn
                _ => {}
            }
        }
    }

    fn css(self) -> String {
        const COLOURS: [&str; 8] = [
            "#11181d", "#ff8a80", "#4ccf9c", "#e3b341", "#7aa7ff", "#c79bff", "#67c3e6", "#d6e0e5",
        ];
        let colour = self
            .colour
            .map_or(COLOURS[7], |colour| COLOURS[usize::from(colour % 8)]);
        let mut css = match self.is_reversed {
            true => format!("background:{colour};color:{}", COLOURS[0]),
            false => format!("color:{colour}"),
        };
        if self.is_bold {
            css += ";font-weight:bold";
        }
        if self.is_dim {
            css += ";opacity:.65";
        }
        css
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_secs(20);

    #[test]
    fn escape_sequences_are_drawn() {
        let written = "lost\u{1b}[2J\u{1b}[1;1Hone\r\n\u{1b}[38;5;1;49mtwo\u{1b}[0m\u{1b}[2;6Hx\u{1b}[9;9Houtside\u{1b}[?25l";
        let screen = Screen::draw(written, (6, 2));
        assert_eq!(screen.text(), "one\ntwo  x\n");
        assert_eq!(screen.html().matches("<span").count(), 3);
        assert_eq!(
            Screen::draw("one\r\ntwo\r\nlast\u{1b}[2;2H\u{1b}[J", (6, 3)).text(),
            "one\nt\n\n"
        );
    }

    #[test]
    fn a_line_break_in_the_last_row_scrolls() {
        assert_eq!(
            Screen::draw("one\r\ntwo\r\nthree", (6, 2)).text(),
            "two\nthree\n"
        );
    }

    #[test]
    fn a_program_has_a_terminal_of_its_own() {
        let mut command = Command::new("sh");
        command.args([
            "-c",
            "test -t 0 && stty size </dev/tty; stty raw -echo; read key; stty size; exit 3",
        ]);
        let mut terminal = Terminal::run(&command, 50, 7).unwrap();
        terminal
            .wait("it knows its size", LIMIT, |text| text.contains("7 50"))
            .unwrap();
        wait_until("it takes the terminal over", LIMIT, || {
            Ok(!terminal.is_as_found()?)
        })
        .unwrap();
        terminal.resize(60, 8).unwrap();
        terminal.press("x\n").unwrap();
        assert_eq!(terminal.wait_end(LIMIT).unwrap().code(), Some(3));
        terminal
            .wait("it knows its new size", LIMIT, |text| text.contains("8 60"))
            .unwrap();
    }
}
