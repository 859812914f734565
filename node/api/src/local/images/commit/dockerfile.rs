//! Parses the Dockerfile instructions of `--change`. Pure. Source: Dockerfile reference.

use std::iter::Peekable;
use std::str::Chars;

use serde_json::json;

use super::config::ImageConfig;
use crate::local::containers::request::StringOrList;

/// Upper bound on the bytes of all words of an instruction, with its variables replaced.
const WORDS_BYTES_MAX: usize = 64 << 10;

/// Returns the configuration that the instructions set. They may refer to the environment and working directory of
/// `base`.
pub(super) fn parse<'a>(
    lines: impl Iterator<Item = &'a str>,
    base: &ImageConfig,
) -> Result<ImageConfig, String> {
    let mut set = ImageConfig::default();
    for line in lines
        .map(str::trim)
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
    {
        apply(line, base, &mut set).map_err(|why| format!("invalid change '{line}': {why}"))?;
    }
    Ok(set)
}

fn apply(line: &str, base: &ImageConfig, set: &mut ImageConfig) -> Result<(), String> {
    let (instruction, rest) = line
        .split_once(char::is_whitespace)
        .ok_or("it needs an argument")?;
    let rest = rest.trim();
    let listed = serde_json::from_str::<Vec<String>>(rest).ok();
    let command = || {
        StringOrList::Many(
            listed
                .clone()
                .unwrap_or_else(|| ["/bin/sh", "-c", rest].map(String::from).into()),
        )
    };
    let words = expand_words(rest, &|name| {
        set.env_var(name)
            .or(base.env_var(name))
            .unwrap_or_default()
            .to_owned()
    });
    match &*instruction.to_ascii_uppercase() {
        "CMD" => set.cmd = Some(command()),
        "ENTRYPOINT" => set.entrypoint = Some(command()),
        "ONBUILD" => set.on_build.push(rest.to_owned()),
        "USER" => set.user = words?.join(" "),
        "STOPSIGNAL" => set.stop_signal = words?.join(" "),
        "WORKDIR" => {
            let from = if set.working_dir.is_empty() {
                &base.working_dir
            } else {
                &set.working_dir
            };
            set.working_dir = std::path::Path::new("/")
                .join(from)
                .join(words?.join(" "))
                .display()
                .to_string();
        }
        "ENV" => set.env.extend(
            parse_pairs(words?)?
                .into_iter()
                .map(|(name, value)| format!("{name}={value}")),
        ),
        "LABEL" => set.labels.extend(parse_pairs(words?)?),
        "VOLUME" => set.volumes.extend(
            listed
                .map_or(words, Ok)?
                .into_iter()
                .map(|path| (path, json!({}))),
        ),
        "EXPOSE" => {
            for word in words? {
                set.exposed_ports.extend(
                    parse_ports(&word)
                        .ok_or(format!("{word} is not a valid port"))?
                        .map(|port| (port, json!({}))),
                );
            }
        }
        _ => return Err(
            "use CMD, ENTRYPOINT, ENV, EXPOSE, LABEL, ONBUILD, STOPSIGNAL, USER, VOLUME or WORKDIR"
                .into(),
        ),
    }
    Ok(())
}

/// Reads `NAME=VALUE…`, or one name with the rest as its value.
fn parse_pairs(words: Vec<String>) -> Result<Vec<(String, String)>, String> {
    match &*words {
        [name, value @ ..] if !name.contains('=') && !value.is_empty() => {
            Ok(vec![(name.clone(), value.join(" "))])
        }
        words => {
            let pair = |word: &String| {
                let (name, value) = word.split_once('=').filter(|(name, _)| !name.is_empty())?;
                Some((name.to_owned(), value.to_owned()))
            };
            words
                .iter()
                .map(pair)
                .collect::<Option<_>>()
                .ok_or_else(|| "expected NAME=VALUE".to_owned())
        }
    }
}

/// Returns each port of `PORT[-PORT][/PROTOCOL]`; `None` if the word has another form.
fn parse_ports(word: &str) -> Option<impl Iterator<Item = String>> {
    let (numbers, protocol) = word.split_once('/').unwrap_or((word, "tcp"));
    let protocol = ["tcp", "udp", "sctp"]
        .into_iter()
        .find(|known| known.eq_ignore_ascii_case(protocol))?;
    let (first, last) = numbers.split_once('-').unwrap_or((numbers, numbers));
    let numbers = Some(first.parse::<u16>().ok()?..=last.parse().ok()?)
        .filter(|numbers| !numbers.is_empty())?;
    Some(numbers.map(move |number| format!("{number}/{protocol}")))
}

/// Splits a text as a shell does, and replaces `$NAME` and `${NAME}`.
fn expand_words(text: &str, value_of: &dyn Fn(&str) -> String) -> Result<Vec<String>, String> {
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
            ('$', None | Some('"')) => {
                parse_variable(&mut rest)?.map_or_else(|| "$".to_owned(), |name| value_of(&name))
            }
            _ => next.into(),
        };
        bytes += part.len();
        if bytes > WORDS_BYTES_MAX {
            return Err(format!("it has more than {WORDS_BYTES_MAX} bytes"));
        }
        word.get_or_insert_default().push_str(&part);
    }
    quote.map_or_else(
        || Ok(words.into_iter().chain(word).collect()),
        |open| Err(format!("a {open} is not closed")),
    )
}

/// Reads the name after a `$`; `None` if there is none.
fn parse_variable(rest: &mut Peekable<Chars<'_>>) -> Result<Option<String>, String> {
    let has_braces = rest.next_if_eq(&'{').is_some();
    let name: String =
        std::iter::from_fn(|| rest.next_if(|next| next.is_alphanumeric() || *next == '_'))
            .collect();
    if has_braces && rest.next() != Some('}') {
        return Err("write variables as $NAME or ${NAME}".to_owned());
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
        defaults.merge(parse(lines.lines(), &defaults)?);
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
