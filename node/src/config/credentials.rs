//! Reads the join token or the cluster secret that the configuration names.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use shoal_identity::{InvalidPeerSecret, PeerSecret};
use shoal_protocol::credentials::token::{InvalidToken, JoinToken};

use super::Config;

/// Maximum number of bytes read from a file. No token or secret is that long, so a longer file fails to parse.
const FILE_BYTES_MAX: u64 = 4096;

/// An error in reading the join token or the cluster secret.
#[derive(Debug, thiserror::Error)]
pub enum CredentialError {
    #[error("--join needs --token or --token-file")]
    NoToken,
    #[error("failed to read {}: {error}", path.display())]
    Unreadable { path: PathBuf, error: io::Error },
    #[error(transparent)]
    Token(#[from] InvalidToken),
    #[error("failed to read {}: {error}", path.display())]
    Secret {
        path: PathBuf,
        error: InvalidPeerSecret,
    },
}

/// Returns the token of `--token` or `--token-file`.
pub fn token(config: &Config) -> Result<JoinToken, CredentialError> {
    match (&config.token, &config.token_file) {
        (Some(token), _) => Ok(token.parse()?),
        (None, Some(file)) => Ok(read_text(file)?.parse()?),
        (None, None) => Err(CredentialError::NoToken),
    }
}

/// Returns the cluster secret in a file.
pub fn secret(file: &Path) -> Result<PeerSecret, CredentialError> {
    PeerSecret::from_text(&read_text(file)?).map_err(|error| CredentialError::Secret {
        path: file.to_owned(),
        error,
    })
}

/// Reads a short text file in any encoding that an editor may use, and trims it.
fn read_text(path: &Path) -> Result<String, CredentialError> {
    read_trimmed(path).map_err(|error| CredentialError::Unreadable {
        path: path.to_owned(),
        error,
    })
}

fn read_trimmed(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    File::open(path)?
        .take(FILE_BYTES_MAX)
        .read_to_end(&mut bytes)?;
    let text = shoal_protocol::text::encoding::decode(&bytes)?;
    Ok(text.trim().to_owned())
}
