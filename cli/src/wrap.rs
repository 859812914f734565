//! Word wrapping.

/// Returns lines of at most `width` characters. Breaks at whitespace, and inside words that are longer than a line.
pub(crate) fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        let chars: Vec<char> = word.chars().collect();
        match lines.last_mut() {
            Some(line) if line.chars().count() + chars.len() < width => {
                line.push(' ');
                line.push_str(word);
            }
            _ => lines.extend(chars.chunks(width.max(1)).map(String::from_iter)),
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_line_is_too_long_and_no_word_is_lost() {
        assert_eq!(
            wrap("ab cd e f ghijklm n", 5),
            ["ab cd", "e f", "ghijk", "lm n"]
        );
        assert_eq!(wrap("ab", 0), ["a", "b"]);
    }
}
