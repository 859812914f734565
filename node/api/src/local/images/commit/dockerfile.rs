//! Parses the Dockerfile instructions of `--change`. Pure. Source: Dockerfile reference.

use std::iter::Peekable;
use std::path::Path;
use std::str::Chars;

use serde_json::json;

use super::config::ImageConfig;
use crate::local::containers::request::StringOrList;

/// Upper bound on the bytes of all words of an instruction, after variable expansion.
const WORDS_BYTES_MAX: usize = 64 << 10;

/// An instruction that cannot be applied.
#[derive(Debug, thiserror::Error)]
#[error("invalid change '{line}': {reason}")]
pub(super) struct InvalidChange {
    line: String,
    reason: InstructionError,
}

#[derive(Debug, thiserror::Error)]
enum InstructionError {
    #[error("it needs an argument")]
    MissingArgument,
    #[error(
        "use CMD, ENTRYPOINT, ENV, EXPOSE, LABEL, ONBUILD, STOPSIGNAL, USER, VOLUME or WORKDIR"
    )]
    Unsupported,
    #[error("{0} is not a valid port")]
    InvalidPort(String),
    #[error("expected NAME=VALUE")]
    InvalidPair,
    #[error("it expands to more than {WORDS_BYTES_MAX} bytes")]
    TooLong,
    #[error("the quote {0} is not closed")]
    UnclosedQuote(char),
    #[error("write variables as $NAME or ${{NAME}}")]
    InvalidVariable,
}

/// Returns the configuration that the instructions set. They may refer to the environment and working directory of
/// `base`.
pub(super) fn parse<'a>(
    lines: impl Iterator<Item = &'a str>,
    base: &ImageConfig,
) -> Result<ImageConfig, InvalidChange> {
    let mut config = ImageConfig::default();
    for line in lines.map(str::trim) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        apply(line, base, &mut config).map_err(|reason| InvalidChange {
            line: line.to_owned(),
            reason,
        })?;
    }
    Ok(config)
}

fn apply(line: &str, base: &ImageConfig, config: &mut ImageConfig) -> Result<(), InstructionError> {
    let (instruction, arguments) = line
        .split_once(char::is_whitespace)
        .ok_or(InstructionError::MissingArgument)?;
    let arguments = arguments.trim();

    // An error counts only for the instructions that use `words`.
    let words = expand_words(arguments, &|name| {
        let value = config.env_var(name).or(base.env_var(name));
        value.unwrap_or_default().to_owned()
    });

    match &*instruction.to_ascii_uppercase() {
        "CMD" => config.cmd = Some(parse_command(arguments)),
        "ENTRYPOINT" => config.entrypoint = Some(parse_command(arguments)),
        "ONBUILD" => config.on_build.push(arguments.to_owned()),
        "USER" => config.user = words?.join(" "),
        "STOPSIGNAL" => config.stop_signal = words?.join(" "),
        "WORKDIR" => {
            let current = if config.working_dir.is_empty() {
                &base.working_dir
            } else {
                &config.working_dir
            };
            let path = Path::new("/").join(current).join(words?.join(" "));
            config.working_dir = path.display().to_string();
        }
        "ENV" => {
            for (name, value) in parse_pairs(&words?)? {
                config.env.push(format!("{name}={value}"));
            }
        }
        "LABEL" => config.labels.extend(parse_pairs(&words?)?),
        "VOLUME" => {
            let paths = match parse_json_list(arguments) {
                Some(paths) => paths,
                None => words?,
            };
            config
                .volumes
                .extend(paths.into_iter().map(|path| (path, json!({}))));
        }
        "EXPOSE" => {
            for word in words? {
                let ports = parse_ports(&word)
                    .ok_or_else(|| InstructionError::InvalidPort(word.clone()))?;
                config
                    .exposed_ports
                    .extend(ports.map(|port| (port, json!({}))));
            }
        }
        _ => return Err(InstructionError::Unsupported),
    }
    Ok(())
}

/// Parses a command in exec form (a JSON list) or in shell form.
fn parse_command(arguments: &str) -> StringOrList {
    let words = parse_json_list(arguments)
        .unwrap_or_else(|| ["/bin/sh", "-c", arguments].map(String::from).into());
    StringOrList::Many(words)
}

fn parse_json_list(arguments: &str) -> Option<Vec<String>> {
    serde_json::from_str(arguments).ok()
}

/// Parses `NAME=VALUE…`, or one name with the rest as its value.
fn parse_pairs(words: &[String]) -> Result<Vec<(String, String)>, InstructionError> {
    if let [name, value @ ..] = words
        && !name.contains('=')
        && !value.is_empty()
    {
        return Ok(vec![(name.clone(), value.join(" "))]);
    }

    words
        .iter()
        .map(|word| match word.split_once('=') {
            None | Some(("", _)) => Err(InstructionError::InvalidPair),
            Some((name, value)) => Ok((name.to_owned(), value.to_owned())),
        })
        .collect()
}

/// Returns each port of `PORT[-PORT][/PROTOCOL]`; `None` if the word has another form.
fn parse_ports(word: &str) -> Option<impl Iterator<Item = String>> {
    let (numbers, protocol) = word.split_once('/').unwrap_or((word, "tcp"));
    let protocol = ["tcp", "udp", "sctp"]
        .into_iter()
        .find(|known| known.eq_ignore_ascii_case(protocol))?;

    let (first, last) = numbers.split_once('-').unwrap_or((numbers, numbers));
    let numbers = first.parse::<u16>().ok()?..=last.parse().ok()?;
    if numbers.is_empty() {
        return None;
    }
    Some(numbers.map(move |number| format!("{number}/{protocol}")))
}

/// Splits text into words as a shell does, and expands `$NAME` and `${NAME}`.
fn expand_words(
    text: &str,
    value_of: &dyn Fn(&str) -> String,
) -> Result<Vec<String>, InstructionError> {
    let mut words = Vec::new();
    let mut word = None::<String>;
    let mut quote = None;
    let mut bytes = 0;

    let mut rest = text.chars().peekable();
    while let Some(next) = rest.next() {
        let part = match (next, quote) {
            (blank, None) if blank.is_whitespace() => {
                words.extend(word.take());
                continue;
            }
            ('"' | '\'', None) => {
                quote = Some(next);
                String::new()
            }
            (_, Some(open)) if next == open => {
                quote = None;
                String::new()
            }
            ('\\', None) => rest.next().into_iter().collect(),
            ('\\', Some('"')) => rest
                .next_if(|next| matches!(next, '"' | '$' | '\\'))
                .unwrap_or(next)
                .into(),
            ('$', None | Some('"')) => match parse_variable(&mut rest)? {
                Some(name) => value_of(&name),
                None => "$".to_owned(),
            },
            _ => next.into(),
        };

        bytes += part.len();
        if bytes > WORDS_BYTES_MAX {
            return Err(InstructionError::TooLong);
        }
        word.get_or_insert_default().push_str(&part);
    }

    if let Some(open) = quote {
        return Err(InstructionError::UnclosedQuote(open));
    }
    words.extend(word);
    Ok(words)
}

/// Reads the name after a `$`; `None` if there is none.
fn parse_variable(rest: &mut Peekable<Chars<'_>>) -> Result<Option<String>, InstructionError> {
    let has_braces = rest.next_if_eq(&'{').is_some();
    let name: String =
        std::iter::from_fn(|| rest.next_if(|next| next.is_alphanumeric() || *next == '_'))
            .collect();
    if has_braces && rest.next() != Some('}') {
        return Err(InstructionError::InvalidVariable);
    }
    Ok(Some(name).filter(|name| !name.is_empty()))
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    /// Returns the settings of an image after these instructions.
    fn apply_changes(lines: &str) -> Result<Value, String> {
        let base = json!({"Env": ["PATH=/bin", "A=0"], "Entrypoint": ["init"], "Cmd": ["-x"], "WorkingDir": "/srv"});
        let mut defaults = ImageConfig::parse(base)?;
        defaults.merge(parse(lines.lines(), &defaults).map_err(|error| error.to_string())?);
        Ok(defaults.into())
    }

    #[test]
    fn instructions_change_what_they_name() {
        for (lines, setting, want) in [
            (r#"CMD ["a", "b c"]"#, "Cmd", json!(["a", "b c"])),
            ("cmd echo 'it", "Cmd", json!(["/bin/sh", "-c", "echo 'it"])),
            ("CMD a", "Entrypoint", json!(["init"])),
            (r#"ENTRYPOINT ["other"]"#, "Cmd", Value::Null),
            ("ENTRYPOINT []", "Entrypoint", Value::Null),
            (
                "ENV PATH=/opt:$PATH\nENV A one ${PATH}",
                "Env",
                json!(["PATH=/opt:/bin", "A=one /opt:/bin"]),
            ),
            (
                r#"LABEL a="b \"c\" $A" d='$A' e=f\ $"#,
                "Labels",
                json!({"a": "b \"c\" 0", "d": "$A", "e": "f $"}),
            ),
            (
                "EXPOSE 80 53-54/UDP",
                "ExposedPorts",
                json!({"80/tcp": {}, "53/udp": {}, "54/udp": {}}),
            ),
            (
                "VOLUME /a /b\nVOLUME [\"/c d\"]",
                "Volumes",
                json!({"/a": {}, "/b": {}, "/c d": {}}),
            ),
            (
                "WORKDIR a\n\n# none\nWORKDIR b",
                "WorkingDir",
                json!("/srv/a/b"),
            ),
            ("USER 7:8", "User", json!("7:8")),
        ] {
            assert_eq!(apply_changes(lines).unwrap()[setting], want, "{lines}");
        }
    }

    #[test]
    fn invalid_instructions_are_rejected_with_a_reason() {
        let doubling = "ENV A=$A$A\n".repeat(40);
        for (lines, words) in [
            ("RUN true", "use CMD"),
            ("USER", "needs an argument"),
            ("ENV A", "NAME=VALUE"),
            ("ENV A='b", "not closed"),
            ("ENV A=${B:-c}", "$NAME"),
            ("EXPOSE 9-8", "not a valid port"),
            (&doubling, "more than"),
        ] {
            assert!(apply_changes(lines).unwrap_err().contains(words), "{lines}");
        }
    }
}
