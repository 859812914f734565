//! The command `shoal events`.

use std::fmt::Write;
use std::io::{self, IsTerminal};

use serde_json::{Value, json};
use shoal_template::Template;

use crate::client::Client;
use crate::error::{CliError, decode_error};
use crate::filter::{Filter, query};
use crate::lines::Lines;
use crate::output::print;
use crate::table::printable;
use crate::time;

/// Flags of `events`.
#[derive(Debug, clap::Args)]
pub(crate) struct EventsArgs {
    /// Filter output based on conditions provided
    #[arg(short, long, value_name = "KEY=VALUE")]
    filter: Vec<Filter>,
    /// Format output: 'json' (one object a line), or a Go template
    #[arg(long, value_name = "FORMAT")]
    format: Option<String>,
    /// Show all events created since timestamp
    #[arg(long, value_parser = time::api_since, value_name = "TIME")]
    since: Option<String>,
    /// Stream events until this timestamp
    #[arg(long, value_parser = time::api_timestamp, value_name = "TIME")]
    until: Option<String>,
}

/// The output format for events.
enum Format {
    Text,
    Json,
    Template(Template),
}

impl Format {
    fn parse(format: Option<&str>) -> Result<Self, CliError> {
        match format {
            None | Some("") => Ok(Self::Text),
            Some("json" | "{{json .}}") => Ok(Self::Json),
            Some(template) => Ok(Self::Template(Template::parse(template)?)),
        }
    }

    fn write(&self, line: &[u8]) -> Result<String, CliError> {
        let event: Value = serde_json::from_slice(line).map_err(decode_error)?;
        match self {
            Self::Text => Ok(text(&event)),
            Self::Json => Ok(format!("{event}\n")),
            Self::Template(template) => Ok(template.execute(&fields(&event), &absent)? + "\n"),
        }
    }
}

/// Prints events as they arrive.
pub(crate) async fn run(client: &Client, args: EventsArgs) -> Result<(), CliError> {
    let format = Format::parse(args.format.as_deref())?;
    let path = format!(
        "/events?tasks=1&{}{}{}",
        time_parameter("since", args.since.as_deref()),
        time_parameter("until", args.until.as_deref()),
        query(&args.filter)
    );

    let mut lines = Lines::new(client.stream(&path).await?);
    while let Some(line) = lines.next().await? {
        let text = format.write(&line)?;
        // A script that asks for a format gets the values unmodified.
        if args.format.is_some() && !io::stdout().is_terminal() {
            print(&text)?;
        } else {
            print(&printable(&text))?;
        }

        if let Some(error) = overflow(&line) {
            return Err(CliError::Failed(error));
        }
    }
    Ok(())
}

/// Returns `NAME=TIME&` for a query string, or an empty string if no time is given.
fn time_parameter(name: &str, time: Option<&str>) -> String {
    match time {
        Some(time) => format!("{name}={time}&"),
        None => String::new(),
    }
}

/// Returns the error of an overflow event, which the daemon sends before it drops a slow reader.
fn overflow(line: &[u8]) -> Option<String> {
    let event: Value = serde_json::from_slice(line).ok()?;
    if event["Type"] != "daemon" || event["Action"] != "overflow" {
        return None;
    }
    Some(str_or_empty(&event["Actor"]["Attributes"]["error"]).to_owned())
}

/// Formats an event as Docker's client does, in UTC.
fn text(event: &Value) -> String {
    let actor = &event["Actor"];
    let nanos = event["timeNano"].as_u64().unwrap_or_default();
    let mut line = format!(
        "{} {} {} {}",
        shoal_protocol::WallTime(nanos),
        str_or_empty(&event["Type"]),
        str_or_empty(&event["Action"]),
        str_or_empty(&actor["ID"])
    );

    let attributes = actor["Attributes"].as_object().into_iter().flatten();
    let attributes: Vec<String> = attributes
        .map(|(name, value)| format!("{name}={}", str_or_empty(value)))
        .collect();
    if !attributes.is_empty() {
        // Writing to a String cannot fail.
        let _ = write!(line, " ({})", attributes.join(", "));
    }

    line.push('\n');
    line
}

fn str_or_empty(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns the event with the field names that templates of Docker's client use.
fn fields(event: &Value) -> Value {
    json!({
        "Type": event["Type"],
        "Action": event["Action"],
        "Actor": event["Actor"],
        "Scope": event["scope"],
        "Time": event["time"],
        "TimeNano": event["timeNano"],
        "Status": event["Action"],
        "ID": event["Actor"]["ID"],
        "From": event["Actor"]["Attributes"].get("image").cloned().unwrap_or_else(|| json!("")),
    })
}

/// Lets a template name an attribute that the event does not have.
fn absent(parent: &str, _: &str) -> Option<Value> {
    (parent == "Attributes").then_some(Value::Null)
}

#[cfg(test)]
mod tests {
    use super::*;

    const EVENT: &[u8] = br#"{"Type":"service","Action":"update","Actor":{"ID":"abc","Attributes":{"name":"web","replicas.new":"3"}},"scope":"swarm","time":1795398718,"timeNano":1795398718057867389}"#;

    fn written(format: Option<&str>) -> Result<String, String> {
        Format::parse(format)
            .and_then(|format| format.write(EVENT))
            .map_err(|error| error.to_string())
    }

    #[test]
    fn events_are_written_as_docker_writes_them() {
        let line = "2026-11-23T01:51:58.057867389Z service update abc (name=web, replicas.new=3)\n";
        assert_eq!(written(None).unwrap(), line);
        assert_eq!(
            written(Some("{{.Scope}} {{.Type}} {{.Actor.Attributes.name}}")).unwrap(),
            "swarm service web\n"
        );
        assert_eq!(
            written(Some("{{.TimeNano}}{{.From}}{{.Actor.Attributes.image}}")).unwrap(),
            "1795398718057867389<no value>\n"
        );
        assert!(
            written(Some("json"))
                .unwrap()
                .contains(r#""scope":"swarm""#)
        );
        assert!(written(Some("{{.Nosuch}}")).is_err());
        assert!(Format::parse(Some("{{")).is_err());
    }

    #[test]
    fn a_dropped_reader_gets_the_reason() {
        assert_eq!(overflow(EVENT), None);
        let last =
            br#"{"Type":"daemon","Action":"overflow","Actor":{"Attributes":{"error":"too slow"}}}"#;
        assert_eq!(overflow(last).as_deref(), Some("too slow"));
    }
}
