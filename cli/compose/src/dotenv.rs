//! The dotenv format of `.env`, `env_file` and `label_file`. Source: compose-go, `dotenv/parser.go`.

use crate::budget::VALUE_BYTES;
use crate::error::Fault;
use crate::interpolate::{self, Interpolator, Lookup, Variables};
use crate::paths;
use crate::reader::Reader;

/// One `NAME=VALUE` of a file.
pub(crate) struct Statement<'a> {
    line: usize,
    name: &'a str,
    /// The value before interpolation, or `None` for a bare name, which takes its value from the environment.
    template: Option<String>,
}

/// Returns the path of a directory's `.env`, if it has one.
pub(crate) fn default_file(reader: &Reader<'_>, directory: &str) -> Result<Option<String>, Fault> {
    let path = paths::join(directory, ".env");
    Ok(reader.exists(&path)?.then_some(path))
}

/// Adds the variables of a file. References in its values are looked up in `outer`, and then in `variables`.
pub(crate) fn read(
    reader: &Reader<'_>,
    path: &str,
    outer: Lookup<'_, '_>,
    variables: &mut Variables,
) -> Result<(), Fault> {
    let content = reader.text(path)?;
    let statements = parse(&content).map_err(|fault| fault.in_file(path))?;
    evaluate(reader, path, statements, outer, variables)
}

/// Parses a file. Values may have quotes, and a comment begins with ` #`.
pub(crate) fn parse(content: &str) -> Result<Vec<Statement<'_>>, Fault> {
    let mut statements = Vec::new();
    let mut line = 1;
    let mut start = content;
    let mut rest = content;

    loop {
        rest = rest.trim_start();
        line += start[..start.len() - rest.len()].matches('\n').count();
        start = rest;

        if rest.is_empty() {
            return Ok(statements);
        }
        if rest.starts_with('#') {
            rest = split_line(rest).1;
            continue;
        }

        let (statement, after) = split_statement(rest, line)?;
        statements.push(statement);
        rest = after;
    }
}

/// Returns the statement at the start of `text`, which begins on `line`, and the rest.
fn split_statement(text: &str, line: usize) -> Result<(Statement<'_>, &str), Fault> {
    let text = match text.strip_prefix("export") {
        Some(rest) if rest.starts_with(is_blank) => rest,
        _ => text,
    };

    let (name, rest) = text.split_at(text.find(['=', ':', '\n']).unwrap_or(text.len()));
    let name = name.trim();
    if !is_variable_name(name) {
        return Err(Fault::on_line(
            line,
            format!("'{name}' is not a variable name, expected NAME=VALUE"),
        ));
    }
    let mut statement = Statement {
        line,
        name,
        template: None,
    };
    let Some(rest) = rest.strip_prefix(['=', ':']) else {
        return Ok((statement, rest));
    };

    let Some((value, rest)) = split_value(rest.trim_start_matches(is_blank)) else {
        return Err(Fault::on_line(
            line,
            format!("the quote in the value of {name} is not closed"),
        ));
    };
    if !interpolate::is_well_formed(&value) {
        return Err(Fault::on_line(
            line,
            format!("invalid interpolation format in {name}: write $$ for a plain $"),
        ));
    }
    statement.template = Some(value);
    Ok((statement, rest))
}

/// Interpolates parsed statements and adds them, as [`read`] does.
pub(crate) fn evaluate(
    reader: &Reader<'_>,
    path: &str,
    statements: Vec<Statement<'_>>,
    outer: Lookup<'_, '_>,
    variables: &mut Variables,
) -> Result<(), Fault> {
    for Statement {
        line,
        name,
        template,
    } in statements
    {
        reader.budget.charge(VALUE_BYTES)?;
        let Some(template) = template else {
            if let Some(value) = outer(name) {
                reader.budget.charge(value.len())?;
                variables.insert(name.to_owned(), value.to_owned());
            } else {
                reader.missing.note_definition(name, name);
            }
            continue;
        };

        let lookup = |name: &str| outer(name).or_else(|| variables.get(name).map(String::as_str));
        let mut interpolator = Interpolator::new(&lookup, &reader.budget);
        let value = interpolator
            .text(&template)
            .map_err(|fault| fault.with_line(line).in_file(path))?;

        let references = interpolator.references;
        if let Some(missing) = reader.missing.behind(&references.set) {
            reader.missing.note_definition(name, &missing);
        }

        for unset in references.unset {
            // A name with lowercase letters is more likely the rest of a password, which must not be printed.
            let unset = if unset.contains(char::is_lowercase) {
                "..."
            } else {
                &unset
            };
            reader.missing.note_definition(name, unset);
            reader.warn(format!(
                "{path}:{line}: the value of {name} loses ${unset}, as that variable is not set; set it, or put the \
                 value in single quotes"
            ));
        }

        variables.insert(name.to_owned(), value);
    }
    Ok(())
}

fn is_variable_name(name: &str) -> bool {
    !name.is_empty()
        && name
            .chars()
            .all(|char| char.is_alphanumeric() || "_.-[]".contains(char))
}

fn is_blank(char: char) -> bool {
    char.is_whitespace() && char != '\n'
}

fn split_line(text: &str) -> (&str, &str) {
    text.split_at(text.find('\n').unwrap_or(text.len()))
}

/// Returns the value at the start of `text` as a template, and the rest. Returns `None` if its quote is not closed.
fn split_value(text: &str) -> Option<(String, &str)> {
    let mut chars = text.chars();
    let Some(quote @ ('"' | '\'')) = chars.next() else {
        let (line, rest) = split_line(text);
        return Some((line.split(" #").next()?.trim_end().to_owned(), rest));
    };

    let mut value = String::new();
    loop {
        match chars.next()? {
            char if char == quote => break,
            '\\' => match chars.next()? {
                char if char == quote => value.push(quote),
                char if quote == '"' => unescape(char, &mut chars, &mut value),
                char => value.extend(['\\', char]),
            },
            char => value.push(char),
        }
    }

    // Single quotes turn off interpolation.
    if quote == '\'' {
        value = value.replace('$', "$$");
    }
    Some((value, chars.as_str()))
}

/// Appends the value of a backslash followed by `escaped` inside double quotes.
fn unescape(escaped: char, rest: &mut std::str::Chars<'_>, value: &mut String) {
    let octal = rest
        .as_str()
        .get(..3)
        .and_then(|digits| u8::from_str_radix(digits, 8).ok());

    match (escaped, octal) {
        ('a', _) => value.push('\u{7}'),
        ('b', _) => value.push('\u{8}'),
        ('f', _) => value.push('\u{c}'),
        ('n', _) => value.push('\n'),
        ('r', _) => value.push('\r'),
        ('t', _) => value.push('\t'),
        ('v', _) => value.push('\u{b}'),
        ('\\', _) => value.push('\\'),
        ('$', _) => value.push_str("$$"),
        ('0', Some(code)) => {
            value.push(code.into());
            rest.nth(2);
        }
        (other, _) => value.extend(['\\', other]),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse(text: &str) -> Result<Variables, Fault> {
        let read_file = |_: &str| Ok(text.into());
        let mut variables = Variables::new();
        read(
            &Reader::new(&read_file),
            "/.env",
            &|name| (name == "HOME").then_some("/root"),
            &mut variables,
        )?;
        Ok(variables)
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
        assert_eq!(
            variables
                .iter()
                .map(|(name, value)| (&**name, &**value))
                .collect::<Vec<_>>(),
            want
        );
        for (text, line, want) in [
            ("A=1\nB C=2", 2, "'B C' is not a variable name"),
            (
                "A=\"1\n2\"\n\nB='x",
                4,
                "the quote in the value of B is not closed",
            ),
            ("A=1\n=2", 2, "'' is not a variable name"),
            ("A=${", 1, "invalid interpolation format"),
        ] {
            let fault = parse(text).unwrap_err();
            assert!(
                fault.line == line && fault.reason.contains(want),
                "{text}: {fault:?}"
            );
        }
    }

    proptest! {
        #[test]
        fn no_text_makes_it_panic(text in "[A=:'\"\\\\$#é \n{}]{0,24}") {
            let _ = parse(&text);
        }
    }
}
