//! A scrollable view of the tail of a task's output.

use crate::top::keyboard::Key;

/// The log of a task on the screen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Log {
    /// Identifier of the task.
    pub(crate) task: String,
    name: String,
    /// The lines, oldest first; `None` until the daemon has responded.
    lines: Option<Vec<String>>,
    /// Number of lines below the screen. While there are any, updates are ignored, so that the view does not move.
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

    /// Replaces the lines, unless the user has scrolled up.
    pub(crate) fn update(&mut self, text: &str) {
        if self.below == 0 {
            self.lines = Some(text.lines().map(plain).collect());
        }
    }

    /// Scrolls, by pages of `height` lines.
    pub(crate) fn press(&mut self, key: Key, height: usize) {
        let below_max = self
            .lines
            .as_ref()
            .map_or(0, Vec::len)
            .saturating_sub(height);

        let below = match key {
            Key::Up | Key::Char('k') => self.below + 1,
            Key::Down | Key::Char('j') => self.below.saturating_sub(1),
            Key::PageUp => self.below + height,
            Key::PageDown => self.below.saturating_sub(height),
            Key::Home | Key::Char('g') => below_max,
            Key::End | Key::Char('G') => 0,
            _ => self.below,
        };
        self.below = below.min(below_max);
    }

    pub(crate) fn title(&self) -> String {
        let state = match &self.lines {
            None => ", loading",
            Some(lines) if lines.is_empty() => ", empty",
            Some(_) if self.below > 0 => ", paused: press End to follow",
            Some(_) => "",
        };
        format!(" Log of {}{state} ", self.name)
    }

    /// Returns the rows for a screen, oldest first. Long lines are wrapped.
    pub(crate) fn rows(&self, width: usize, height: usize) -> Vec<String> {
        let newest_first = self.lines.iter().flatten().rev().skip(self.below);
        let mut rows: Vec<String> = newest_first
            .flat_map(|line| wrap_line(line, width).into_iter().rev())
            .take(height)
            .collect();
        rows.reverse();
        rows
    }
}

/// Splits a line into rows of `width` characters. An empty line takes one row.
fn wrap_line(line: &str, width: usize) -> Vec<String> {
    if line.is_empty() {
        return vec![String::new()];
    }
    let chars: Vec<char> = line.chars().collect();
    chars.chunks(width.max(1)).map(String::from_iter).collect()
}

/// Removes colours and anything else that could control the terminal. Source: ECMA-48, "Control sequences".
fn plain(line: &str) -> String {
    let mut parts = line.split("\u{1b}[");
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        // A sequence ends with its first character in this range.
        if let Some((_, after)) = part.split_once(|char| ('@'..='~').contains(&char)) {
            text.push_str(after);
        }
    }
    text.replace(char::is_control, " ")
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
