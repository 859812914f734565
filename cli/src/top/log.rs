//! The end of a task's output, through which the user scrolls.

use crate::top::keyboard::Key;

/// The log of a task on the screen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Log {
    /// Identifier of the task.
    pub(crate) task: String,
    name: String,
    /// Its lines, oldest first; `None` until the daemon has answered.
    lines: Option<Vec<String>>,
    /// Number of lines below the screen. While there are some, new readings are left out, so that nothing moves.
    below: usize,
}

impl Log {
    pub(crate) fn new(task: &str, name: &str) -> Self {
        Self {
            task: task.to_owned(),
            name: name.to_owned(),
            lines: None,
            below: 0,
        }
    }

    /// Applies a new reading.
    pub(crate) fn update(&mut self, text: &str) {
        if self.below == 0 {
            self.lines = Some(text.lines().map(plain).collect());
        }
    }

    /// Scrolls, by pages of `height` lines.
    pub(crate) fn press(&mut self, key: Key, height: usize) {
        let most = self
            .lines
            .as_ref()
            .map_or(0, Vec::len)
            .saturating_sub(height);
        let below = match key {
            Key::Up | Key::Char('k') => self.below + 1,
            Key::Down | Key::Char('j') => self.below.saturating_sub(1),
            Key::PageUp => self.below + height,
            Key::PageDown => self.below.saturating_sub(height),
            Key::Home | Key::Char('g') => most,
            Key::End | Key::Char('G') => 0,
            _ => self.below,
        };
        self.below = below.min(most);
    }

    pub(crate) fn title(&self) -> String {
        let state = match &self.lines {
            None => ", loading",
            Some(lines) if lines.is_empty() => ", empty",
            Some(_) if self.below > 0 => ", paused: End follows it",
            Some(_) => "",
        };
        format!(" Log of {}{state} ", self.name)
    }

    /// Returns the rows for a screen, oldest first. Long lines take several.
    pub(crate) fn rows(&self, width: usize, height: usize) -> Vec<String> {
        let lines = self.lines.iter().flatten().rev().skip(self.below);
        let wrapped = lines.flat_map(|line| {
            let letters: Vec<char> = line.chars().collect();
            let rows: Vec<String> = letters
                .chunks(width.max(1))
                .map(String::from_iter)
                .collect();
            let empty = rows.is_empty().then(String::new);
            rows.into_iter().rev().chain(empty)
        });
        let mut rows: Vec<String> = wrapped.take(height).collect();
        rows.reverse();
        rows
    }
}

/// Removes colours and all else by which a line could control the terminal. Source: ECMA-48, "Control sequences".
fn plain(line: &str) -> String {
    let mut parts = line.split("\u{1b}[");
    let first = parts.next().unwrap_or_default();
    let rest = parts.map(|part| {
        part.split_once(|letter| ('@'..='~').contains(&letter))
            .map_or("", |(_, text)| text)
    });
    let letters = std::iter::once(first).chain(rest).flat_map(str::chars);
    letters
        .map(|letter| if letter.is_control() { ' ' } else { letter })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_lines_are_shown_without_control_characters() {
        let mut log = Log::new("t", "web.1");
        assert_eq!(log.title(), " Log of web.1, loading ");
        log.update("old\n\n\u{1b}[1;31mred\u{1b}[0m\u{7}\r\n0123456789\n");
        assert_eq!(log.rows(6, 4), ["", "red ", "012345", "6789"]);
    }

    #[test]
    fn nothing_moves_while_the_user_reads_earlier_lines() {
        let mut log = Log::new("t", "web.1");
        log.update("1\n2\n3\n4\n");
        for (key, want) in [
            (Key::Up, ["2", "3"]),
            (Key::PageUp, ["1", "2"]),
            (Key::End, ["5", "6"]),
        ] {
            log.press(key, 2);
            log.update("3\n4\n5\n6\n");
            assert_eq!(log.rows(9, 2), want, "{key:?}");
        }
    }
}
