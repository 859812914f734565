//! The command `shoal image pull`.

use std::collections::BTreeMap;
use std::io::{IsTerminal, stderr};

use serde_json::Value;
use shoal_protocol::image::Reference;
use shoal_protocol::text::units::human_size;

use crate::client::{Client, escape};
use crate::error::{CliError, decode_error};
use crate::lines::Lines;
use crate::output::print;
use crate::registry::{RegistryArgs, header};

/// Flags of `image pull`.
#[derive(Debug, clap::Args)]
pub(crate) struct PullArgs {
    /// Suppress verbose output
    #[arg(short, long)]
    quiet: bool,
    /// Image, as NAME[:TAG] or NAME@DIGEST
    #[arg(value_name = "IMAGE")]
    image: String,
}

/// Pulls an image to this node, with the user's login if there is one. Prints its name on success.
pub(crate) async fn run(client: &Client, args: PullArgs) -> Result<(), CliError> {
    let Some(reference) = Reference::parse(&args.image) else {
        return Err(CliError::Misused(format!(
            "invalid reference format: '{}'",
            args.image
        )));
    };
    let image = reference.with_default_tag().to_string();
    let auth = auth_header(&image).await?;

    let path = format!("/images/create?fromImage={}", escape(&image));
    let is_complete = follow(client, &path, auth.as_deref(), args.quiet, |status| {
        status.starts_with("Status: ")
    })
    .await?;
    if !is_complete {
        return Err(CliError::Failed(format!(
            "the daemon's response ended before {image} was pulled; try again"
        )));
    }

    print(&format!("{image}\n"))
}

/// Returns the authentication header for an image's registry, if the user is logged in to it.
pub(super) async fn auth_header(image: &str) -> Result<Option<String>, CliError> {
    let args = RegistryArgs {
        with_registry_auth: true,
        no_resolve_image: false,
    };
    header(image, args).await
}

/// Sends a request and shows the progress that the daemon streams. Returns true if a status matched `is_last`.
pub(super) async fn follow(
    client: &Client,
    path: &str,
    auth: Option<&str>,
    is_quiet: bool,
    is_last: impl Fn(&str) -> bool,
) -> Result<bool, CliError> {
    let mut lines = Lines::new(client.post_stream(auth, path).await?);
    let mut progress = Progress {
        shows_bytes: stderr().is_terminal(),
        ..Progress::default()
    };

    let mut is_complete = false;
    while let Some(line) = lines.next().await? {
        let line: Value = serde_json::from_slice(&line).map_err(decode_error)?;
        if let Some(error) = line["error"].as_str() {
            return Err(CliError::Failed(error.to_owned()));
        }
        let Some(status) = line["status"].as_str() else {
            continue;
        };

        is_complete |= is_last(status);
        if !is_quiet {
            eprint!("{}", progress.render(&line));
        }
    }
    Ok(is_complete)
}

/// Renders the daemon's progress messages. Byte counts are summed over all layers and shown on one terminal line.
#[derive(Debug, Default)]
struct Progress {
    shows_bytes: bool,
    /// Received and expected bytes of each layer.
    layers: BTreeMap<String, (u64, u64)>,
}

impl Progress {
    fn render(&mut self, line: &Value) -> String {
        let status = line["status"].as_str().unwrap_or_default();
        let id = line["id"].as_str().unwrap_or_default();
        let clear = if self.layers.is_empty() {
            ""
        } else {
            "\r\x1b[K"
        };

        if let Some(bytes) = line["progressDetail"]["current"].as_u64() {
            if !self.shows_bytes {
                return String::new();
            }
            let expected = line["progressDetail"]["total"].as_u64().unwrap_or_default();
            self.layers.insert(id.to_owned(), (bytes, expected));

            let received: u64 = self.layers.values().map(|(received, _)| received).sum();
            let total: u64 = self.layers.values().map(|(_, expected)| expected).sum();
            return format!("{clear}{} of {}", human_size(received), human_size(total));
        }

        if id.is_empty() {
            format!("{clear}{status}\n")
        } else {
            format!("{clear}{id}: {status}\n")
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn byte_counts_are_shown_only_on_terminals() {
        let lines = [
            json!({"status": "Pulling from lab/web", "id": "1"}),
            json!({"status": "Downloading", "id": "aa", "progressDetail": {"current": 1000, "total": 4000}}),
            json!({"status": "Downloading", "id": "bb", "progressDetail": {"current": 1000, "total": 1000}}),
            json!({"status": "Download complete", "id": "bb", "progressDetail": {}}),
            json!({"status": "Digest: sha256:00"}),
        ];
        let text = |shows_bytes| {
            let mut progress = Progress {
                shows_bytes,
                ..Progress::default()
            };
            lines
                .iter()
                .map(|line| progress.render(line))
                .collect::<String>()
        };
        assert_eq!(
            text(false),
            "1: Pulling from lab/web\nbb: Download complete\nDigest: sha256:00\n"
        );
        let want = "1: Pulling from lab/web\n1kB of 4kB\r\x1b[K2kB of 5kB\r\x1b[Kbb: Download complete\n\r\x1b[KDigest: sha256:00\n";
        assert_eq!(text(true), want);
    }
}
