//! Builds HTML safely: markup comes from string literals, and all other text is escaped.

use std::fmt::{Display, Write};

/// Upper bound on the characters of one text; longer ones are truncated and end with an ellipsis.
const TEXT_CHARS_MAX: usize = 200;
/// The same for an error or a problem, whose cause is often at its end.
const MESSAGE_CHARS_MAX: usize = 1500;

/// A fragment of a page.
#[derive(Debug, Default)]
pub(super) struct Html(String);

impl Html {
    /// Appends markup. Only literals are accepted, so that untrusted text cannot become markup.
    pub(super) fn markup(&mut self, markup: &'static str) -> &mut Self {
        self.0.push_str(markup);
        self
    }

    /// Appends a text, escaped so that it is also safe inside a quoted attribute.
    pub(super) fn text(&mut self, text: impl Display) -> &mut Self {
        self.escaped(text, TEXT_CHARS_MAX)
    }

    /// The same for an error or a problem.
    pub(super) fn message(&mut self, text: impl Display) -> &mut Self {
        self.escaped(text, MESSAGE_CHARS_MAX)
    }

    /// Opens a section and its heading. The page's script recognises an element by its key, and keeps it in a refresh.
    pub(super) fn section(&mut self, title: &'static str) -> &mut Self {
        self.markup("<section data-key=\"")
            .text(title)
            .markup("\"><h2>")
            .text(title)
    }

    /// Opens the row of a table with this key.
    pub(super) fn row(&mut self, key: impl Display) -> &mut Self {
        self.markup("<tr data-key=\"").text(key).markup("\">")
    }

    fn escaped(&mut self, text: impl Display, remaining: usize) -> &mut Self {
        let mut writer = Escaped {
            html: &mut self.0,
            remaining,
        };
        // Writing to a string cannot fail.
        let _ = write!(writer, "{text}");
        self
    }

    /// Appends another fragment.
    pub(super) fn fragment(&mut self, part: &Html) -> &mut Self {
        self.0.push_str(&part.0);
        self
    }

    /// Returns the HTML as text.
    pub(super) fn into_text(self) -> String {
        self.0
    }
}

/// A writer that escapes its input and truncates it after a number of characters.
struct Escaped<'a> {
    html: &'a mut String,
    remaining: usize,
}

impl Write for Escaped<'_> {
    fn write_str(&mut self, text: &str) -> std::fmt::Result {
        for character in text.chars() {
            match self.remaining {
                0 => return Ok(()),
                1 => self.html.push('…'),
                _ => self.push(character),
            }
            self.remaining -= 1;
        }
        Ok(())
    }
}

impl Escaped<'_> {
    fn push(&mut self, character: char) {
        match character {
            '&' => self.html.push_str("&amp;"),
            '<' => self.html.push_str("&lt;"),
            '>' => self.html.push_str("&gt;"),
            '"' => self.html.push_str("&quot;"),
            '\'' => self.html.push_str("&#39;"),
            // Control characters, and those that reverse the direction of text, could disguise a name.
            character if character.is_control() || is_bidi_control(character) => {
                self.html.push('\u{fffd}')
            }
            character => self.html.push(character),
        }
    }
}

/// Returns true for characters that change the direction of text. Source: Unicode, `Bidi_Control`.
fn is_bidi_control(character: char) -> bool {
    matches!(character, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(text: &str) -> String {
        let mut html = Html::default();
        html.text(text);
        html.into_text()
    }

    #[test]
    fn texts_cannot_become_markup() {
        assert_eq!(text("<script>\"&'"), "&lt;script&gt;&quot;&amp;&#39;");
        assert_eq!(text("a\0b\nc\u{202e}d"), "a\u{fffd}b\u{fffd}c\u{fffd}d");
        assert_eq!(text("é漢"), "é漢");
    }

    #[test]
    fn long_texts_are_truncated() {
        assert_eq!(text(&"x".repeat(199)).chars().count(), 199);
        let long = text(&"<".repeat(5000));
        assert_eq!(long.matches("&lt;").count(), TEXT_CHARS_MAX - 1);
        assert!(long.ends_with('…'));
    }
}
