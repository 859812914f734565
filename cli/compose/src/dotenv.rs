//! `.env` beside a Compose file: variables for the file itself. Source: compose-go, `dotenv`.

use std::collections::{BTreeMap, BTreeSet};

use crate::error::Fault;
use crate::interpolate::Variables;
use crate::reader;

/// Reads variables. Values may have quotes and may use variables of the user, or those before them; a comment begins
/// with ` #`.
pub(crate) fn read(content: &[u8], own: &BTreeMap<String, String>) -> Result<BTreeMap<String, String>, Fault> {
    let text = reader::decode(content)?.replace("\r\n", "\n");
    let mut variables = BTreeMap::new();
    let mut rest = text.as_str();
    let mut line = 1;
    loop {
        let start = rest.trim_start();
        line += lines(&rest[..rest.len() - start.len()]);
        if start.is_empty() {
            return Ok(variables);
        }
        let end = start.find('\n').unwrap_or(start.len());
        rest = &start[end..];
        if start.starts_with('#') {
            continue;
        }
        let statement = start.strip_prefix("export ").unwrap_or(start).trim_start();
        let name_end = statement.find(['=', ':', '\n']).unwrap_or(statement.len());
        let name = statement[..name_end].trim();
        if name.is_empty() || !name.chars().all(|char| char.is_alphanumeric() || "_.-[]".contains(char)) {
            return Err(Fault::new(line, format!("'{name}' is no name of a variable, expected NAME=VALUE")));
        }
        if !statement[name_end..].starts_with(['=', ':']) {
            variables.extend(own.get(name).map(|value| (name.to_owned(), value.clone())));
            continue;
        }
        let value = statement[name_end + 1..].trim_start_matches([' ', '\t']);
        let known: BTreeMap<String, String> =
            variables.iter().chain(own).map(|(name, value)| (name.clone(), value.clone())).collect();
        let fill = |text: &str| {
            let mut variables = Variables { known: &known, missing: BTreeSet::new() };
            variables.substitute(text, 0).map_err(|reason| Fault::new(line, reason))
        };
        let (value, after) = match value.chars().next() {
            Some(quote @ ('"' | '\'')) => {
                let (inner, after) = quoted(&value[1..], quote)
                    .ok_or_else(|| Fault::new(line, format!("the quote of {name} is not closed")))?;
                (if quote == '"' { fill(&unescape(inner))? } else { inner.replace("\\'", "'") }, after)
            }
            _ => {
                let (value, after) = value.split_at(value.find('\n').unwrap_or(value.len()));
                let value = value.split(" #").next().unwrap_or_default();
                (fill(value.trim_end())?, after)
            }
        };
        line += lines(&start[..start.len() - after.len()]);
        variables.insert(name.to_owned(), value);
        rest = after;
    }
}

fn lines(text: &str) -> usize {
    text.matches('\n').count()
}

/// Splits a text after its opening quote at the closing one.
fn quoted(text: &str, quote: char) -> Option<(&str, &str)> {
    let mut is_escaped = false;
    for (place, char) in text.char_indices() {
        match char {
            char if char == quote && !is_escaped => return Some((&text[..place], &text[place + 1..])),
            char => is_escaped = char == '\\' && !is_escaped,
        }
    }
    None
}

fn unescape(text: &str) -> String {
    let mut plain = String::new();
    let mut chars = text.chars();
    while let Some(char) = chars.next() {
        match (char, char == '\\') {
            (_, true) => match chars.next() {
                Some('n') => plain.push('\n'),
                Some('r') => plain.push('\r'),
                Some('t') => plain.push('\t'),
                Some('$') => plain.push_str("$$"),
                Some(char @ ('"' | '\\')) => plain.push(char),
                Some(other) => plain.extend(['\\', other]),
                None => plain.push('\\'),
            },
            (char, false) => plain.push(char),
        }
    }
    plain
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse(text: &str) -> Result<BTreeMap<String, String>, Fault> {
        read(text.as_bytes(), &BTreeMap::from([("HOME".to_owned(), "/root".to_owned())]))
    }

    #[test]
    fn variables_have_quotes_and_comments() {
        let text = "\u{feff}# first\r\nA=1 # one\r\nexport B = \"x\\ty $A\"\nC='$A it'\nD: a#b\nE=\nHOME\nNO\nF=\"two\nlines\" \
                    # end\nG=${HOME}/g\nH=\"\\$A\"\n";
        let want = [
            ("A", "1"),
            ("B", "x\ty 1"),
            ("C", "$A it"),
            ("D", "a#b"),
            ("E", ""),
            ("F", "two\nlines"),
            ("G", "/root/g"),
            ("H", "$A"),
            ("HOME", "/root"),
        ];
        let variables = parse(text).unwrap();
        assert_eq!(variables.iter().map(|(name, value)| (&**name, &**value)).collect::<Vec<_>>(), want);
        for (text, line, want) in [
            ("A=1\nB C=2", 2, "'B C' is no name"),
            ("A=\"1\n2\"\n\nB='x", 4, "the quote of B is not closed"),
            ("A=1\n=2", 2, "'' is no name"),
            ("A=${", 1, "invalid interpolation format"),
        ] {
            let fault = parse(text).unwrap_err();
            assert!(fault.line == line && fault.reason.contains(want), "{text}: {fault:?}");
        }
    }

    proptest! {
        #[test]
        fn no_text_makes_it_panic(text in "[A=:'\"\\\\$#é \n{}]{0,24}") {
            let _ = parse(&text);
        }
    }
}
