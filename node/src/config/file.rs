//! Loads the daemon's configuration. The order of precedence is: flag, environment variable, configuration file,
//! default.
//!
//! The file's keys are the long names of the flags. Its values go through the parser of the flags, so they have the
//! same meaning and the same errors, which also name the line.

use std::any::TypeId;
use std::ffi::OsString;
use std::fmt::Write as _;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command, FromArgMatches};
use shoal_protocol::text::units::Bytes;
use toml::de::{DeTable, DeValue};

use super::{Config, Retention};

/// Configuration file that is read if it exists and no other one is named.
pub const FILE_DEFAULT: &str = "/etc/shoal/shoald.toml";

/// Maximum size of the configuration file in bytes; a larger file is refused.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Flags that apply to a single invocation, which the file cannot set.
const NOT_IN_FILE: [&str; 5] = ["config", "validate", "check", "help", "version"];

/// An error in loading the configuration.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The command line is invalid or asks for help.
    #[error(transparent)]
    CommandLine(clap::Error),
    /// The file could not be read.
    #[error("failed to read {}: {source}", path.display())]
    Unreadable { path: PathBuf, source: io::Error },
    /// A line of the file is invalid.
    #[error("{}:{line}: {reason}", path.display())]
    Line {
        path: PathBuf,
        /// Line number, counted from 1.
        line: usize,
        reason: String,
    },
    /// Settings exclude each other or need another one.
    #[error("{0}")]
    Conflict(String),
}

/// The configuration, with the origin of each setting.
#[derive(Debug)]
pub struct Loaded {
    pub config: Config,
    command: Command,
    matches: ArgMatches,
    entries: Vec<Entry>,
    /// Keys in the file that this version does not know. They may be left over from a later version, after a downgrade.
    pub unknown: Vec<LoadError>,
    path: Option<PathBuf>,
}

/// A setting in the file.
#[derive(Debug)]
struct Entry {
    key: String,
    line: usize,
    /// The setting as arguments of the command line.
    arguments: Vec<String>,
    /// True unless a flag or an environment variable overrides the setting.
    is_effective: bool,
}

/// Loads the configuration from the command line, the environment and the file. `command` has the flags of [`Config`];
/// the first argument is the name of the binary.
pub fn load(command: Command, arguments: Vec<OsString>) -> Result<Loaded, LoadError> {
    load_with_default(command, arguments, Path::new(FILE_DEFAULT))
}

fn load_with_default(
    command: Command,
    mut arguments: Vec<OsString>,
    default: &Path,
) -> Result<Loaded, LoadError> {
    let given = command
        .clone()
        .try_get_matches_from(&arguments)
        .map_err(LoadError::CommandLine)?;

    let path = match given.get_one::<PathBuf>("config") {
        Some(named) => Some(named.clone()),
        None if default.try_exists().unwrap_or(true) => Some(default.to_owned()),
        None => None,
    };
    let (mut entries, unknown) = match &path {
        Some(path) => read(&command, path)?,
        None => Default::default(),
    };

    for entry in &mut entries {
        let source = given.value_source(&id_of(&command, &entry.key));
        entry.is_effective = !matches!(
            source,
            Some(ValueSource::CommandLine | ValueSource::EnvVariable)
        );
        if entry.is_effective {
            arguments.extend(entry.arguments.iter().map(OsString::from));
        }
    }

    let matches = command
        .clone()
        .try_get_matches_from(&arguments)
        .map_err(|error| locate_error(error, &entries, path.as_deref()))?;
    let config = Config::from_arg_matches(&matches).map_err(LoadError::CommandLine)?;
    config
        .validate()
        .map_err(|error| LoadError::Conflict(error.to_string()))?;

    Ok(Loaded {
        config,
        command,
        matches,
        entries,
        unknown,
        path,
    })
}

/// Adds the file and line to a parse error that mentions a setting from the file.
fn locate_error(error: clap::Error, entries: &[Entry], path: Option<&Path>) -> LoadError {
    let text = error.to_string();
    let words: Vec<&str> = text
        .split(|c: char| c.is_whitespace() || c == '\'')
        .collect();
    let mentioned = entries
        .iter()
        .find(|entry| entry.is_effective && words.contains(&format!("--{}", entry.key).as_str()));

    let (Some(Entry { key, line, .. }), Some(path)) = (mentioned, path) else {
        return LoadError::CommandLine(error);
    };
    let reason = first_line(&error);
    LoadError::Conflict(format!(
        "{reason}\n{key} is set in {}:{line}",
        path.display()
    ))
}

/// Reads the file. Returns its settings, and an error for each unknown key. A misspelled key fails the whole file.
fn read(command: &Command, path: &Path) -> Result<(Vec<Entry>, Vec<LoadError>), LoadError> {
    let text = read_text(path).map_err(|source| LoadError::Unreadable {
        path: path.to_owned(),
        source,
    })?;
    let table = DeTable::parse(&text).map_err(|error| {
        let offset = error.span().map_or(0, |span| span.start);
        line_error(path, line_number(&text, offset), error.message().to_owned())
    })?;

    let mut entries = Vec::new();
    let mut unknown = Vec::new();
    for (key, value) in table.get_ref() {
        let line = line_number(&text, key.span().start);
        let name = key.get_ref();
        let Some(argument) = find_setting(command, name) else {
            if let Some(meant) = suggest_key(command, name) {
                let reason = format!("unknown key '{name}': did you mean '{meant}'?");
                return Err(line_error(path, line, reason));
            }
            let reason = format!("unknown key '{name}': keys are the long names of shoald's flags");
            unknown.push(line_error(path, line, reason));
            continue;
        };

        let arguments = arguments(argument, value.get_ref())
            .map_err(|reason| line_error(path, line, reason))?;
        check(command, &arguments).map_err(|reason| line_error(path, line, reason))?;
        entries.push(Entry {
            key: name.to_string(),
            line,
            arguments,
            is_effective: false,
        });
    }

    entries.sort_by_key(|entry| entry.line);
    Ok((entries, unknown))
}

fn read_text(path: &Path) -> io::Result<String> {
    let length = fs::metadata(path)?.len();
    if length > FILE_BYTES_MAX {
        return Err(io::Error::other(format!(
            "it has {length} bytes, more than {FILE_BYTES_MAX}"
        )));
    }

    let bytes = fs::read(path)?;
    Ok(shoal_protocol::text::encoding::decode(&bytes)?.into_owned())
}

/// Returns the number of the line that contains a byte offset, counted from 1.
fn line_number(text: &str, offset: usize) -> usize {
    let before = &text.as_bytes()[..offset.min(text.len())];
    before.iter().filter(|byte| **byte == b'\n').count() + 1
}

fn line_error(path: &Path, line: usize, reason: String) -> LoadError {
    LoadError::Line {
        path: path.to_owned(),
        line,
        reason,
    }
}

/// Returns the flags that the file may set.
fn settings(command: &Command) -> impl Iterator<Item = &Arg> {
    command.get_arguments().filter(|argument| {
        argument
            .get_long()
            .is_some_and(|long| !NOT_IN_FILE.contains(&long))
    })
}

fn find_setting<'a>(command: &'a Command, key: &str) -> Option<&'a Arg> {
    settings(command).find(|argument| argument.get_long() == Some(key))
}

/// Suggests the correct key for one that is written with underscores or with dockerd's name.
fn suggest_key<'a>(command: &'a Command, key: &str) -> Option<&'a str> {
    let dashed = key.to_lowercase().replace('_', "-");
    // Docker's configuration file has plural names for lists, such as `hosts`.
    let singular = dashed.trim_end_matches('s');

    find_setting_or_alias(command, &dashed)
        .or_else(|| find_setting_or_alias(command, singular))
        .and_then(Arg::get_long)
}

fn find_setting_or_alias<'a>(command: &'a Command, name: &str) -> Option<&'a Arg> {
    find_setting(command, name).or_else(|| {
        settings(command).find(|argument| {
            argument
                .get_all_aliases()
                .is_some_and(|aliases| aliases.contains(&name))
        })
    })
}

fn id_of(command: &Command, key: &str) -> String {
    match find_setting(command, key) {
        Some(argument) => argument.get_id().to_string(),
        None => key.to_owned(),
    }
}

fn is_boolean(argument: &Arg) -> bool {
    argument.get_value_parser().type_id() == TypeId::of::<bool>()
}

fn is_number(argument: &Arg) -> bool {
    let integers = [
        TypeId::of::<u8>(),
        TypeId::of::<u16>(),
        TypeId::of::<u32>(),
        TypeId::of::<u64>(),
        TypeId::of::<usize>(),
    ];
    integers
        .iter()
        .any(|integer| argument.get_value_parser().type_id() == *integer)
}

/// Returns true for sizes and durations, which have a unit unless they are 0 or a number of bytes.
fn is_quantity(argument: &Arg) -> bool {
    let parsed = argument.get_value_parser().type_id();
    parsed == TypeId::of::<Bytes>() || parsed == TypeId::of::<Retention>()
}

fn is_list(argument: &Arg) -> bool {
    matches!(argument.get_action(), ArgAction::Append)
}

/// Translates a value of the file to arguments of the command line.
fn arguments(argument: &Arg, value: &DeValue<'_>) -> Result<Vec<String>, String> {
    let key = argument.get_long().unwrap_or_default();
    match value {
        DeValue::Boolean(on) if is_boolean(argument) => Ok(match argument.get_action() {
            ArgAction::SetTrue if *on => vec![format!("--{key}")],
            ArgAction::SetTrue => Vec::new(),
            _ => vec![format!("--{key}={on}")],
        }),
        other if is_boolean(argument) => Err(type_error(key, "true or false", other)),
        DeValue::Integer(number) if is_number(argument) || is_quantity(argument) => {
            match number.as_str().parse::<u64>() {
                Ok(whole) if number.radix() == 10 => Ok(vec![format!("--{key}={whole}")]),
                _ => Err(type_error(key, "a whole number", value)),
            }
        }
        // Version 0.4.0 accepted some numbers only in quotes.
        DeValue::String(text) if is_number(argument) && text.parse::<u64>().is_ok() => {
            Ok(vec![format!("--{key}={text}")])
        }
        other if is_number(argument) => Err(type_error(key, "a whole number", other)),
        DeValue::Array(values) if is_list(argument) => values
            .iter()
            .map(|value| list_argument(argument, key, value.get_ref()))
            .collect(),
        DeValue::String(text) => Ok(vec![format!("--{key}={text}")]),
        other if is_list(argument) => {
            Err(type_error(key, "a string or an array of strings", other))
        }
        other => Err(type_error(key, "a string", other)),
    }
}

/// Translates one element of an array to an argument of the command line.
fn list_argument(argument: &Arg, key: &str, value: &DeValue<'_>) -> Result<String, String> {
    let DeValue::String(text) = value else {
        return Err(type_error(key, "strings", value));
    };

    if let Some(delimiter) = argument.get_value_delimiter()
        && text.contains(delimiter)
    {
        return Err(format!(
            "'{text}' has a comma, which separates values of '{key}'"
        ));
    }
    Ok(format!("--{key}={text}"))
}

fn type_error(key: &str, expected: &str, value: &DeValue<'_>) -> String {
    format!(
        "'{key}' takes {expected}, not {}",
        with_article(value.type_str())
    )
}

fn with_article(kind: &str) -> String {
    let starts_with_vowel = kind.starts_with(['a', 'e', 'i', 'o', 'u']);
    let article = if starts_with_vowel { "an" } else { "a" };
    format!("{article} {kind}")
}

/// Parses one setting in isolation, so that any error can be attributed to it.
fn check(command: &Command, arguments: &[String]) -> Result<(), String> {
    let alone = command
        .clone()
        .mut_args(|argument| argument.env(None::<&str>));
    let program = std::iter::once("shoald".to_owned());
    alone
        .try_get_matches_from(program.chain(arguments.iter().cloned()))
        .map(drop)
        .map_err(|error| first_line(&error))
}

fn first_line(error: &clap::Error) -> String {
    let text = error.to_string();
    let line = text.lines().next().unwrap_or_default();
    line.trim_prefix("error: ").to_owned()
}

impl Loaded {
    /// Returns true if the configuration is only to be checked.
    pub fn is_check(&self) -> bool {
        self.config.validate || matches!(self.matches.try_get_one::<bool>("check"), Ok(Some(true)))
    }

    /// Returns the effective configuration in the format of the file, with the origin of each setting as a comment.
    pub fn effective(&self) -> String {
        let mut text = String::new();
        for argument in settings(&self.command) {
            let key = argument.get_long().unwrap_or_default();
            let origin = self.origin(argument, key);
            let value = match self.toml_values(argument).as_slice() {
                [] => None,
                values if is_list(argument) => Some(format!("[{}]", values.join(", "))),
                values => values.first().cloned(),
            };

            // Writing to a string cannot fail.
            let _ = match value {
                None => writeln!(text, "# {key} is not set"),
                Some(_) if argument.is_hide_env_values_set() => {
                    writeln!(text, "# {key} is set and not shown ({origin})")
                }
                Some(value) => writeln!(text, "{key} = {value} # {origin}"),
            };
        }
        text
    }

    /// Returns the values of a setting, each as a TOML literal.
    fn toml_values(&self, argument: &Arg) -> Vec<String> {
        let id = argument.get_id().as_str();
        if is_boolean(argument) {
            return match self.matches.get_one::<bool>(id) {
                Some(on) => vec![on.to_string()],
                None => Vec::new(),
            };
        }

        let raw = self.matches.get_raw(id).into_iter().flatten();
        if is_number(argument) {
            let numbers = raw.filter_map(|value| value.to_str()?.parse::<u64>().ok());
            numbers.map(|number| number.to_string()).collect()
        } else {
            raw.map(|value| quoted(&value.to_string_lossy())).collect()
        }
    }

    /// Returns where a setting comes from: a line of the file, a flag, an environment variable or the default.
    fn origin(&self, argument: &Arg, key: &str) -> String {
        let entry = self
            .entries
            .iter()
            .find(|entry| entry.is_effective && entry.key == key);
        if let (Some(entry), Some(path)) = (entry, &self.path) {
            return format!("{}:{}", path.display(), entry.line);
        }

        match self.matches.value_source(argument.get_id().as_str()) {
            Some(ValueSource::CommandLine) => "flag".to_owned(),
            Some(ValueSource::EnvVariable) => {
                let name = argument.get_env().unwrap_or_default();
                name.to_string_lossy().into_owned()
            }
            _ => "default".to_owned(),
        }
    }
}

/// Quotes a string for TOML. Its basic strings support all of JSON's escapes, but also require DEL to be escaped.
fn quoted(text: &str) -> String {
    serde_json::Value::from(text)
        .to_string()
        .replace('\u{7f}', "\\u007f")
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    /// Loads a file with this text. Only the named environment variables count, each for one flag.
    fn loaded(text: &str, flags: &[&str], variables: &[(&str, &str)]) -> Result<Loaded, String> {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("f.toml");
        fs::write(&path, text).unwrap();
        let command = Config::command().mut_args(|argument| argument.env(None::<&str>));
        let command = variables.iter().fold(command, |command, (id, name)| {
            command.mut_arg(id, |argument| argument.env((*name).to_owned()))
        });
        let arguments = ["shoald", "--config"].map(OsString::from).into_iter();
        let arguments = arguments
            .chain([path.clone().into_os_string()])
            .chain(flags.iter().map(OsString::from));
        let shown = |error: LoadError| {
            error
                .to_string()
                .replace(&path.display().to_string(), "f.toml")
        };
        load_with_default(command, arguments.collect(), Path::new("/nowhere")).map_err(shown)
    }

    #[test]
    fn flags_win_over_variables_over_the_file() {
        let text = "hostname = 'file'\ndriver = \"fake\"\nlog-level = 'debug'\nmulticast = false\ninit = true\n\
                    host = ['unix:///a', 'tcp://127.0.0.1']\nlabel = 'zone=a'\n";
        // A variable that cargo sets wherever this test runs.
        let variables = [
            ("log_level", "CARGO_PKG_NAME"),
            ("hostname", "CARGO_PKG_NAME"),
        ];
        let loaded = loaded(text, &["--hostname", "flag"], &variables).unwrap();
        let config = &loaded.config;
        assert_eq!(config.hostname.as_deref(), Some("flag"));
        assert_eq!(config.log_level, "shoal-node");
        assert_eq!(config.driver, super::super::DriverChoice::Fake);
        assert_eq!(
            (config.multicast, config.init, config.hosts.len()),
            (false, true, 2)
        );
        assert_eq!(config.engine_labels()["zone"], "a");
        let effective = loaded.effective().replace(
            &loaded.path.as_ref().unwrap().display().to_string(),
            "f.toml",
        );
        for line in [
            "hostname = \"flag\" # flag",
            "log-level = \"shoal-node\" # CARGO_PKG_NAME",
            "driver = \"fake\" # f.toml:2",
            "multicast = false # f.toml:4",
            "host = [\"unix:///a\", \"tcp://127.0.0.1\"] # f.toml:6",
            "log-format = \"text\" # default",
            "# publish-addr is not set",
        ] {
            assert!(
                effective.lines().any(|one| one == line),
                "{line}\n{effective}"
            );
        }
    }

    #[test]
    fn printed_configuration_loads_as_the_same_configuration() {
        let flags = [
            "--drain-timeout=7",
            "--label",
            "a=\u{7f}\"q\\,b=",
            "--driver=embedded",
            "--tls",
            "-H",
            "tcp://,unix:///s",
        ];
        let first = loaded("", &flags, &[]).unwrap();
        let second = loaded(&first.effective(), &[], &[]).unwrap();
        assert_eq!(
            format!("{:?}", second.config.labels),
            format!("{:?}", first.config.labels)
        );
        assert_eq!(second.config.hosts, first.config.hosts);
        assert_eq!(second.config.drain_timeout, 7);
        assert_eq!(
            (second.config.tls, second.config.driver),
            (true, first.config.driver)
        );
    }

    #[test]
    fn every_number_is_read_with_or_without_quotes_and_printed_without() {
        let peer = "join = 'seeds.example'\ncluster-secret-file = 'secret'";
        let command = Config::command();
        // Chosen by the help, so that a flag of an integer type that `is_number` lacks fails here.
        let has_number = |argument: &&Arg| {
            let names = argument.get_value_names().unwrap_or_default();
            names
                .iter()
                .any(|name| ["N", "NODES", "PERCENT", "PORT", "SECONDS"].contains(&name.as_str()))
        };
        let keys: Vec<_> = settings(&command)
            .filter(has_number)
            .filter_map(Arg::get_long)
            .collect();
        assert!(keys.contains(&"bootstrap-expect") && keys.contains(&"wireguard-port"));

        for key in keys {
            for value in ["7", "'7'"] {
                let text = format!("{key} = {value}\n{peer}");
                let printed = loaded(&text, &[], &[]).unwrap().effective();
                assert!(
                    printed.contains(&format!("{key} = 7 #")),
                    "{text}\n{printed}"
                );
            }
        }
    }

    #[test]
    fn a_size_or_a_time_of_zero_needs_no_quotes() {
        let config = loaded("log-archive-size = 0\nimage-retention = 0", &[], &[])
            .unwrap()
            .config;
        assert_eq!(config.log_archive_size.0, 0);
        assert_eq!(config.image_retention, Retention(None));
    }

    #[test]
    fn files_from_other_systems_are_read() {
        for text in [
            "\u{feff}hostname = 'a'\r\ninit = true\r\n",
            "hostname = 'a'\rinit = true\r",
        ] {
            let config = loaded(text, &[], &[]).unwrap().config;
            assert_eq!(
                (config.hostname.as_deref(), config.init),
                (Some("a"), true),
                "{text:?}"
            );
        }
    }

    #[test]
    fn a_secret_is_not_printed() {
        let loaded = loaded("token = 'SWMTKN-1-secret'\njoin = 'a'", &[], &[]).unwrap();
        assert!(!loaded.effective().contains("SWMTKN"));
        assert!(loaded.effective().contains("# token is set and not shown"));
    }

    #[test]
    fn mistakes_are_refused_with_their_line() {
        for (text, flags, want) in [
            (
                "\ndata_dir = '/a'",
                &[][..],
                "f.toml:2: unknown key 'data_dir': did you mean 'data-dir'?",
            ),
            (
                "hosts = []",
                &[],
                "f.toml:1: unknown key 'hosts': did you mean 'host'?",
            ),
            (
                "[tls]\nverify = true",
                &[],
                "f.toml:1: 'tls' takes true or false, not a table",
            ),
            (
                "multicast = 'no'",
                &[],
                "f.toml:1: 'multicast' takes true or false, not a string",
            ),
            (
                "#\n#\nhostname = 7",
                &[],
                "f.toml:3: 'hostname' takes a string, not an integer",
            ),
            (
                "drain-timeout = '60s'",
                &[],
                "f.toml:1: 'drain-timeout' takes a whole number, not a string",
            ),
            (
                "drain-timeout = 0",
                &[],
                "f.toml:1: invalid value '0' for '--drain-timeout <SECONDS>'",
            ),
            (
                "hostname = ['a']",
                &[],
                "f.toml:1: 'hostname' takes a string, not an array",
            ),
            (
                "host = ['unix:///a', 1]",
                &[],
                "f.toml:1: 'host' takes strings, not an integer",
            ),
            ("label = ['a=b,c']", &[], "f.toml:1: 'a=b,c' has a comma"),
            (
                "driver = 'podman'",
                &[],
                "f.toml:1: invalid value 'podman' for '--driver <DRIVER>'",
            ),
            (
                "\nlisten-addr = 'x'",
                &[],
                "f.toml:2: invalid value 'x' for '--listen-addr <IP:PORT>'",
            ),
            ("a = 1\na = 2", &[], "f.toml:2: duplicate key"),
            ("hostname =", &[], "f.toml:1: "),
            (
                "init = true",
                &["--join", "a", "--token", "b"],
                "init is set in f.toml:1",
            ),
            (
                "token-file = 'a'",
                &["--join", "a", "--token", "b"],
                "token-file is set in f.toml:1",
            ),
            ("tlsverify = true", &[], "--host names no tcp://HOST[:PORT]"),
        ] {
            let error = loaded(text, flags, &[]).err().unwrap_or_default();
            assert!(error.contains(want), "{text}: {error}");
        }
    }

    #[test]
    fn keys_of_a_later_version_are_named_and_skipped() {
        let loaded = loaded("x = 1\nhostname = 'a'\n[config]\nb = 1", &[], &[]).unwrap();
        assert_eq!(loaded.config.hostname.as_deref(), Some("a"));
        let warnings: Vec<String> = loaded.unknown.iter().map(ToString::to_string).collect();
        assert_eq!(warnings.len(), 2, "{warnings:?}");
        assert!(
            warnings
                .iter()
                .any(|text| text.contains("f.toml:1: unknown key 'x': keys are the long names")),
            "{warnings:?}"
        );
    }

    #[test]
    fn a_file_that_was_named_has_to_be_there() {
        let load = |flags: &[&str], default: &str| {
            let arguments = std::iter::once("shoald")
                .chain(flags.iter().copied())
                .map(OsString::from)
                .collect();
            load_with_default(Config::command(), arguments, Path::new(default))
        };
        let error = load(&["--config", "/nowhere/f.toml"], "/nowhere")
            .err()
            .unwrap();
        assert!(
            error
                .to_string()
                .contains("failed to read /nowhere/f.toml: No such file"),
            "{error}"
        );
        assert!(load(&[], "/nowhere").unwrap().entries.is_empty());
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("f.toml");
        fs::write(&path, "hostname = 'usual'").unwrap();
        assert_eq!(
            load(&[], path.to_str().unwrap())
                .unwrap()
                .config
                .hostname
                .as_deref(),
            Some("usual")
        );
    }
}
