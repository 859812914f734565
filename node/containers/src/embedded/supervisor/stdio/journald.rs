//! The log driver `journald`: sends a container's lines to systemd's journal, with the fields that Docker gives them.
//!
//! Sources: systemd, "Native Journal Protocol"; Docker's manual, "Journald logging driver".

use std::collections::BTreeMap;
use std::io;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::time::Duration;

use serde_json::json;
use shoal_protocol::spec::LogDriver;
use shoal_template::Template;

use crate::driver::DriverError;
use crate::embedded::bundle::Bundle;

const SOCKET: &str = "/run/systemd/journal/socket";
/// How long a line waits for a busy journal. After that, lines are dropped from the journal until it accepts one again,
/// because the supervisor must also check the container's health and stop it.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);
/// Upper bound on the fields other than the message, so that an entry fits into a datagram.
const FIELDS_BYTES_MAX: usize = 64 << 10;

/// Sends the lines of one stream to the journal.
pub(super) struct Journal {
    socket: UnixDatagram,
    /// The encoded fields that all entries have.
    fields: Vec<u8>,
    is_stalled: bool,
}

/// Refuses a container that logs to the journal if the host has none.
pub fn check(bundle: &Bundle) -> Result<(), DriverError> {
    if fields(bundle)?.is_some() && !Path::new(SOCKET).exists() {
        return Err(DriverError::Refused(
            "journald is not enabled on this host: start systemd-journald, or choose another log driver".to_owned(),
        ));
    }
    Ok(())
}

/// Encodes the fields that describe a container; `None` if it has another log driver.
pub(super) fn fields(bundle: &Bundle) -> Result<Option<Vec<u8>>, DriverError> {
    let plan = &bundle.plan;
    let Some(driver) = plan
        .log_driver
        .as_ref()
        .filter(|driver| driver.is_journald())
    else {
        return Ok(None);
    };

    let labels = &plan.spec.labels;
    let variables: BTreeMap<&str, &str> = bundle
        .env
        .iter()
        .filter_map(|entry| entry.split_once('='))
        .collect();
    let mut fields: BTreeMap<String, &str> = BTreeMap::new();
    for name in list_option(driver, "labels") {
        if let Some(value) = labels.get(name) {
            fields.insert(field_name(name), value);
        }
    }
    for name in list_option(driver, "env") {
        if let Some(value) = variables.get(name) {
            fields.insert(field_name(name), value);
        }
    }

    let tag = tag(
        bundle,
        driver.options.get("tag").map_or("{{.ID}}", String::as_str),
    )?;
    for (name, value) in [
        ("CONTAINER_ID", short(&bundle.container_id)),
        ("CONTAINER_ID_FULL", &bundle.container_id),
        ("CONTAINER_NAME", &plan.name),
        ("CONTAINER_TAG", &tag),
        ("IMAGE_NAME", &plan.spec.image),
        ("SYSLOG_IDENTIFIER", &tag),
    ] {
        fields.insert(name.to_owned(), value);
    }

    let mut encoded = Vec::new();
    for (name, value) in fields.iter().filter(|(name, _)| !name.is_empty()) {
        encode_field(name, value.as_bytes(), &mut encoded);
    }
    if encoded.len() > FIELDS_BYTES_MAX {
        return Err(DriverError::Invalid(format!(
            "the log options tag, labels and env add more than {FIELDS_BYTES_MAX} bytes to each line; list fewer"
        )));
    }
    Ok(Some(encoded))
}

/// Returns the comma-separated items of a log option.
fn list_option<'a>(driver: &'a LogDriver, option: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    let list = driver.options.get(option);
    list.into_iter().flat_map(|list| list.split(','))
}

/// Expands the option `tag`. Source: Docker's manual, "Customize log driver output".
fn tag(bundle: &Bundle, template: &str) -> Result<String, DriverError> {
    let data = json!({
        "ID": short(&bundle.container_id),
        "FullID": bundle.container_id,
        "Name": bundle.plan.name,
        "ImageID": short(&bundle.image_id),
        "ImageFullID": bundle.image_id,
        "ImageName": bundle.plan.spec.image,
        "DaemonName": "shoal",
    });
    Template::parse(template)
        .and_then(|template| template.execute(&data, &|_, _| None))
        .map_err(|error| {
            DriverError::Invalid(format!("invalid log option tag={template}: {error}"))
        })
}

fn short(id: &str) -> &str {
    let digits = id.trim_start_matches("sha256:");
    digits.get(..12).unwrap_or(digits)
}

/// The journal accepts only capitals, digits and `_` in a name, and reserves names that begin with `_`.
fn field_name(name: &str) -> String {
    let name = name.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
    name.trim_start_matches('_').to_ascii_uppercase()
}

/// Encodes a field in the length-prefixed form, in which a value cannot inject another field.
fn encode_field(name: &str, value: &[u8], entry: &mut Vec<u8>) {
    entry.extend_from_slice(name.as_bytes());
    entry.push(b'\n');
    entry.extend_from_slice(&(value.len() as u64).to_le_bytes());
    entry.extend_from_slice(value);
    entry.push(b'\n');
}

/// Opens the senders for standard output and error, whose lines have the priorities "info" and "err".
pub(super) fn open(fields: &[u8]) -> io::Result<[Journal; 2]> {
    Ok([Journal::new(fields, b"6")?, Journal::new(fields, b"3")?])
}

impl Journal {
    fn new(fields: &[u8], priority: &[u8]) -> io::Result<Self> {
        // The socket is not connected, so it survives a restart of the journal.
        let socket = UnixDatagram::unbound()?;
        socket.set_write_timeout(Some(SEND_TIMEOUT))?;
        let mut fields = fields.to_vec();
        encode_field("PRIORITY", priority, &mut fields);
        Ok(Self {
            socket,
            fields,
            is_stalled: false,
        })
    }

    /// Sends a line, or a partial line without a line feed.
    pub(super) fn send(&mut self, line: &[u8]) {
        let mut entry = self.fields.clone();
        let whole = line.strip_suffix(b"\n");
        encode_field("MESSAGE", whole.unwrap_or(line), &mut entry);
        if whole.is_none() {
            encode_field("CONTAINER_PARTIAL_MESSAGE", b"true", &mut entry);
        }

        let is_stalled = self.socket.send_to(&entry, SOCKET).is_err();
        if is_stalled != self.is_stalled && self.socket.set_nonblocking(is_stalled).is_ok() {
            self.is_stalled = is_stalled;
        }
    }
}
