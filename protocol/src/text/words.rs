//! Splits a command into words, as a shell does.

/// The rules by which a command is split.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dialect {
    /// The flags `--entrypoint` and `--args`: any white space separates words.
    Flag,
    /// Stack files: only ASCII white space separates words, and `#` begins a comment. Source: google/shlex.
    Stack,
    /// Compose files: a word may begin with `#`, `\n` and `\t` are escapes, and backticks and `$(…)` keep a word
    /// together. A `#` that stands alone or begins a later line is still a comment. Source: mattn/go-shellwords.
    Compose,
}

/// The words of a command, and what its author may have expected a shell to handle.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CommandLine {
    /// The words, without their quotes.
    pub words: Vec<String>,
    /// True if a comment was dropped.
    pub has_comment: bool,
    /// The first of `;&|<>` outside of quotes. It is part of a word like any other character.
    pub operator: Option<char>,
}

/// Why a command cannot be split.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SplitError {
    /// A backslash has nothing to escape.
    #[error("the command ends with a backslash")]
    TrailingBackslash,
    /// The text ends within quotes.
    #[error("the command has an unclosed quote")]
    OpenQuote,
}

/// Splits a text at white space, except within quotes and after backslashes.
pub fn split(text: &str, dialect: Dialect) -> Result<Vec<String>, SplitError> {
    parse(text, dialect).map(|line| line.words)
}

/// Splits a text as [`split`] does, and reports comments and operators.
pub fn parse(text: &str, dialect: Dialect) -> Result<CommandLine, SplitError> {
    let is_compose = dialect == Dialect::Compose;
    let mut line = CommandLine::default();
    let mut word = None::<String>;
    // The character that ends the current quote or command substitution.
    let mut closing = None::<char>;

    let mut chars = text.char_indices();
    while let Some((index, char)) = chars.next() {
        match (closing, char) {
            (Some('"'), '"') | (Some('\''), '\'') => closing = None,
            (_, '\\') if closing != Some('\'') => {
                let (_, escaped) = chars.next().ok_or(SplitError::TrailingBackslash)?;
                word.get_or_insert_default().push(match escaped {
                    'n' if is_compose => '\n',
                    't' if is_compose => '\t',
                    other => other,
                });
            }
            (Some(_), _) => {
                if closing == Some(char) {
                    closing = None;
                }
                word.get_or_insert_default().push(char);
            }
            (None, '\'' | '"') => {
                closing = Some(char);
                word.get_or_insert_default();
            }
            (None, '#') if word.is_none() && starts_comment(text, index, dialect) => {
                line.has_comment = true;
                chars.find(|(_, char)| *char == '\n');
            }
            (None, ' ' | '\t' | '\r' | '\n') => line.words.extend(word.take()),
            (None, _) if dialect == Dialect::Flag && char.is_whitespace() => {
                line.words.extend(word.take())
            }
            (None, _) => {
                match char {
                    '`' if is_compose => closing = Some('`'),
                    '(' if is_compose && text[..index].ends_with('$') => closing = Some(')'),
                    ';' | '&' | '|' | '<' | '>' => line.operator = line.operator.or(Some(char)),
                    _ => {}
                }
                word.get_or_insert_default().push(char);
            }
        }
    }

    if closing.is_some() {
        return Err(SplitError::OpenQuote);
    }
    line.words.extend(word);
    Ok(line)
}

/// Returns true if the `#` at `index`, which is at the start of a word, begins a comment.
fn starts_comment(text: &str, index: usize, dialect: Dialect) -> bool {
    match dialect {
        Dialect::Flag => false,
        Dialect::Stack => true,
        Dialect::Compose => {
            let next = text[index + 1..].chars().next();
            let stands_alone = next.is_none_or(char::is_whitespace);
            let starts_line = text[..index].trim_end_matches([' ', '\t']).ends_with('\n');
            stands_alone || starts_line
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compose_keeps_more_together_than_docker_stack() {
        let text = r"a\nb `c d` $(e f) #g h";
        assert_eq!(
            split(text, Dialect::Compose).unwrap(),
            ["a\nb", "`c d`", "$(e f)", "#g", "h"]
        );
        assert_eq!(
            split(text, Dialect::Stack).unwrap(),
            ["anb", "`c", "d`", "$(e", "f)"]
        );
    }

    #[test]
    fn words_are_split_as_a_shell_does() {
        let split = |text| split(text, Dialect::Flag);
        assert_eq!(
            split(r#"sh -c 'a b' "c \"d" e\ f ''"#).unwrap(),
            ["sh", "-c", "a b", "c \"d", "e f", ""]
        );
        assert_eq!(split("  ").unwrap(), Vec::<String>::new());
        assert!(split("'open").is_err());
        assert!(split("end\\").is_err());
    }
}
