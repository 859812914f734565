//! Rewrites the lenient YAML of Docker's clients (go-yaml) as strict YAML 1.2, line for line.
//!
//! go-yaml does not check the indentation within brackets and quotes. It also accepts a tab after a colon, a comment
//! without a space before it, a lone `-` in brackets, and the escape `\'`. This scanner only finds where tokens begin
//! and end, and leaves all errors to the parser.

/// Upper bound on the rewritten text in bytes, since indentation makes it grow.
const OUTPUT_BYTES_MAX: usize = 16 << 20;
const BLANKS: [char; 3] = [' ', '\t', '\n'];
const FLOW_INDICATORS: [char; 5] = [',', '[', ']', '{', '}'];

/// Returns the strict form of a text, or `None` if it is unchanged or too large.
pub(super) fn to_strict(text: &str) -> Option<String> {
    let mut scanner = Scanner {
        rest: text,
        ..Scanner::default()
    };
    while let Some(first) = scanner.peek() {
        scanner.token(first);
    }

    let is_complete = scanner.rest.is_empty();
    (is_complete && scanner.output != text).then_some(scanner.output)
}

#[derive(Default)]
struct Scanner<'a> {
    rest: &'a str,
    output: String,
    /// Offset of the current line in `output`.
    line_start: usize,
    /// Column of the key or dash that the current value belongs to.
    parent_column: usize,
    /// Column of the node on this line that a colon would turn into a key.
    node_column: Option<usize>,
    /// Number of open brackets.
    flow_depth: usize,
}

impl Scanner<'_> {
    fn token(&mut self, first: char) {
        let column = self.output.len() - self.line_start;
        let after = &self.rest[first.len_utf8()..];
        let in_flow = self.flow_depth > 0;

        match first {
            '\n' if in_flow => self.continuation_line(),
            '\n' => {
                self.node_column = None;
                self.copy_char();
                self.copy_until(|char| char != ' ' && char != '\t');
            }
            ' ' | '\t' => self.replace(1, " "),
            '#' => self.comment(),
            '-' if in_flow && after.starts_with(FLOW_INDICATORS) => self.replace(1, "'-'"),
            ',' | ':' if in_flow => self.copy_char(),
            '-' | '?' | ':' if !in_flow && after.starts_with(BLANKS) => {
                self.parent_column = self.node_column.take().unwrap_or(column);
                self.copy_char();
            }
            '-' if column == 0 && after.starts_with("--") => self.replace(3, "---"),
            '|' | '>' if !in_flow => self.block_scalar(),
            '[' | '{' => {
                self.flow_depth += 1;
                self.copy_char();
            }
            ']' | '}' if in_flow => {
                self.flow_depth -= 1;
                self.copy_char();
            }
            _ => {
                self.node_column.get_or_insert(column);
                self.copy_char();
                match first {
                    '"' | '\'' => self.quoted_scalar(first),
                    '&' | '*' | '!' => self.copy_until(|char| {
                        BLANKS.contains(&char) || FLOW_INDICATORS.contains(&char)
                    }),
                    _ => self.plain_scalar(),
                }
            }
        }
    }

    fn comment(&mut self) {
        if !self.output.is_empty() && !self.output.ends_with(BLANKS) {
            self.output.push(' ');
        }
        self.copy_until(|char| char == '\n');
    }

    fn block_scalar(&mut self) {
        self.copy_until(|char| char == '#' || char == '\n');
        if self.peek() == Some('#') {
            self.comment();
        }
        while self.peek().is_some() && self.next_line_continues() {
            self.copy_char();
            self.copy_until(|char| char == '\n');
        }
    }

    /// Copies up to the closing quote. An escaped `''` is treated as the end of one scalar and the start of another.
    fn quoted_scalar(&mut self, quote: char) {
        while let Some(char) = self.peek() {
            match char {
                '\n' => self.continuation_line(),
                '\\' if quote == '"' && self.rest.starts_with("\\'") => self.replace(2, "'"),
                '\\' if quote == '"' && !self.rest.starts_with("\\\n") => {
                    self.copy_char();
                    self.copy_char();
                }
                _ if char == quote => return self.copy_char(),
                _ => self.copy_char(),
            }
        }
    }

    fn plain_scalar(&mut self) {
        let in_flow = self.flow_depth > 0;
        while let Some(char) = self.peek() {
            match char {
                '\n' if in_flow => self.continuation_line(),
                '\n' if !self.next_line_continues() => return,
                ':' if self.rest[1..].starts_with(BLANKS) => return,
                '#' if self.output.ends_with(BLANKS) => return,
                _ if in_flow && FLOW_INDICATORS.contains(&char) => return,
                _ => self.copy_char(),
            }
        }
    }

    /// At a line feed, reports whether the next line is empty or indented further than the value's parent.
    fn next_line_continues(&self) -> bool {
        let line = &self.rest[1..];
        let content = line.trim_start_matches(' ');
        content.starts_with('\n') || line.len() - content.len() > self.parent_column
    }

    /// Copies a line feed, and indents the next line far enough. Its indentation is not part of any value.
    fn continuation_line(&mut self) {
        self.copy_char();
        let indent = self.rest.len() - self.rest.trim_start_matches([' ', '\t']).len();
        self.replace(indent, &" ".repeat(indent.max(self.parent_column + 2)));
    }

    /// Returns the next character, or `None` at the end of the input or once the output is too large.
    fn peek(&self) -> Option<char> {
        if self.output.len() > OUTPUT_BYTES_MAX {
            return None;
        }
        self.rest.chars().next()
    }

    fn copy_until(&mut self, is_end: impl Fn(char) -> bool) {
        while self.peek().is_some_and(|char| !is_end(char)) {
            self.copy_char();
        }
    }

    fn copy_char(&mut self) {
        let Some(char) = self.peek() else { return };
        self.replace(char.len_utf8(), char.encode_utf8(&mut [0; 4]));
        if char == '\n' {
            self.line_start = self.output.len();
        }
    }

    fn replace(&mut self, bytes: usize, replacement: &str) {
        self.rest = &self.rest[bytes..];
        self.output.push_str(replacement);
    }
}
