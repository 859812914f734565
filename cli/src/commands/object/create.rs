//! The commands `shoal secret create` and `shoal config create`.

use std::fs;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use shoal_protocol::Kind;
use shoal_protocol::docker_api::{Created, FileBody};
use shoal_protocol::object::{DATA_BYTES_LIMIT, Templating, check_data};

use super::path;
use crate::client::Client;
use crate::error::CliError;
use crate::flags::service::change_labels;
use crate::output::print;

/// Flags of `secret create` and `config create`.
#[derive(Debug, clap::Args)]
pub(crate) struct CreateArgs {
    /// Labels
    #[arg(short, long, value_name = "NAME=VALUE")]
    label: Vec<String>,
    /// Template driver
    #[arg(long, value_name = "NAME")]
    template_driver: Option<String>,
    /// Unique name
    name: String,
    /// File to read ('-' is STDIN)
    file: PathBuf,
}

/// Creates a secret or config and prints its identifier.
pub(crate) async fn run(client: &Client, kind: Kind, args: CreateArgs) -> Result<(), CliError> {
    let data = read(kind, &args.file)?;
    let templating = args.template_driver.filter(|driver| !driver.is_empty());
    let templating = templating.map(|name| Templating {
        name,
        ..Templating::default()
    });
    let mut spec = FileBody {
        name: args.name,
        templating,
        data: Some(STANDARD.encode(data)),
        ..FileBody::default()
    };
    change_labels(&mut spec.labels, &[], &args.label);

    let created: Created = client.post(&path(kind, "/create"), &spec).await?;
    print(&format!("{}\n", created.id))
}

/// Reads the data. Stops at the size limit, so that an endless file is refused.
fn read(kind: Kind, path: &Path) -> Result<Vec<u8>, CliError> {
    let data = read_limited(path).map_err(|error| {
        CliError::Failed(format!(
            "error reading content from \"{}\": {error}",
            path.display()
        ))
    })?;
    check_data(kind, data.len()).map_err(|error| CliError::Failed(error.to_string()))?;
    Ok(data)
}

/// Reads a file, or standard input for `-`, up to one byte past the size limit.
fn read_limited(path: &Path) -> io::Result<Vec<u8>> {
    let mut data = Vec::new();
    let limit = DATA_BYTES_LIMIT as u64 + 1;
    if path.as_os_str() == "-" {
        io::stdin().lock().take(limit).read_to_end(&mut data)?;
    } else {
        fs::File::open(path)?.take(limit).read_to_end(&mut data)?;
    }
    Ok(data)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_are_read_within_their_limit() {
        let directory = tempfile::tempdir().unwrap();
        let place = directory.path().join("data");
        for (bytes, fits) in [
            (0, false),
            (1, true),
            (DATA_BYTES_LIMIT - 1, true),
            (DATA_BYTES_LIMIT, false),
        ] {
            fs::write(&place, vec![7; bytes]).unwrap();
            assert_eq!(
                read(Kind::Config, &place).map(|data| data.len()).ok(),
                fits.then_some(bytes)
            );
        }
        let endless = read(Kind::Secret, Path::new("/dev/zero")).unwrap_err();
        assert_eq!(
            endless.to_string(),
            "secret data must be larger than 0 and less than 512000 bytes"
        );
        let missing = read(Kind::Secret, &directory.path().join("no")).unwrap_err();
        assert!(
            missing
                .to_string()
                .starts_with("error reading content from"),
            "{missing}"
        );
    }
}
