//! The command `shoal image load`.

use std::io::{self, IsTerminal};
use std::os::fd::AsFd;
use std::path::PathBuf;

use serde_json::Value;
use shoal_protocol::image::UNPACK_ERROR;

use crate::client::Client;
use crate::error::{CliError, decode_error};
use crate::output::print;

/// Flags of `image load`.
#[derive(Debug, clap::Args)]
pub(crate) struct LoadArgs {
    /// Read from tar archive file, instead of STDIN ('-' is STDIN)
    #[arg(short, long, value_name = "FILE")]
    input: Option<PathBuf>,
    /// Load on every ready node, not only on this one
    #[arg(long)]
    all: bool,
    /// Suppress the load output
    #[arg(short, long)]
    quiet: bool,
}

/// Sends an archive to the daemon and prints the loaded images.
pub(crate) async fn run(client: &Client, args: LoadArgs) -> Result<(), CliError> {
    let archive = open_archive(args.input).await?;
    let path = if args.all {
        "/images/load?all=1"
    } else {
        "/images/load"
    };

    let response = client.upload(hyper::Method::POST, path, archive).await?;
    report(&response, args.quiet)
}

/// Opens the file that `--input` names, or standard input.
async fn open_archive(input: Option<PathBuf>) -> Result<tokio::fs::File, CliError> {
    if let Some(path) = input
        && path.as_os_str() != "-"
    {
        return tokio::fs::File::open(&path)
            .await
            .map_err(|error| CliError::Failed(format!("open {}: {error}", path.display())));
    }

    if io::stdin().is_terminal() {
        return Err(CliError::Misused(
            "requested load from stdin, but stdin is a terminal: use -i FILE".to_owned(),
        ));
    }
    let stdin = io::stdin()
        .as_fd()
        .try_clone_to_owned()
        .map_err(|error| CliError::Failed(format!("failed to read standard input: {error}")))?;
    Ok(tokio::fs::File::from_std(stdin.into()))
}

/// Prints the messages in the response. Each has either `stream` or `error` for one image or node.
fn report(response: &[u8], quiet: bool) -> Result<(), CliError> {
    let mut errors = Vec::new();
    for message in serde_json::Deserializer::from_slice(response).into_iter::<Value>() {
        let message = message.map_err(decode_error)?;
        if let Some(error) = message["error"].as_str() {
            errors.push(error.to_owned());
        } else if let Some(text) = message["stream"].as_str() {
            if text.starts_with(UNPACK_ERROR) {
                errors.push(text.trim().to_owned());
            } else if !quiet {
                print(text)?;
            }
        }
    }

    if errors.is_empty() {
        Ok(())
    } else {
        Err(CliError::Failed(errors.join("\n")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_in_the_answer_is_a_failure() {
        assert!(report(br#"{"stream":""}"#, true).is_ok());
        let error = report(b"{\"stream\":\"\"}\n{\"error\":\"n2: no space\"}\n", true).unwrap_err();
        assert_eq!(error.to_string(), "n2: no space");
        assert!(report(b"oops", true).is_err());
    }

    #[test]
    fn an_unpack_error_in_the_output_fails_the_command() {
        let answer = br#"{"stream":"Loaded image: a:1\n"}{"stream":"Error unpacking image a:1: not found\n"}"#;
        let error = report(answer, true).unwrap_err();
        assert_eq!(error.to_string(), "Error unpacking image a:1: not found");
    }
}
