//! Splits a command into words, as a shell does.

/// The rules by which a command is split.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dialect {
    /// The flags `--entrypoint` and `--args`: any white space separates words.
    Flag,
    /// Stack files: only ASCII white space separates words, and `#` begins a comment. Source: google/shlex.
    Stack,
}

/// Splits a text at white space, except within quotes and after backslashes.
pub fn split(text: &str, dialect: Dialect) -> Result<Vec<String>, String> {
    let mut words = Vec::new();
    let mut word = None::<String>;
    let mut quote = None::<char>;
    let mut chars = text.chars();
    while let Some(char) = chars.next() {
        match (quote, char) {
            (Some(open), _) if open == char => quote = None,
            (Some('"') | None, '\\') => {
                let escaped = chars.next().ok_or("the command ends with a backslash")?;
                word.get_or_insert_default().push(escaped);
            }
            (Some(_), _) => word.get_or_insert_default().push(char),
            (None, '\'' | '"') => {
                quote = Some(char);
                word.get_or_insert_default();
            }
            (None, '#') if dialect == Dialect::Stack && word.is_none() => _ = chars.find(|char| *char == '\n'),
            (None, ' ' | '\t' | '\r' | '\n') => words.extend(word.take()),
            (None, _) if dialect == Dialect::Flag && char.is_whitespace() => words.extend(word.take()),
            (None, _) => word.get_or_insert_default().push(char),
        }
    }
    if quote.is_some() {
        return Err("a quote of the command is not closed".to_owned());
    }
    words.extend(word);
    Ok(words)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_split_as_a_shell_does() {
        let split = |text| split(text, Dialect::Flag);
        assert_eq!(split(r#"sh -c 'a b' "c \"d" e\ f ''"#).unwrap(), ["sh", "-c", "a b", "c \"d", "e f", ""]);
        assert_eq!(split("  ").unwrap(), Vec::<String>::new());
        assert!(split("'open").is_err());
        assert!(split("end\\").is_err());
    }
}
