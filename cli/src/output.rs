//! Shared flags and output formats of all listings: table, JSON or a template.

use std::collections::BTreeMap;
use std::io::{self, Write};

use serde::Serialize;
use serde_json::Value;

use crate::error::CliError;
use crate::filter::Filter;
use crate::table;
use shoal_template::{Template, TemplateError};

/// Length of a shortened identifier.
pub(crate) const SHORT_ID_CHARS: usize = 12;

/// Flags of a listing.
#[derive(Debug, clap::Args)]
pub(crate) struct ListArgs {
    /// Only display IDs
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Do not truncate output
    #[arg(long)]
    pub(crate) no_trunc: bool,
    /// Filter output based on conditions provided
    #[arg(short, long, value_name = "KEY=VALUE")]
    pub(crate) filter: Vec<Filter>,
    /// Format output: 'table', 'table TEMPLATE', 'json', or a Go template
    #[arg(long, default_value = TABLE, value_name = "FORMAT")]
    pub(crate) format: String,
}

impl ListArgs {
    /// Returns true if only identifiers are printed. As in Docker's client, `--format` overrides `--quiet`.
    pub(crate) fn is_quiet(&self) -> bool {
        self.quiet && self.format == TABLE
    }
}

/// The default format of a listing.
pub(crate) const TABLE: &str = "table";

/// The columns of a listing.
pub(crate) struct Listing {
    /// Template of a table row.
    pub(crate) table: &'static str,
    /// Fields of a row, each with its heading.
    pub(crate) headings: &'static [(&'static str, &'static str)],
}

impl Listing {
    /// Formats rows according to `format`: as a table, as JSON or with a template.
    pub(crate) fn render<R: Serialize>(
        &self,
        rows: &[R],
        format: &str,
    ) -> Result<String, CliError> {
        let (template, is_table) = match format.strip_prefix(TABLE) {
            Some("") => (self.table, true),
            Some(template) if template.starts_with(char::is_whitespace) => {
                (template.trim_matches(' '), true)
            }
            _ if matches!(format, "json" | "{{json .}}") => return json_lines(rows),
            _ => (format.trim_matches(' '), false),
        };
        let template = Template::parse(&template.replace("\\t", "\t").replace("\\n", "\n"))?;

        let mut text = String::new();
        if is_table {
            let headings: Value = self
                .headings
                .iter()
                .map(|(field, heading)| (*field, Value::from(*heading)))
                .collect();
            text.push_str(&template.execute_headings(&headings)?);
            text.push('\n');
        }
        for row in rows {
            let row =
                serde_json::to_value(row).map_err(|error| CliError::Failed(error.to_string()))?;
            let line = template
                .execute(&row, &|_, _| None)
                .map_err(|error| self.explain(error))?;
            text.push_str(&line);
            text.push('\n');
        }

        Ok(if is_table { table::align(&text) } else { text })
    }

    /// If the template uses an unknown field, adds the names of the existing fields to its error.
    fn explain(&self, error: TemplateError) -> CliError {
        if !error.is_unknown_field() {
            return error.into();
        }

        let fields: Vec<String> = self
            .headings
            .iter()
            .map(|(field, _)| format!(".{field}"))
            .collect();
        CliError::Failed(format!(
            "{}; the fields are {}",
            CliError::from(error),
            fields.join(" ")
        ))
    }
}

/// Prints data to standard output. Exits quietly if the reader has closed it.
pub(crate) fn print(text: &str) -> Result<(), CliError> {
    let mut stdout = io::stdout().lock();
    let result = stdout
        .write_all(text.as_bytes())
        .and_then(|()| stdout.flush());
    written(result)
}

/// Prints lines to standard error.
pub(crate) fn warn(warnings: &[String]) {
    for warning in warnings {
        eprintln!("{}", crate::table::printable(warning));
    }
}

/// Converts the result of a write to standard output or error.
pub(crate) fn written(result: io::Result<()>) -> Result<(), CliError> {
    match result {
        Ok(()) => Ok(()),
        // Shells expect this exit status from a process that was killed by SIGPIPE.
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => std::process::exit(141),
        Err(error) => Err(CliError::Failed(format!("failed to write: {error}"))),
    }
}

/// Formats objects as JSON, one per line.
pub(crate) fn json_lines<T: Serialize>(rows: &[T]) -> Result<String, CliError> {
    let mut text = String::new();
    for row in rows {
        let line =
            serde_json::to_string(row).map_err(|error| CliError::Failed(error.to_string()))?;
        text.push_str(&line);
        text.push('\n');
    }
    Ok(text)
}

/// Formats a JSON array with an indentation of four, as Docker's `inspect` does.
pub(crate) fn json_pretty(values: &[serde_json::Value]) -> Result<String, CliError> {
    let mut bytes = Vec::new();
    let formatter = serde_json::ser::PrettyFormatter::with_indent(b"    ");
    let mut serializer = serde_json::Serializer::with_formatter(&mut bytes, formatter);
    values
        .serialize(&mut serializer)
        .map_err(|error| CliError::Failed(error.to_string()))?;
    bytes.push(b'\n');
    String::from_utf8(bytes).map_err(|error| CliError::Failed(error.to_string()))
}

/// Shortens an identifier to [`SHORT_ID_CHARS`], without a `sha256:` prefix.
pub(crate) fn short_id(id: &str) -> &str {
    let id = id.trim_prefix("sha256:");
    id.get(..SHORT_ID_CHARS).unwrap_or(id)
}

/// Shortens a string to `chars` characters, the last of which is an ellipsis.
pub(crate) fn ellipsis(text: &str, chars: usize) -> String {
    if text.chars().count() <= chars {
        return text.to_owned();
    }
    text.chars()
        .take(chars.saturating_sub(1))
        .chain(['…'])
        .collect()
}

/// Returns a string with its first letter in upper case.
pub(crate) fn capital(text: &str) -> String {
    let mut chars = text.chars();
    match chars.next() {
        Some(first) => first.to_uppercase().chain(chars).collect(),
        None => String::new(),
    }
}

/// Returns an ID as listings show it: shortened, unless `--no-trunc` is given.
pub(crate) fn listed_id(id: &str, no_trunc: bool) -> String {
    if no_trunc {
        id.to_owned()
    } else {
        short_id(id).to_owned()
    }
}

/// Returns labels as listings show them: comma-separated `NAME=VALUE` pairs.
pub(crate) fn listed_labels(labels: &BTreeMap<String, String>) -> String {
    let pairs: Vec<String> = labels
        .iter()
        .map(|(name, value)| format!("{name}={value}"))
        .collect();
    pairs.join(",")
}

/// Prints one line of data, without the control characters that names from the cluster may have.
pub(crate) fn print_line(line: &str) -> Result<(), CliError> {
    print(&format!("{}\n", crate::table::printable(line)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_are_cut_as_docker_cuts_them() {
        assert_eq!(
            ellipsis("no suitable node (scheduling constraints", 30),
            "no suitable node (scheduling …"
        );
        assert_eq!(ellipsis("short", 30), "short");
        assert_eq!(short_id("sha256:6ded1c4b78b0807eeafc"), "6ded1c4b78b0");
        assert_eq!(capital("running"), "Running");
    }

    const LISTING: Listing = Listing {
        table: r"{{.ID}} {{if .Self}}*{{else}} {{end}}\t{{.Name}}",
        headings: &[("ID", "ID"), ("Self", ""), ("Name", "NAME")],
    };

    fn render(format: &str) -> Result<String, CliError> {
        let row = |id, name, is_self| serde_json::json!({"ID": id, "Name": name, "Self": is_self});
        LISTING.render(&[row("a1", "one", true), row("b2", "two", false)], format)
    }

    #[test]
    fn listings_take_dockers_formats() {
        for (format, want) in [
            ("table", "ID        NAME\na1 *      one\nb2        two\n"),
            (
                r"table {{.Name}}\t{{upper .ID}}",
                "NAME      ID\none       A1\ntwo       B2\n",
            ),
            (r"{{.Name}}\t{{.ID}}\n", "one\ta1\n\ntwo\tb2\n\n"),
            ("  {{json .Self}} ", "true\nfalse\n"),
            (
                "json",
                "{\"ID\":\"a1\",\"Name\":\"one\",\"Self\":true}\n{\"ID\":\"b2\",\"Name\":\"two\",\"Self\":false}\n",
            ),
            ("tables", "tables\ntables\n"),
        ] {
            assert_eq!(render(format).unwrap(), want, "{format}");
        }
    }

    #[test]
    fn a_field_that_is_not_there_is_answered_with_those_that_are() {
        let error = render("{{.Nope}}").unwrap_err();
        assert_eq!(error.exit_status(), 1);
        assert!(
            error
                .to_string()
                .ends_with("there is no such field; the fields are .ID .Self .Name"),
            "{error}"
        );
        let error = render("{{.ID").unwrap_err();
        assert_eq!(
            error.to_string(),
            "template parsing error: template: :1: unclosed action"
        );
        assert_eq!(error.exit_status(), 1);
    }
}
